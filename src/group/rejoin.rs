//! Rejoin: rewinding or re-cloning a diverged server so that it can follow the primary. It runs in the postmaster's
//! `_PG_init`, before anything else of the server has started.
//!
//! The controller plans it in the journal and restarts the server ([`restart`]). Every step can be interrupted: the
//! journal records the progress, and the next start resumes there. A partially rewound data directory is never started.
//! The member keeps its vote meanwhile ([`voter_process`]).

mod activity;
mod basebackup;
mod bridge_slot;
mod diverged_wal;
pub(crate) mod journal;
pub(crate) mod obstacles;
pub(super) mod pgdata;
pub(crate) mod places;
pub(crate) mod report;
pub(crate) mod restored_copy;
mod rewind;
pub(crate) mod rewind_source;
mod rewind_wal;
mod staging;
mod subprocess;
mod supervisor;
pub(super) mod voter_process;

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use pg_ha_failover::diverged_wal::fork;
use pg_ha_model::auto_conf;
use pg_ha_model::conninfo::{self, Conninfo};
use pg_ha_model::wal::parse_history_name;
use serde_json::json;

use super::{membership, restart, settings};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::{identity, state_dir};
use crate::pg::compat::slot;
use crate::pg::error::{Report, SqlResult};
use crate::pg::server;
use crate::pg::wal::{self, files};
use journal::{Incomplete, Rejoin, RejoinStep};
use restart::BlockedShutdownSignals;
use staging::{CLONE, REWIND};
use subprocess::ProgramError;
use supervisor::{SourceLoss, Supervisor};

/// What `pg_rewind` says if it has changed nothing. It runs in the C locale.
const NOT_DIVERGED: &str = "no rewind required";

/// The most failed attempts to re-clone a partially rewound server from reachable members, before startup fails.
const MAX_ATTEMPTS: u32 = 20;
/// The most attempts to reach a primary that the group still has, while nothing has been changed.
const MAX_CONNECT_ATTEMPTS: u32 = 4;
/// Between two attempts.
const PAUSE: Duration = Duration::from_secs(1);
/// The slot that a member of a group of several keeps for its own next rewind.
pub(crate) const REWIND_SLOT: &str = "ha_rewind";

/// Performs the rejoin in the journal, in a starting postmaster. After a completed rejoin this does not return: the
/// process executes a new postmaster, because files that it has read were replaced.
pub(crate) fn run_pending() -> SqlResult<()> {
    restored_copy::install_if_planned()?;
    if journal::rejoin()?.is_none() {
        return reject_orphaned_rewind();
    }
    let _until_done = BlockedShutdownSignals::hold();
    let mut supervisor = Supervisor::start();
    loop {
        let Some(mut rejoin) = journal::rejoin()? else {
            return Ok(());
        };
        supervisor.begin_step(&rejoin);
        match rejoin.step {
            RejoinStep::Planned => {
                if !prepare(&mut supervisor, &mut rejoin)? {
                    return Ok(());
                }
            }
            RejoinStep::Rewinding if rejoin.clone || rewind::has_begun() => {
                replace_half_rewound(&mut supervisor, &mut rejoin)?
            }
            RejoinStep::Rewinding => rewind(&mut supervisor, &mut rejoin)?,
            RejoinStep::Removing => {
                basebackup::remove_old().map_err(io_error("empty", &server::data_directory()))?;
                advance(&mut rejoin, RejoinStep::Moving)?;
            }
            RejoinStep::Moving => {
                CLONE
                    .install()
                    .map_err(io_error("move the base backup into", &server::data_directory()))?;
                advance(&mut rejoin, RejoinStep::Rewound)?;
            }
            RejoinStep::Rewound => {
                finish(&rejoin)?;
                supervisor.stop_voting();
                restart::exec_postmaster();
                return Err(report!(
                    ERRCODE_SYSTEM_ERROR,
                    "pg_ha: could not restart the server after its rejoin"
                )
                .detail(io::Error::last_os_error().to_string())
                .hint("Start the server again."));
            }
        }
    }
}

/// Fails if a rewind was interrupted and has no journal. Without the journal there is no way to know whether the data
/// in the staging directory is usable.
fn reject_orphaned_rewind() -> SqlResult<()> {
    if !REWIND.path().exists() {
        return Ok(());
    }
    Err(
        report!(ERRCODE_DATA_CORRUPTED, "cannot start after an interrupted rewind")
            .detail(format!(
                "Directory \"{}\" exists, but the state directory has no record of the rewind.",
                REWIND.path().display()
            ))
            .hint("Replace the data directory with a new base backup of another member."),
    )
}

/// Moves the data out of the staging directory of a rewind that is finished, or has not changed anything.
fn leave_staging() -> SqlResult<()> {
    REWIND
        .install()
        .map_err(io_error("move files out of", &REWIND.path()))
}

/// Checks whether the rewind can work, without changing any data. False: it cannot, and the server starts as it is.
fn prepare(supervisor: &mut Supervisor, rejoin: &mut Rejoin) -> SqlResult<bool> {
    leave_staging()?;
    pgdata::remove(&journal::kept_files()).map_err(io_error("remove", &journal::kept_files()))?;
    bridge_slot::save().map_err(io_error("save a replication slot in", &state_dir::directory()))?;
    if let Some(location) = obstacles::misplaced_tablespace() {
        let reason = format!(
            "Tablespace location \"{}\" is inside one of PostgreSQL's own directories.",
            location.display()
        );
        return give_up(rejoin, "a rejoin", &reason, false);
    }
    if !supervisor.await_primary(rejoin)? {
        return give_up(rejoin, "a rejoin", "The group has no primary.", true);
    }
    if rejoin.attempts == 0 {
        let verb = if rejoin.clone { "re-cloning" } else { "rewinding" };
        log(&format!(
            "pg_ha: {verb} this server to follow \"{}\"",
            rejoin.source.name
        ));
    }
    if rejoin.clone {
        return reclone(supervisor, rejoin);
    }
    match rewind::dry_run(supervisor, rejoin) {
        Ok(output) if output.contains(NOT_DIVERGED) => {
            advance(rejoin, RejoinStep::Rewound)?;
            Ok(true)
        }
        Ok(output) => {
            rejoin.attempts = 0;
            diverged_wal::save(fork(&output));
            advance(rejoin, RejoinStep::Rewinding)?;
            Ok(true)
        }
        Err(error) if error.is_transient() => retry_or_give_up(supervisor, rejoin, "a rewind", &error),
        Err(error) => {
            // For example, WAL that pg_rewind needs was removed. Only a re-clone remains.
            report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "pg_ha: cannot rewind this server to follow \"{}\"",
                rejoin.source.name
            )
            .detail(error.to_string())
            .log();
            rejoin.clone = true;
            advance(rejoin, RejoinStep::Planned)?;
            Ok(true)
        }
    }
}

/// Takes a new base backup. The old data are not touched until it is complete, unless a restore has abandoned them.
fn reclone(supervisor: &mut Supervisor, rejoin: &mut Rejoin) -> SqlResult<bool> {
    let source = &rejoin.source;
    match basebackup::take_backup(
        supervisor,
        &source.name,
        &source.dsn,
        source.remote.contains(&source.name),
    ) {
        Ok(output) => {
            diverged_wal::save(diverged_wal::fork_from(&CLONE.path()));
            report_reclone(&rejoin.source.name, &output);
            advance(rejoin, RejoinStep::Removing)?;
            Ok(true)
        }
        // The old data are of no use to the group, and may go first, as those of an interrupted rewind do.
        Err(error) if error.is_out_of_space() && restored_copy::has_abandoned_data() => {
            CLONE.discard().map_err(io_error("remove", &CLONE.path()))?;
            advance(rejoin, RejoinStep::Rewinding)?;
            Ok(true)
        }
        Err(error) => retry_or_give_up(supervisor, rejoin, "a base backup", &error),
    }
}

fn report_reclone(source: &str, output: &str) {
    events::record(
        "rejoin",
        Severity::Info,
        &format!("re-creating this server from a base backup of \"{source}\""),
        json!({ "output": output }),
    );
}

fn advance(rejoin: &mut Rejoin, step: RejoinStep) -> SqlResult<()> {
    rejoin.step = step;
    Ok(journal::save_rejoin(rejoin)?)
}

/// Handles a failure before anything was changed. A program that stalled or whose source was replaced runs again, and an
/// unreachable source is retried a few times.
fn retry_or_give_up(
    supervisor: &mut Supervisor,
    rejoin: &mut Rejoin,
    what: &str,
    error: &ProgramError,
) -> SqlResult<bool> {
    rejoin.attempts += u32::from(!error.calls_for_retry());
    let has_no_primary = matches!(
        error,
        ProgramError::SourceLost {
            loss: SourceLoss::NoPrimary,
            ..
        }
    );
    let may_pass = error.is_transient() || error.to_string().contains(basebackup::CHECKSUM_ERROR);
    let is_worth_retrying = may_pass && !has_no_primary && rejoin.attempts < MAX_CONNECT_ATTEMPTS;
    if !is_worth_retrying || server::shutdown_signal_pending() {
        return give_up(rejoin, what, &error.to_string(), error.is_transient());
    }
    advance(rejoin, RejoinStep::Planned)?;
    if error.calls_for_retry() {
        let message = format!("starting {what} again: {error}");
        log(&format!("pg_ha: {message}"));
        events::record("rejoin", Severity::Warning, &message, json!({}));
    }
    supervisor.show_error(&error.to_string());
    pause_after(supervisor, error);
    Ok(true)
}

/// Waits before the next attempt, unless the last one was terminated in order to retry at once.
fn pause_after(supervisor: &mut Supervisor, error: &ProgramError) {
    if !error.calls_for_retry() {
        supervisor.pause(PAUSE);
    }
}

/// Abandons a rejoin that has changed nothing. The server starts as it is, and its controller plans again from the
/// group's current state.
fn give_up(rejoin: &Rejoin, what: &str, output: &str, out_of_reach: bool) -> SqlResult<bool> {
    leave_staging()?;
    // A base backup that was killed leaves its files. A shutdown does not wait for their removal.
    if !server::shutdown_signal_pending()
        && let Err(error) = CLONE.discard()
    {
        io_error("remove", &CLONE.path())(error).log();
    }
    bridge_slot::discard().map_err(io_error("remove a file from", &state_dir::directory()))?;
    journal::remove_rejoin()?;
    if !out_of_reach {
        // The next attempt escalates to a re-clone. An unreachable source is no reason for that.
        journal::count_failure()?;
    }
    remove_foreign_timelines()?;
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "pg_ha: could not start {what} to follow \"{}\"",
        rejoin.source.name
    )
    .detail(output)
    .log();
    events::record(
        "rejoin",
        Severity::Warning,
        &format!("could not start {what} to follow \"{}\"", rejoin.source.name),
        json!({ "output": output }),
    );
    Ok(false)
}

fn rewind(supervisor: &mut Supervisor, rejoin: &mut Rejoin) -> SqlResult<()> {
    match rewind::perform(supervisor, rejoin) {
        Ok(output) => {
            advance(rejoin, RejoinStep::Rewound)?;
            events::record(
                "rejoin",
                Severity::Info,
                &format!("this server was rewound to follow \"{}\"", rejoin.source.name),
                json!({ "output": output }),
            );
        }
        Err(error) => {
            report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "pg_ha: could not rewind this server to follow \"{}\"",
                rejoin.source.name
            )
            .detail(error.to_string())
            .log();
            supervisor.show_error(&error.to_string());
            if !rewind::has_begun() {
                // Nothing was changed, so plan again.
                rejoin.clone = !error.is_transient();
                advance(rejoin, RejoinStep::Planned)?;
            }
            // The voter needs a moment to notice that the source has died.
            pause_after(supervisor, &error);
        }
    }
    Ok(())
}

/// Re-clones the server after an interrupted rewind, which cannot be repeated. The old data are unusable, so the server
/// cannot start before this succeeds. It tries the primary first, and then the other members with data.
fn replace_half_rewound(supervisor: &mut Supervisor, rejoin: &mut Rejoin) -> SqlResult<()> {
    if !rejoin.clone {
        pgdata::restore_kept_files().map_err(io_error(
            "restore the configuration in",
            &server::data_directory(),
        ))?;
        rejoin.clone = true;
        rejoin.attempts = 0;
        advance(rejoin, RejoinStep::Rewinding)?;
        let message = format!(
            "rewinding this server to follow \"{}\" was interrupted; taking a new base backup",
            rejoin.source.name
        );
        log(&format!("pg_ha: {message}"));
        events::record("rejoin", Severity::Warning, &message, json!({}));
    }
    supervisor.await_primary(rejoin)?;
    let mut sources = vec![(rejoin.source.name.clone(), rejoin.source.dsn.clone())];
    sources.extend(rejoin.source.others.iter().cloned());
    let mut failures = Vec::new();
    let mut out_of_reach = true;
    for (name, dsn) in &sources {
        let is_remote = rejoin.source.remote.contains(name);
        let mut copied = basebackup::take_backup(supervisor, name, dsn, is_remote);
        if copied.as_ref().is_err_and(ProgramError::is_out_of_space) {
            log("pg_ha: not enough space for a new base backup; removing the unusable data first");
            basebackup::free_space().map_err(io_error("empty", &server::data_directory()))?;
            copied = basebackup::take_backup(supervisor, name, dsn, is_remote);
        }
        match copied {
            Ok(output) => {
                report_reclone(name, &output);
                return advance(rejoin, RejoinStep::Removing);
            }
            Err(error) => {
                out_of_reach &= error.is_transient();
                failures.push(format!("{name}: {error}"));
            }
        }
        if supervisor.is_primary_changing() {
            break;
        }
    }
    let is_new_failure = supervisor.show_error(&failures.join("; "));
    let failed = report!(
        ERRCODE_DATA_CORRUPTED,
        "pg_ha: could not take a new base backup after an incomplete rewind"
    )
    .detail(format!(
        "The data directory is partially rewound and cannot be used.\n{}",
        failures.join("\n")
    ));
    // Attempts on unreachable members do not count.
    rejoin.attempts += u32::from(!out_of_reach);
    advance(rejoin, RejoinStep::Rewinding)?;
    if rejoin.attempts >= MAX_ATTEMPTS || server::shutdown_signal_pending() {
        return Err(failed.hint(
            "Start the server again to retry, or replace the data directory with a new base backup and remove the \
             file \"rejoin\" from the state directory.",
        ));
    }
    if is_new_failure {
        failed
            .hint("The backup is retried until a member can be reached.")
            .log();
    }
    if !supervisor.is_primary_changing() {
        supervisor.pause(PAUSE);
    }
    Ok(())
}

/// Removes the history files of timelines after this server's own. A standby does not start if it finds a history that
/// it cannot follow. The files are fetched again when it can.
pub(crate) fn remove_foreign_timelines() -> SqlResult<()> {
    let Some(own) = wal::own_timeline() else {
        return Ok(());
    };
    let directory = server::data_directory().join("pg_wal");
    let remove = || -> io::Result<()> {
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if parse_history_name(&name).is_some_and(|timeline| timeline > own) {
                fs::remove_file(entry.path())?;
            }
        }
        fs::File::open(&directory)?.sync_all()
    };
    remove().map_err(io_error("remove timeline history files from", &directory))
}

/// Removes the history files of timelines that were only reserved, by an interrupted promotion. A standby targets the
/// newest timeline with a history file, and would look for a checkpoint there forever.
pub(crate) fn remove_unused_timelines() -> SqlResult<()> {
    if !server::data_directory().join("standby.signal").exists() {
        return Ok(());
    }
    wal::remove_reserved_timelines().map_err(io_error(
        "remove timeline history files from",
        &server::data_directory().join("pg_wal"),
    ))
}

/// Removes the slot that a former primary has kept for subscriptions with `retain_dead_tuples`. Nothing advances it on a
/// standby, whose feedback would keep the new primary from removing any row. A running server refuses to drop it.
pub(crate) fn remove_reserved_slot() -> SqlResult<()> {
    let data = server::data_directory();
    let (slots, name) = (data.join("pg_replslot"), slot::RESERVED);
    if !slot::is_reserved(name.as_bytes())
        || !slots.join(name).exists()
        || !data.join("standby.signal").exists()
        || !matches!(membership::load(), Ok(Some(member)) if member.several)
    {
        return Ok(());
    }
    // The server's own first step in dropping a slot. It deletes such a directory as it starts.
    let dropped = slots.join(format!("{name}.tmp"));
    pgdata::remove(&dropped)
        .and_then(|()| fs::rename(slots.join(name), &dropped))
        .and_then(|()| pgdata::sync(&slots))
        .map_err(io_error("remove a replication slot from", &slots))
}

/// Completes the rejoin once the data are on the source's history.
fn finish(rejoin: &Rejoin) -> SqlResult<()> {
    let data = server::data_directory();
    leave_staging()?;
    pgdata::restore_kept_files().map_err(io_error("restore the configuration files in", &data))?;
    bridge_slot::restore().map_err(io_error("restore a replication slot in", &data))?;
    settings::follow(&rejoin.source.settings)?;
    make_standby()?;
    if rejoin.clone {
        // The backup may come from any reachable member, which may have less WAL than this member had.
        journal::mark_incomplete(Incomplete::Behind)?;
    }
    journal::remove_position()?;
    journal::reset_failures()?;
    journal::remove_rejoin()?;
    Ok(())
}

/// Starts a server as a standby if its data and its state do not belong together, and leaves its role to the group. It
/// must neither begin a history of its own nor continue an old one. This applies to:
///
/// - a base backup that is started for the first time, if `ha.node_name` shows that it is meant to be a member;
/// - a member of a larger group that has lost its state directory;
/// - a member with stale data, restored from a backup or a disk snapshot. Its reported position does not count until it
///   has caught up, whether it was a primary or a standby.
pub(crate) fn adopt_new_copy() -> SqlResult<()> {
    let data = server::data_directory();
    let is_standby = data.join("standby.signal").exists();
    let recovers = data.join("recovery.signal").exists();
    let is_copy = data.join("backup_label").exists();
    let member = match membership::load() {
        // The controller reports this and removes the file.
        Err(state_dir::Error::Damaged { .. }) => None,
        member => member?,
    };
    // The data of another cluster, for example after pg_upgrade, are left to the administrator.
    let of_several = |member: &membership::Membership| {
        let own = wal::system_identifier().map(|number| number.to_string());
        member.several && member.witness.is_none() && own.is_some_and(|own| member.belongs_to(&own))
    };
    // A backup of a standby has standby.signal, with which PostgreSQL would follow the group past the target.
    let would_follow = member.as_ref().map_or(guc::node_name().is_some(), of_several);
    if recovers && is_standby && would_follow {
        reject_recovery_target()?;
    }
    let what = match member {
        Some(member) if is_standby => {
            if of_several(&member) && has_stale_data()? {
                log("pg_ha: the data directory of this member was reverted to an earlier state");
                mark_incomplete()?;
            }
            return Ok(());
        }
        None if is_standby => return Ok(()),
        Some(member) if (is_copy || recovers) && of_several(&member) => {
            if recovers {
                reject_recovery_target()?;
            }
            mark_incomplete()?;
            "the data of this member were restored from a backup"
        }
        Some(member) if of_several(&member) && has_stale_data()? => {
            mark_incomplete()?;
            "the data directory of this member was reverted to an earlier state"
        }
        Some(_) => return Ok(()),
        None if recovers => return Ok(()),
        // Neither base backups nor rewinds copy slots.
        None if data.join("pg_replslot").join(REWIND_SLOT).exists() => {
            "this server was a member of a group and has lost its state"
        }
        None if is_copy && guc::node_name().is_some() && identity::on_disk()?.is_none() => {
            "this server is a new copy of a group's data"
        }
        None => return Ok(()),
    };
    log(&format!("pg_ha: {what}; starting as a standby"));
    settings::detach()?;
    make_standby()
}

/// Marks this member as incomplete until it has all WAL again that it may have acknowledged.
fn mark_incomplete() -> SqlResult<()> {
    if journal::incomplete().is_none() {
        journal::mark_incomplete(Incomplete::Behind)?;
    }
    Ok(())
}

/// The settings of point-in-time recovery.
const TARGETS: [&str; 5] = [
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
];
/// The setting for the timeline that a standby follows, and the value that a member needs.
const TIMELINE: &str = "recovery_target_timeline";
const NEWEST: &str = "latest";

fn set_targets() -> Vec<&'static str> {
    let set = |name: &&str| server::setting(name).is_some_and(|value| !value.is_empty());
    TARGETS.into_iter().filter(set).collect()
}

/// Rejects point-in-time recovery of a member: the group would replace the data that the user wants.
fn reject_recovery_target() -> SqlResult<()> {
    let targets = set_targets();
    if targets.is_empty() {
        return Ok(());
    }
    Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "pg_ha: cannot perform point-in-time recovery on a member of a group")
    .detail(format!(
        "File \"recovery.signal\" exists, {} is set, and this server is configured as a member of a group.",
        targets.join(", ")
    ))
    .hint(format!(
        "To return this server to its group and replay all WAL, remove the setting. To recover it as a separate \
         server, unset ha.node_name and remove the state directory \"{}\" and standby.signal, or use \
         \"pg_ha restore\".",
        state_dir::directory().display()
    )))
}

/// Overrides the recovery targets of a member. They often remain from an earlier point-in-time recovery, also in copies
/// of the data. A primary ignores them, but a standby would stop at the target and lose later commits when it is
/// promoted, or stay on its timeline when another member is promoted.
pub(crate) fn override_recovery_targets() -> SqlResult<()> {
    let data = server::data_directory();
    if !data.join("standby.signal").exists() {
        return Ok(());
    }
    let member = match membership::load() {
        Err(state_dir::Error::Damaged { .. }) => None,
        member => member?,
    };
    let is_member = member.is_some_and(|member| member.several) || guc::node_name().is_some();
    let mut wrong: Vec<(&str, &str)> = set_targets().into_iter().map(|name| (name, "")).collect();
    if server::setting(TIMELINE).is_some_and(|value| value != NEWEST) {
        wrong.push((TIMELINE, NEWEST));
    }
    if !is_member || wrong.is_empty() {
        return Ok(());
    }
    for (name, value) in &wrong {
        server::override_setting(name, value);
    }
    let names: Vec<&str> = wrong.iter().map(|(name, _)| *name).collect();
    log(&format!(
        "pg_ha: ignoring {} from an earlier recovery because a member must replay all WAL",
        names.join(", ")
    ));
    // If the setting is in another file, each reload reports that it cannot be changed.
    let gone: Vec<(&str, Option<&str>)> = names.iter().map(|name| (*name, None)).collect();
    change_settings(&gone)
}

/// Whether the data are stale: they lack a checkpoint that they had, or WAL after it.
fn has_stale_data() -> SqlResult<bool> {
    let (Some(recorded), Some(found)) = (journal::reached()?, wal::checkpoint()) else {
        return Ok(false);
    };
    if (found.timeline.0, found.record.0) < (recorded.timeline, recorded.lsn) {
        return Ok(true);
    }
    let Some(written) = recorded.written else {
        return Ok(false);
    };
    // WAL before the redo position may have been removed, and a promotion discards an incomplete record.
    let is_kept = written.lsn > found.redo.0
        && wal::own_timeline().is_some_and(|timeline| timeline <= written.end().timeline);
    let directory = server::data_directory().join("pg_wal");
    let there = || files::last_bytes(&directory, written.end(), wal::segment_size());
    Ok(is_kept && there().is_none_or(|bytes| bytes.as_slice() != written.bytes))
}

/// The server starts as a standby from now on.
pub(crate) fn make_standby() -> SqlResult<()> {
    let data = server::data_directory();
    pgdata::write_durably(&data.join("standby.signal"), b"")
        .map_err(io_error("create standby.signal in", &data))?;
    // If both files exist, a promotion removes only one, and the next start would be another recovery.
    pgdata::remove_durably(&data.join("recovery.signal"))
        .map_err(io_error("remove recovery.signal from", &data))
}

/// Changes `postgresql.auto.conf`, as ALTER SYSTEM would; the server reads it at its next start or reload.
pub(crate) fn change_settings(settings: &[(&str, Option<&str>)]) -> SqlResult<()> {
    let path = server::data_directory().join("postgresql.auto.conf");
    let text = match crate::pg::encoding::read_file(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(io_error("read", &path)(error)),
    };
    let changed = auto_conf::change(&text, settings);
    if changed == text {
        return Ok(());
    }
    pgdata::write_durably(&path, &pg_ha_model::raw_text::encode(&changed)).map_err(io_error("write", &path))
}

/// `text` without the secrets of a connection string.
pub(crate) fn redacted(text: &str, dsn: &str) -> String {
    let secrets = Conninfo::parse(dsn).unwrap_or_default();
    secrets
        .iter()
        .filter(|(keyword, value)| conninfo::is_secret(keyword) && value.len() > 2)
        .fold(text.to_owned(), |text, (_, secret)| {
            text.replace(secret, conninfo::MASK)
        })
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Report {
    move |error| {
        report!(ERRCODE_IO_ERROR, "could not {action} \"{}\"", path.display())
            .detail(error.to_string())
            .hint("Check the disk, and the directory's owner and permissions.")
    }
}

fn log(message: &str) {
    report!(ERRCODE_SUCCESSFUL_COMPLETION, message).log();
}
