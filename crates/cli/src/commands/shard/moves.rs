//! `pg_ha shard rebalance` and `pg_ha shard remove`. The servers move the shards; the command starts that and watches.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use pg_ha_model::text::shell_word;

use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{primary, shard, shard_directory, status};
use crate::terminal::error::{Error, Result};
use crate::terminal::interrupt;
use crate::terminal::output::{self, Progress};
use crate::terminal::stall::Stall;

/// How long a removal may report an error while no shard moves.
const STUCK_TIMEOUT: Duration = Duration::from_secs(60);
const RUNNING_JOB: &str = "SELECT job_id FROM ha.status_rebalance WHERE state IN ('scheduled', 'running')";

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveOptions {
    /// The shard group
    name: String,
    /// The group is gone for good; its shards are lost
    #[arg(long, conflicts_with = "block_writes")]
    force: bool,
    /// Block writes to each shard while it moves; tables without a replica identity need this
    #[arg(long)]
    block_writes: bool,
    /// Succeed without a change if there is no such group
    #[arg(long)]
    if_exists: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(super) fn rebalance(mut session: Session, block_writes: bool) -> Result<()> {
    let job = primary::poll(&mut session, |connection| {
        // It returns the job that is running, if there is one.
        let sql = "SELECT ha.shard_rebalance($1)";
        connection.value(sql, &[&block_writes.to_string()]).map(Some)
    })?;
    if job.is_some() {
        interrupt::RESUMABLE.store(true, SeqCst);
        output::step("- move shards; the cluster carries on if this command is interrupted");
        let mut moves = MoveProgress::new();
        primary::poll(&mut session, |connection| {
            moves.show_job(connection)?;
            let is_done = connection.exists("SELECT WHERE ha.wait_for_rebalance('500 ms')", &[])?;
            Ok(is_done.then_some(()))
        })?;
    }
    crate::terminal::outcome::set_changed(job.is_some());
    let already = if job.is_some() { "" } else { " already" };
    say!("The shards are balanced{already}.");
    show_groups(&mut session)
}

/// `session` is with a member of any group.
pub(super) fn remove(session: Session, options: &RemoveOptions) -> Result<()> {
    let name = &options.name;
    let report_absent = || say!("The cluster has no group \"{name}\".");
    // A removed group is isolated, but knows that it has left.
    if options.if_exists && session.is_sharded && session.group == *name {
        let groups = shard_directory::read(&session.connection)?;
        if !groups.iter().any(|group| group.is_local) {
            report_absent();
            return Ok(());
        }
    }
    let mut session = shard::coordinator(session)?;
    if let Some(node) = session
        .nodes
        .iter()
        .find(|node| node.name == *name && node.group != *name)
    {
        return Err(
            Error::new(format!("node \"{name}\" is a member, not a group")).hint(format!(
                "Its group is \"{}\". To remove only this member, run: pg_ha part {}",
                node.group,
                shell_word(name)
            )),
        );
    }
    let is_listed = |connection: &Connection| {
        connection.exists(
            "SELECT FROM ha.status_shard_groups WHERE group_name = $1",
            &[name],
        )
    };
    let was_listed = is_listed(&session.connection)?;
    if options.if_exists && !was_listed {
        report_absent();
        return Ok(());
    }
    if options.force && was_listed {
        let consequence =
            format!("Group \"{name}\" will be removed at once. The rows in its shards are lost.");
        output::confirm(&consequence, options.yes)?;
    }
    let (force, block_writes) = (options.force.to_string(), options.block_writes.to_string());
    let is_removed = primary::poll(&mut session, |connection| {
        let sql = "SELECT WHERE ha.shard_group_remove($1, $2, $3)";
        match connection.cancelable(|connection| connection.exists(sql, &[name, &force, &block_writes])) {
            // A call whose answer was lost may have removed it, or that of a killed command.
            Err(_) if was_listed && !is_listed(connection)? => Ok(Some(true)),
            removed => removed.map(Some),
        }
    })?;
    if !is_removed {
        interrupt::RESUMABLE.store(true, SeqCst);
        output::step(&format!(
            "- move the shards of group \"{name}\" away; the cluster carries on if this command is interrupted"
        ));
        await_removal(&mut session, name)?;
    }
    say!("Group \"{name}\" has left the cluster. Stop its servers; their files are still there.");
    show_groups(&mut session)
}

fn await_removal(session: &mut Session, name: &str) -> Result<()> {
    let (mut moves, mut advanced) = (MoveProgress::new(), Instant::now());
    primary::poll(session, |connection| {
        let sql = "SELECT last_error FROM ha.status_shard_groups WHERE group_name = $1";
        let rows = connection.query(sql, &[&name])?;
        let Some(row) = rows.iter().next() else {
            return Ok(Some(()));
        };
        moves.show_job(connection)?;
        let error = row.text("last_error");
        moves.warn(error);
        if error.is_empty() || connection.exists(RUNNING_JOB, &[])? {
            advanced = Instant::now();
        } else if advanced.elapsed() > STUCK_TIMEOUT {
            return Err(Error::new(format!("could not remove group \"{name}\""))
                .detail(error)
                .hint(
                    "Fix the cause and run this command again. If the group is gone for good, add --force.",
                ));
        }
        Ok(None)
    })
}

fn show_groups(session: &mut Session) -> Result<()> {
    let table = primary::poll(session, |connection| {
        status::shard_groups_table(connection).map(Some)
    })?;
    say!("\n{table}");
    Ok(())
}

/// The progress of Citus's job, and each error once.
struct MoveProgress {
    progress: Progress,
    warned: Vec<String>,
    stall: Stall,
}

impl MoveProgress {
    fn new() -> MoveProgress {
        MoveProgress {
            progress: Progress::new("moving"),
            warned: Vec::new(),
            stall: Stall::default(),
        }
    }

    /// Fails if the moves stand still.
    fn show_job(&mut self, connection: &Connection) -> Result<()> {
        let sql = "SELECT moves, moves_done, 100.0 * moves_done / nullif(moves, 0) AS percent, last_error, state \
                     FROM ha.status_rebalance WHERE state IN ('scheduled', 'running')";
        let (mut point, mut is_running) = ("no job".to_owned(), false);
        for row in connection.query(sql, &[])?.iter() {
            self.warn(row.text("last_error"));
            point = format!("{} of {} moves", row.text("moves_done"), row.text("moves"));
            is_running |= row.text("state") == "running";
            self.progress.update(row.text("percent").parse().ok(), &point);
        }
        if self.stall.is_too_long(&point, !is_running) {
            return Err(Error::new(format!("the shards have stopped moving ({point})"))
                .detail(self.warned.last().cloned().unwrap_or_default())
                .hint("The cluster keeps trying. See \"pg_ha doctor\", and run this command again."));
        }
        Ok(())
    }

    fn warn(&mut self, error: &str) {
        if !error.is_empty() && !self.warned.iter().any(|known| known == error) {
            // This clears the bar's line.
            self.progress = Progress::new("moving");
            output::warn(&format!("retrying after: {}", output::printable(error)));
            self.warned.push(error.to_owned());
        }
    }
}
