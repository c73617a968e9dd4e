//! `pg_ha rejoin`: takes back a member that a forced promotion has left behind.

use std::time::{Duration, Instant};

use pg_ha_model::report::Fault;

use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::sites::{GroupView, MemberStatus};
use crate::cluster::{operations, release, watch};
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, Progress};

/// How long the member may be neither working nor in a rewind or re-clone.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long it may be rebuilt.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Without a name, the node is the connected member.
pub(crate) fn run(session: Session, node: Option<&str>, yes: bool) -> Result<()> {
    let name = node.unwrap_or(&session.name).to_owned();
    let session = session.into_group_of(node)?;
    // Only the member itself knows what it would lose.
    let mut session = if name == session.name {
        session
    } else {
        session.move_to(session.node(&name)?).map_err(|error| {
            Error::new(format!("could not reach node \"{name}\""))
                .hint("Start its server. If its data is gone, set it up again with \"pg_ha standby\".")
                .unless_locked_out(error)
        })?
    };
    let group = GroupView::read_with_faults(&session.connection)?;
    // Until it hears the new primary, a member that was left behind sees itself like one that is only cut off.
    let mut sql = "SELECT ha.rejoin($1)".to_owned();
    if !group.member(&name).is_some_and(|it| works(it) || !it.has_data()) {
        sql = release::with_consent(&session.connection, "ha.rejoin", "$1")?;
        let listed = match lost_commits(&session.connection)? {
            0 => String::new(),
            count => format!(" ha.lost_commits lists {count} there."),
        };
        output::confirm(
            &format!("Node \"{name}\" will lose the commits that the primary lacks.{listed}"),
            yes,
        )?;
    }
    match operations::request(&session.connection, &sql, Some(&name)) {
        Ok(answer) => output::step(&answer),
        // Its server stops for the rewind.
        Err(error) if error.is_interruption() => {}
        Err(error) if error.is_unanswered() => {
            return Err(error.hint(format!(
                "Node \"{name}\" may still rejoin, as soon as it reaches the primary. \"pg_ha status\" shows its state."
            )));
        }
        Err(error) => return Err(error),
    }
    await_member(&mut session, &name)?;
    say!("Node \"{name}\" is a working member.");
    Ok(())
}

fn works(member: &MemberStatus) -> bool {
    ["running", "streaming", "delayed"].contains(&member.state.as_str())
        && !member.faults.contains(&Fault::LeftBehind)
}

/// The number of rows in `ha.lost_commits`.
fn lost_commits(connection: &Connection) -> Result<u64> {
    if !release::stored_catalog_has(connection, "lost_commits")? {
        return Ok(0);
    }
    let count = connection.value("SELECT count(*) FROM ha.lost_commits", &[])?;
    Ok(count.and_then(|count| count.parse().ok()).unwrap_or(0))
}

fn await_member(session: &mut Session, name: &str) -> Result<()> {
    let mut progress = Progress::new("waiting");
    let (began, mut rebuilt_at) = (Instant::now(), Instant::now());
    watch::poll(session, |connection| {
        let group = GroupView::read_with_faults(connection)?;
        let member = group.member(name).cloned().unwrap_or_default();
        match member.state.as_str() {
            // Members that were left behind may stream from each other.
            _ if works(&member) && group.primary().is_some_and(MemberStatus::takes_writes) => {
                return Ok(Some(()));
            }
            "rewinding" | "cloning" | "starting" | "catching up" => rebuilt_at = Instant::now(),
            _ => {}
        }
        if rebuilt_at.elapsed() > CONTACT_TIMEOUT || began.elapsed() > REBUILD_TIMEOUT {
            return Err(Error::new(format!(
                "node \"{name}\" has not rejoined; its state is \"{}\"",
                member.state
            ))
            .detail(member.last_error)
            .hint("\"pg_ha status\" and its log show why. It goes on trying."));
        }
        progress.update(None, &format!("({})", member.state));
        Ok(None)
    })
}
