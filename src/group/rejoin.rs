//! Becoming a standby of another history, before the server starts: rewinding in `_PG_init` of the postmaster, when
//! nothing of the server is there yet but the library.
//!
//! The controller plans it in the journal and lets the server restart ([`restart`]). Every step can be
//! interrupted: the journal says how far it came, and the next start goes on there. A data directory that is half
//! rewound is never started.

mod basebackup;
mod diverged_wal;
pub(crate) mod journal;
pub(crate) mod obstacles;
mod pgdata;
mod rewind;
mod staging;
mod startup_status;
mod subprocess;

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use pg_ha_failover::diverged_wal::fork;
use pg_ha_model::auto_conf;
use pg_ha_model::conninfo::{self, Conninfo};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::json;

use super::{membership, restart, settings};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::{identity, state_dir};
use crate::pg::error::{Answer, Report};
use crate::pg::server;
use crate::pg::wal::{self, files};
use journal::{Incomplete, Rejoin, Step};
use restart::HeldRequests;
use staging::{CLONE, REWIND};
use subprocess::is_out_of_reach;

/// How often data that are half rewound are copied anew, where that fails though others can be reached, before the server
/// gives up starting.
const MAX_ATTEMPTS: u32 = 20;
/// How often whom it would read from is tried before anything was changed: with this server the others may be the majority
/// that chooses another one.
const MAX_CALLS: u32 = 4;
/// What programs say of a full disk.
const NO_SPACE: &str = "No space left on device";
/// Between two attempts.
const PAUSE: Duration = Duration::from_secs(1);
/// The same where it takes long.
const LONG_PAUSE: Duration = Duration::from_secs(10);
/// The slot that a member of a group of several keeps for its own next rewind.
pub(crate) const REWIND_SLOT: &str = "ha_rewind";

/// Does what the journal says. To be called in a postmaster that starts. When something was done, this does not return:
/// the process becomes a new server, since this one has read files that are others now.
pub(crate) fn run_pending() -> Answer<()> {
    if journal::rejoin()?.is_none() {
        return reject_orphaned_rewind();
    }
    let _until_done = HeldRequests::hold();
    let _listening = startup_status::Listening::start();
    loop {
        let Some(mut rejoin) = journal::rejoin()? else {
            return Ok(());
        };
        match rejoin.step {
            Step::Planned => {
                if !prepare(&mut rejoin)? {
                    return Ok(());
                }
            }
            Step::Rewinding if rejoin.clone || rewind::has_begun() => replace_half_rewound(&mut rejoin)?,
            Step::Rewinding => rewind(&mut rejoin)?,
            Step::Removing => {
                basebackup::remove_old().map_err(refused("empty", &server::data_directory()))?;
                advance(&mut rejoin, Step::Moving)?;
            }
            Step::Moving => {
                CLONE
                    .install()
                    .map_err(refused("fill", &server::data_directory()))?;
                advance(&mut rejoin, Step::Rewound)?;
            }
            Step::Rewound => {
                finish(&rejoin)?;
                restart::become_new_server();
                return Err(Report::new(
                    Code::ERRCODE_SYSTEM_ERROR,
                    "pg_ha could not start the server again after rewinding it",
                )
                .detail(io::Error::last_os_error().to_string())
                .hint("Start the server once more."));
            }
        }
    }
}

/// Without the journal there is no way to know whether the data in the staging directory is usable.
fn reject_orphaned_rewind() -> Answer<()> {
    if !REWIND.path().exists() {
        return Ok(());
    }
    Err(Report::new(
        Code::ERRCODE_DATA_CORRUPTED,
        "cannot start after an interrupted rewind",
    )
    .detail(format!(
        "Directory \"{}\" exists, but the state directory has no record of the rewind.",
        REWIND.path().display()
    ))
    .hint("Replace the data directory with a new base backup of another member."))
}

/// Moves the data out of the staging directory of a rewind that is finished, or has not changed anything.
fn leave_staging() -> Answer<()> {
    REWIND
        .install()
        .map_err(refused("move files out of", &REWIND.path()))
}

/// Checks whether the rewind can work, without changing any data. False: it cannot, and the server starts as it is.
fn prepare(rejoin: &mut Rejoin) -> Answer<bool> {
    if rejoin.attempts == 0 {
        log(&format!(
            "pg_ha: rewinding this server to follow \"{}\"",
            rejoin.source_name
        ));
    }
    leave_staging()?;
    pgdata::remove(&journal::kept_files()).map_err(refused("remove", &journal::kept_files()))?;
    if let Some(location) = obstacles::misplaced_tablespace() {
        let reason = format!(
            "Tablespace location \"{}\" is inside one of PostgreSQL's own directories.",
            location.display()
        );
        return give_up(rejoin, "a rejoin", &reason);
    }
    if rejoin.clone {
        return copy_anew(rejoin);
    }
    match rewind::try_out(rejoin) {
        Ok(output) if output.contains("no rewind required") => {
            advance(rejoin, Step::Rewound)?;
            Ok(true)
        }
        Ok(output) => {
            rejoin.attempts = 0;
            diverged_wal::keep(fork(&output));
            advance(rejoin, Step::Rewinding)?;
            Ok(true)
        }
        Err(output) if is_out_of_reach(&output) => give_up(rejoin, "a rewind", &output),
        Err(output) => {
            // WAL that it would have to read is gone, for instance: what is left is all data anew.
            Report::new(
                Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!(
                    "pg_ha: this server cannot be rewound to follow \"{}\"",
                    rejoin.source_name
                ),
            )
            .detail(output)
            .log();
            rejoin.clone = true;
            advance(rejoin, Step::Planned)?;
            Ok(true)
        }
    }
}

/// Takes a new base backup beside the old data; those are touched only once it is complete.
fn copy_anew(rejoin: &mut Rejoin) -> Answer<bool> {
    match basebackup::take_backup(&rejoin.source_dsn) {
        Ok(output) => {
            diverged_wal::keep(diverged_wal::fork_from(&CLONE.path()));
            made_anew(&rejoin.source_name, &output);
            advance(rejoin, Step::Removing)?;
            Ok(true)
        }
        Err(output) => give_up(rejoin, "a base backup", &output),
    }
}

fn made_anew(source: &str, output: &str) {
    events::record(
        "rejoin",
        Severity::Info,
        &format!("this server is made anew from \"{source}\""),
        json!({ "output": output }),
    );
}

fn advance(rejoin: &mut Rejoin, step: Step) -> Answer<()> {
    rejoin.step = step;
    Ok(journal::note_rejoin(rejoin)?)
}

/// Nothing was changed. The source is tried again for a while; then the server starts as it is, and its controller
/// plans anew by what the group says then.
fn give_up(rejoin: &mut Rejoin, what: &str, output: &str) -> Answer<bool> {
    leave_staging()?;
    rejoin.attempts += 1;
    let out_of_reach = is_out_of_reach(output);
    if out_of_reach && rejoin.attempts < MAX_CALLS && !server::asked_to_end() {
        advance(rejoin, Step::Planned)?;
        startup_status::pause(PAUSE);
        return Ok(true);
    }
    journal::forget_rejoin()?;
    if !out_of_reach {
        // The next try goes further. Who was not there is no reason to copy all data.
        journal::count_failure()?;
    }
    forget_foreign_timelines()?;
    Report::new(
        Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!(
            "pg_ha: {what} to follow \"{}\" is not possible now",
            rejoin.source_name
        ),
    )
    .detail(output)
    .log();
    events::record(
        "rejoin",
        Severity::Warning,
        &format!("{what} to follow \"{}\" could not be begun", rejoin.source_name),
        json!({ "output": output }),
    );
    Ok(false)
}

fn rewind(rejoin: &mut Rejoin) -> Answer<()> {
    match rewind::carry_out(rejoin) {
        Ok(output) => {
            advance(rejoin, Step::Rewound)?;
            events::record(
                "rejoin",
                Severity::Info,
                &format!("this server was rewound to follow \"{}\"", rejoin.source_name),
                json!({ "output": output }),
            );
        }
        Err(output) => {
            Report::new(
                Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!(
                    "pg_ha: rewinding this server to follow \"{}\" failed",
                    rejoin.source_name
                ),
            )
            .detail(&output)
            .log();
            if !rewind::has_begun() {
                // Nothing was changed: as if it had not been tried.
                rejoin.clone = !is_out_of_reach(&output);
                advance(rejoin, Step::Planned)?;
                startup_status::pause(PAUSE);
            }
        }
    }
    Ok(())
}

/// A rewind has ended in the middle, and cannot be repeated: all data are copied anew, from any member that has them. The
/// old ones are of no use any more, so that there is nothing to start with before that is through.
fn replace_half_rewound(rejoin: &mut Rejoin) -> Answer<()> {
    if !rejoin.clone {
        pgdata::restore_kept_files()
            .map_err(refused("restore the configuration in", &server::data_directory()))?;
        rejoin.clone = true;
        rejoin.attempts = 0;
        advance(rejoin, Step::Rewinding)?;
        let message = format!(
            "rewinding this server to follow \"{}\" was interrupted: all data are copied anew",
            rejoin.source_name
        );
        log(&format!("pg_ha: {message}"));
        events::record("rejoin", Severity::Warning, &message, json!({}));
    }
    let mut sources = vec![(rejoin.source_name.clone(), rejoin.source_dsn.clone())];
    sources.extend(rejoin.others.iter().cloned());
    let mut failures = Vec::new();
    let mut out_of_reach = true;
    for (name, dsn) in &sources {
        let mut copied = basebackup::take_backup(dsn);
        if copied.as_ref().is_err_and(|output| output.contains(NO_SPACE)) {
            log(
                "pg_ha: there is no room for a copy beside the data, which are of no use any more: they are removed first",
            );
            basebackup::make_room().map_err(refused("empty", &server::data_directory()))?;
            copied = basebackup::take_backup(dsn);
        }
        match copied {
            Ok(output) => {
                made_anew(name, &output);
                return advance(rejoin, Step::Removing);
            }
            Err(output) => {
                out_of_reach &= is_out_of_reach(&output);
                failures.push(format!("{name}: {output}"));
            }
        }
    }
    let failed = Report::new(
        Code::ERRCODE_DATA_CORRUPTED,
        "pg_ha could not copy the data of this server anew, which are half rewound",
    )
    .detail(failures.join("\n"));
    // Who cannot be reached is waited for.
    rejoin.attempts += u32::from(!out_of_reach);
    advance(rejoin, Step::Rewinding)?;
    if rejoin.attempts >= MAX_ATTEMPTS || server::asked_to_end() {
        return Err(failed.hint(
            "The data directory cannot be used as it is. Start the server again to go on, or replace the data \
             directory by a new base backup and remove the file \"rejoin\" from the state directory.",
        ));
    }
    failed
        .hint("It is tried again until one of the members can be reached.")
        .log();
    startup_status::pause(if out_of_reach { LONG_PAUSE } else { PAUSE });
    Ok(())
}

/// A standby that cannot follow a history must not find it either, or it would not even start: the history files of
/// timelines after its own are fetched again when it can.
pub(crate) fn forget_foreign_timelines() -> Answer<()> {
    let Some(own) = wal::own_timeline() else {
        return Ok(());
    };
    let directory = server::data_directory().join("pg_wal");
    let remove = || -> io::Result<()> {
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let timeline = name
                .strip_suffix(".history")
                .and_then(|number| u32::from_str_radix(number, 16).ok());
            if timeline.is_some_and(|timeline| timeline > own.0) {
                fs::remove_file(entry.path())?;
            }
        }
        fs::File::open(&directory)?.sync_all()
    };
    remove().map_err(refused("look through", &directory))
}

/// A standby aims at the newest timeline of which there is a history. Where that is one that was only reserved, since
/// the server was stopped in the middle of its promotion, it would look for a checkpoint there for ever.
pub(crate) fn forget_unused_timelines() -> Answer<()> {
    if !server::data_directory().join("standby.signal").exists() {
        return Ok(());
    }
    wal::forget_reserved_timelines()
        .map_err(refused("look through", &server::data_directory().join("pg_wal")))
}

/// What is left once the data are those of the other history.
fn finish(rejoin: &Rejoin) -> Answer<()> {
    let data = server::data_directory();
    leave_staging()?;
    pgdata::restore_kept_files().map_err(refused("restore the configuration files in", &data))?;
    settings::follow(&rejoin.settings)?;
    make_standby()?;
    if rejoin.clone {
        // Whoever was there may have been copied, and may have had less than this member once had.
        journal::note_incomplete(Incomplete::Behind)?;
    }
    journal::forget_reached()?;
    journal::forget_failures()?;
    journal::forget_rejoin()?;
    Ok(())
}

/// A server whose data and state do not belong together starts as a standby, and its group says what becomes of it. It
/// must not begin a history of its own, nor go on with an old one:
///
/// - a base backup that is started for the first time; `ha.node_name` says that it is meant to be a member;
/// - a member of a group of several that has lost its state directory;
/// - one whose data were restored from a backup, or are older than they were: a snapshot of its disk was put back. What
///   such a member reports does not count before it has caught up, whether it was a primary or a standby.
pub(crate) fn adopt_new_copy() -> Answer<()> {
    let data = server::data_directory();
    let is_standby = data.join("standby.signal").exists();
    let recovers = data.join("recovery.signal").exists();
    let is_copy = data.join("backup_label").exists();
    let member = match membership::load() {
        // The controller says so, and removes it.
        Err(state_dir::Error::Damaged { .. }) => None,
        member => member?,
    };
    // What became of the data of another cluster, after pg_upgrade for instance, is their administrator's affair.
    let of_several = |member: &membership::Membership| {
        let own = wal::system_identifier().map(|number| number.to_string());
        member.several && member.witness.is_none() && own.is_some_and(|own| member.is_of(&own))
    };
    let what = match member {
        Some(member) if is_standby => {
            if of_several(&member) && is_older()? {
                log("pg_ha: the data of this member are older than they were");
                count_out()?;
            }
            return Ok(());
        }
        None if is_standby => return Ok(()),
        Some(member) if (is_copy || recovers) && of_several(&member) => {
            if recovers {
                refuse_target()?;
            }
            count_out()?;
            "the data of this member were restored from a backup"
        }
        Some(member) if of_several(&member) && is_older()? => {
            count_out()?;
            "the data of this member are older than they were"
        }
        Some(_) => return Ok(()),
        None if recovers => return Ok(()),
        // Neither base backups nor rewinds bring slots.
        None if data.join("pg_replslot").join(REWIND_SLOT).exists() => {
            "this server was a member of a group and has lost its state"
        }
        None if is_copy && guc::node_name().is_some() && identity::on_disk()?.is_none() => {
            "this server is a new copy of a group's data"
        }
        None => return Ok(()),
    };
    log(&format!("pg_ha: {what}, and starts as a standby"));
    settings::detach()?;
    make_standby()
}

/// What this member reports does not count until it has everything again that it may have acknowledged.
fn count_out() -> Answer<()> {
    if journal::incomplete().is_none() {
        journal::note_incomplete(Incomplete::Behind)?;
    }
    Ok(())
}

/// Settings of a recovery to some point.
const TARGETS: [&str; 5] = [
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
];
/// Which timeline a standby follows, and what a member has there.
const TIMELINE: &str = "recovery_target_timeline";
const NEWEST: &str = "latest";

fn set_targets() -> Vec<&'static str> {
    let set = |name: &&str| server::setting(name).is_some_and(|value| !value.is_empty());
    TARGETS.into_iter().filter(set).collect()
}

/// Whoever recovers a member to some point wants those data, and its group has others.
fn refuse_target() -> Answer<()> {
    let targets = set_targets();
    if targets.is_empty() {
        return Ok(());
    }
    Err(Report::new(
        Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "pg_ha: a member of a group cannot be recovered to some point in time",
    )
    .detail(format!(
        "There is a recovery.signal, {} is set, and the state directory is that of a member of a group of several.",
        targets.join(", ")
    ))
    .hint(format!(
        "To take this server back into its group, remove the setting: it gets all that the others have. To recover these \
         data as a server of its own, take ha.node_name out of the configuration and remove the state directory \"{}\".",
        state_dir::directory().display()
    )))
}

/// A member replays all that it gets. A cluster that was once recovered to some point mostly still has the setting for it,
/// and so have all copies of its data: a primary passes it over, but a standby would stop there, and lose what came after when
/// it is promoted. Or it would stay on its timeline when another member is.
pub(crate) fn replay_everything() -> Answer<()> {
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
        "pg_ha: this member replays all that it gets: {} of an earlier recovery does not count",
        names.join(", ")
    ));
    // Where it stands in another file, each reload would say that it cannot be changed.
    let gone: Vec<(&str, Option<&str>)> = names.iter().map(|name| (*name, None)).collect();
    change_settings(&gone)
}

/// Whether the data have lost a checkpoint that they had, or WAL after it.
fn is_older() -> Answer<bool> {
    let (Some(noted), Some(found)) = (journal::reached()?, wal::checkpoint()) else {
        return Ok(false);
    };
    if (found.timeline.0, found.record.0) < (noted.timeline, noted.lsn) {
        return Ok(true);
    }
    let Some(written) = noted.written else {
        return Ok(false);
    };
    // What is older than the checkpoint's beginning may have been removed, and a promotion cuts off what was not whole.
    let is_kept = written.lsn > found.redo.0
        && wal::own_timeline().is_some_and(|timeline| timeline <= written.end().timeline);
    let directory = server::data_directory().join("pg_wal");
    let there = || files::last_bytes(&directory, written.end(), wal::segment_size());
    Ok(is_kept && there().is_none_or(|bytes| bytes.as_slice() != written.bytes))
}

/// The server starts as a standby from now on.
pub(crate) fn make_standby() -> Answer<()> {
    let data = server::data_directory();
    pgdata::write_durably(&data.join("standby.signal"), b"")
        .map_err(refused("create standby.signal in", &data))?;
    // Where there are both, a promotion removes only one, and the next start would be another recovery.
    pgdata::remove_durably(&data.join("recovery.signal"))
        .map_err(refused("remove recovery.signal from", &data))
}

/// Changes `postgresql.auto.conf`, as ALTER SYSTEM would; the server reads it at its next start or reload.
pub(crate) fn change_settings(settings: &[(&str, Option<&str>)]) -> Answer<()> {
    let path = server::data_directory().join("postgresql.auto.conf");
    let text = match crate::pg::encoding::read_file(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(refused("read", &path)(error)),
    };
    let changed = auto_conf::change(&text, settings);
    if changed == text {
        return Ok(());
    }
    pgdata::write_durably(&path, &pg_ha_model::raw_text::encode(&changed)).map_err(refused("write", &path))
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

fn refused(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Report {
    move |error| {
        Report::new(
            Code::ERRCODE_IO_ERROR,
            format!("could not {action} \"{}\"", path.display()),
        )
        .detail(error.to_string())
        .hint("Check the disk, and the directory's owner and permissions.")
    }
}

fn log(message: &str) {
    Report::new(Code::ERRCODE_SUCCESSFUL_COMPLETION, message).log();
}
