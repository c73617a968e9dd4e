//! The file's changes to the group, and the restarts that they need. Of all hosts that run at once, one makes each.

use std::time::Duration;

use super::job::Job;
use super::record;
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{applied_files, configuration, operations, primary};
use crate::setup::document;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long the members may take to report that a changed parameter needs their restart.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a host takes a lock on the primary.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// Any number of hosts may be set up at once, but not during a restart.
    SetUp,
    Apply,
    Restart,
}

/// A session with the primary that holds the lock. It also waits for a restart that has begun, since a lock ends with the
/// primary. `open` finds the primary.
pub(super) fn take_turn(
    job: &Job<'_>,
    purpose: Purpose,
    open: impl Fn() -> Result<Session>,
) -> Result<Session> {
    let lock = match purpose {
        Purpose::SetUp => "pg_try_advisory_lock_shared(hashtext('pg_ha up'), 1)",
        Purpose::Restart => "pg_try_advisory_lock(hashtext('pg_ha up'), 1)",
        Purpose::Apply => applied_files::TRY_LOCK,
    };
    let sql = &format!(
        "SELECT WHERE CASE WHEN EXISTS (SELECT FROM ha.status_restart WHERE state IN ('waiting', 'restarting')) \
                           THEN false ELSE {lock} END"
    );
    let mut poll = Poll::within(job.options.timeout()).showing("another change or restart of the group");
    let mut session = open()?;
    loop {
        if !primary::is_primary(&session.connection) {
            session = open()?;
        }
        match session.connection.exists(sql, &[]) {
            Ok(true) => return Ok(session),
            Err(error) if !error.is_transient() => return Err(error),
            _ if poll.goes_on() => {}
            _ => {
                return Err(Error::new("another change or restart of the group has not ended")
                    .hint("\"pg_ha status\" shows the group's state. Then run this command again."));
            }
        }
    }
}

/// The members that wait for a restart, the primary last.
fn pending(primary: &Connection) -> Result<Vec<String>> {
    let sql = "SELECT node_name FROM ha.status WHERE pending_restart ORDER BY role = 'primary', node_name";
    primary.column(sql, &[])
}

fn are_all_pending(primary: &Connection) -> Result<bool> {
    let sql = "SELECT FROM ha.status WHERE role <> 'witness' HAVING bool_and(pending_restart)";
    primary.exists(sql, &[])
}

/// Applies the file. Returns whether that has changed anything, or in a dry run would.
pub(super) fn apply(job: &Job<'_>, is_new_member: bool) -> Result<bool> {
    let is_dry = job.options.dry_run;
    let session = if is_dry {
        job.await_primary()?
    } else {
        take_turn(job, Purpose::Apply, || job.await_primary())?
    };
    let primary = &session.connection;
    job.refuse_old_file(&session)?;
    let mut wanted = job.wanted.clone();
    // "pg_ha init" has admitted all roles from the networks, and the file admits only those that it names.
    if job.has_founded.get() && wanted.layout.networks.is_some() {
        wanted.rules.get_or_insert_default();
    }
    let plan = configuration::plan(primary, &wanted)?;
    plan.notes
        .iter()
        .filter(|_| is_dry)
        .for_each(|line| say!("{line}"));
    (job.steps.print_differences)(&plan);
    if is_dry {
        plan.losses.iter().for_each(|loss| say!("{loss}"));
        return Ok(!plan.is_empty() || plan.leaves_differences());
    }
    if !plan.losses.is_empty() {
        output::confirm(&plan.losses.join("\n"), job.options.yes)?;
    }
    if !plan.is_empty() {
        configuration::carry_out(primary, &plan)?;
    }
    if is_new_member {
        document::store_parameters(primary, &job.wanted)?;
    }
    applied_files::record(primary, &job.digest)?;
    job.record.set(record::SEEN, &job.digest)?;
    // A group of one that has just started has these values.
    let has_started_with_them = is_new_member && session.members().count() == 1;
    if plan.needs_restart() && !has_started_with_them {
        Poll::within(REPORT_TIMEOUT).until(|| Ok(are_all_pending(primary)?.then_some(())))?;
    }
    Ok(!plan.is_empty())
}

/// With `--restart`, restarts the members that need it; else names them. Returns whether it has restarted any, or in a dry
/// run would.
pub(super) fn restart(job: &Job<'_>) -> Result<bool> {
    if !job.options.restart || job.options.dry_run {
        let names = pending(&job.await_primary()?.connection)?;
        if !names.is_empty() {
            say!(
                "These members wait for a restart, which --restart does: {}.",
                names.join(", ")
            );
        }
        return Ok(job.options.restart && !names.is_empty());
    }
    let mut restarted = Vec::new();
    loop {
        if pending(&job.await_primary()?.connection)?.is_empty() {
            return Ok(!restarted.is_empty());
        }
        let turn = take_turn(job, Purpose::Restart, || job.await_primary())?;
        let names = pending(&turn.connection)?;
        let Some(next) = names.iter().find(|name| !restarted.contains(*name)).cloned() else {
            return Ok(!restarted.is_empty());
        };
        await_no_copy(job, &turn.connection)?;
        // The group knows the order that changed limits need.
        let only = (!are_all_pending(&turn.connection)?).then_some(next);
        restarted.extend(only.clone().map_or(names, |name| vec![name]));
        output::step(&format!("- restart {}", only.as_deref().unwrap_or("the group")));
        operations::run_plan(
            job.await_primary()?,
            "SELECT ha.restart($1)",
            only.as_deref(),
            true,
        )?;
    }
}

/// A restart would end a copy that another command than this one makes.
fn await_no_copy(job: &Job<'_>, primary: &Connection) -> Result<()> {
    let sql = "SELECT FROM pg_stat_progress_basebackup \
               UNION ALL SELECT FROM ha.status WHERE state = 'cloning'";
    let poll = Poll::within(job.options.timeout()).showing("the copy of a member");
    let ended = poll.until(|| Ok((!primary.exists(sql, &[])?).then_some(())))?;
    ended.ok_or_else(|| {
        Error::new("cannot restart the members while one is being copied")
            .hint("Run this command again when the copy has ended.")
    })
}
