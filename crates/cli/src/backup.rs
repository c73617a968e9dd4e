//! `pg_ha backup`: take, list and verify the group's backups.

use crate::connection::Connection;
use crate::error::Result;
use crate::output::{self, Progress};
use crate::session::{Session, Target};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// List the backups, and the span of time that can be restored
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Restore a backup into a scratch directory and check it
    Verify {
        /// The backup's number [default: the newest]
        id: Option<u64>,
        #[command(flatten)]
        target: Target,
    },
}

impl Action {
    pub(crate) fn target(&self) -> &Target {
        let (Action::List { target, .. } | Action::Verify { target, .. }) = self;
        target
    }
}

pub(crate) fn run(session: Session, action: Option<&Action>) -> Result<()> {
    match action {
        Some(Action::List { json, .. }) => return list(&session.connection, *json),
        Some(Action::Verify { id, .. }) => {
            let connection = session.into_primary()?.connection;
            let id = connection.value("SELECT ha.backup_verify($1)", &[&id.map(|id| id.to_string())])?;
            say!("Backup {} passed its verification.", wait(&connection, id)?);
        }
        None => {
            let connection = session.into_primary()?.connection;
            let id = connection.value("SELECT ha.backup_start()", &[])?;
            say!("Backup {} is complete.", wait(&connection, id)?);
        }
    }
    Ok(())
}

fn wait(connection: &Connection, id: Option<String>) -> Result<String> {
    let mut progress = Progress::new("running");
    while !connection.exists("SELECT WHERE ha.backup_wait($1, '1 s')", &[&id])? {
        let sql = "SELECT coalesce(progress, state) FROM ha.backups WHERE backup_id = $1";
        progress.update(None, &connection.value(sql, &[&id])?.unwrap_or_default());
    }
    Ok(id.unwrap_or_default())
}

fn list(connection: &Connection, json: bool) -> Result<()> {
    let sql = match json {
        true => "SELECT * FROM ha.backups ORDER BY backup_id",
        false => {
            "SELECT backup_id, node_name, kind, state, finished_at::timestamptz(0)::text, \
                    pg_size_pretty(bytes) AS size, verification, error FROM ha.backups ORDER BY backup_id"
        }
    };
    let columns = [
        ("backup_id", "Backup"),
        ("node_name", "Node"),
        ("kind", "Kind"),
        ("state", "State"),
        ("finished_at", "Finished"),
        ("size", "Size"),
        ("verification", "Verification"),
        ("error", "Error"),
    ];
    output::print_rows(
        &connection.objects(sql, &[])?,
        json,
        &columns,
        "There are no backups.",
    );
    let span = "SELECT date_trunc('millisecond', recoverable_from + '0.000999 s') || ' to ' || \
                       date_trunc('millisecond', recoverable_to) FROM ha.status_archive";
    if let Some(span) = connection.value(span, &[])?.filter(|_| !json) {
        say!("\nAny time from {span} can be restored.");
    }
    Ok(())
}
