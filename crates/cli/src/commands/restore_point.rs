//! `pg_ha restore-point`: one point in the WAL of all groups, to which the whole cluster can be restored.

use std::time::{Duration, Instant};

use pg_ha_model::text::shell_word;

use crate::cluster::session::Session;
use crate::cluster::{primary, shard};
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, Progress};

/// How long the groups get to archive the point.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run(session: Session, name: Option<&str>) -> Result<()> {
    session.node(&session.name)?;
    if !session.is_sharded {
        return Err(Error::new("the cluster is not sharded")
            .hint("For one group, run on its primary: SELECT pg_create_restore_point('name')"));
    }
    let mut session = shard::coordinator(session)?;
    let sql = "SELECT ha.restore_point_create($1)";
    let label = session
        .connection
        .cancelable(|connection| connection.value(sql, &[&name]))?;
    let label = label.unwrap_or_default();
    let has_backups = "SELECT FROM ha.status_archive WHERE driver IS NOT NULL";
    if !session.connection.exists(has_backups, &[])? {
        say!("Restore point {label} is in the WAL of all groups.");
        output::warn("the coordinator group takes no backups, so \"pg_ha restore\" cannot reach this point");
        return Ok(());
    }
    await_archives(&mut session, &label)?;
    say!(
        "Restore point {label} is archived by all groups. Restore each group with:\n  \
         pg_ha restore -D DIR --from LOCATION --target-name {}",
        shell_word(&label)
    );
    Ok(())
}

fn await_archives(session: &mut Session, label: &str) -> Result<()> {
    let (mut progress, began) = (Progress::new("waiting for"), Instant::now());
    primary::poll(session, |connection| {
        let sql = "SELECT archived FROM ha.restore_points WHERE label = $1";
        let Some(archived) = connection.value(sql, &[&label])? else {
            return Err(Error::new(format!("restore point {label} cannot be restored"))
                .detail("A group had not finished its first backup, or was removed before it had archived the point.")
                .hint("Make a new point."));
        };
        if archived == "t" {
            return Ok(Some(()));
        }
        if began.elapsed() > ARCHIVE_TIMEOUT {
            return Err(Error::new(format!("restore point {label} is not archived by all groups"))
                .detail("It is in their WAL, and can be restored once ha.restore_points shows it as archived.")
                .hint("\"pg_ha doctor\" names the groups that have no backup or fail to archive."));
        }
        progress.update(None, "the archives");
        Ok(None)
    })
}
