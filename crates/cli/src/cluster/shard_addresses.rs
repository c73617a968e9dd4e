//! Citus's addresses after a change of primary. A shard is writable only once the other groups have the new one.

use std::time::{Duration, Instant};

use super::session::Session;
use super::shard_directory;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// How long the groups get to store an address. As a rule they have it before the new primary takes clients.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until the primary of every group uses this session's group at its present primary. A group that cannot be asked
/// gets a warning. Does nothing unless the cluster is sharded.
pub(crate) fn await_stored(session: &mut Session) -> Result<()> {
    if !session.is_sharded {
        return Ok(());
    }
    let group = session.group.clone();
    let primary = session.poll(|connection| {
        let is_isolated = shard_directory::is_isolated(&shard_directory::read(connection)?);
        let sql = "SELECT node_name FROM ha.status WHERE role = 'primary' AND group_name = $1";
        Ok(Some(connection.value(sql, &[&group])?.filter(|_| !is_isolated)))
    })?;
    let Some(primary) = primary else {
        return Ok(());
    };
    let began = Instant::now();
    for other in session.groups() {
        let asked = if other == group {
            session.node(&primary).and_then(|node| session.move_to(node))
        } else {
            session.move_to_group(other).and_then(Session::into_primary)
        };
        match asked {
            Ok(mut asked) => await_in(&mut asked, &group, &primary, began)?,
            Err(error) => output::warn(&format!(
                "could not check that group \"{other}\" uses the new primary: {}",
                error.message
            )),
        }
    }
    Ok(())
}

fn await_in(asked: &mut Session, group: &str, primary: &str, began: Instant) -> Result<()> {
    // The name is stored in one transaction with Citus's address.
    let sql = "SELECT address, (SELECT last_error FROM ha.status_shard_groups WHERE is_local) \
                 FROM ha.status_shard_groups WHERE group_name = $1 AND primary_name <> $2";
    let other = asked.group.clone();
    asked.poll(
        |connection| match connection.query(sql, &[&group, &primary])?.iter().next() {
            None => Ok(Some(())),
            Some(_) if began.elapsed() < TIMEOUT => Ok(None),
            Some(row) => Err(Error::new(format!(
                "node \"{primary}\" is the primary, but group \"{other}\" does not use it"
            ))
            .detail(
                format!(
                    "Citus there still connects to {}, so its writes to group \"{group}\" fail. {}",
                    row.text("address"),
                    output::printable(row.text("last_error"))
                )
                .trim_end(),
            )
            .hint("That group keeps trying. \"pg_ha doctor\" shows the cause.")),
        },
    )
}
