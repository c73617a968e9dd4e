//! The five settings that a standby must have at least as high as its primary, or recovery pauses and then ends the server.
//!
//! The control file records the primary's values as replay reaches them. A member raises its own to those at each
//! start. When replay reaches higher ones, the member restarts: by its controller if recovery has paused, by the
//! postmaster's exit callback if recovery has failed.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fmt;

use pg_ha_model::group::RestartPlan;
use pgrx::{pg_guard, pg_sys};

use super::{membership, restart, run_id};
use crate::guc;
use crate::node::entries;
use crate::pg::{compat, config, server, wal};

const NAMES: [&str; 5] = [
    "max_connections",
    "max_worker_processes",
    "max_wal_senders",
    "max_prepared_transactions",
    "max_locks_per_transaction",
];

/// The environment variable with the raised values, as `name=value` words. It carries them across in-place restarts:
/// the WAL to be replayed may hold several changes, and the control file stores only the last.
const RAISED: &str = "PG_HA_RAISED_SETTINGS";

/// A setting that is lower than recovery requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shortfall {
    name: &'static str,
    current: i32,
    required: i32,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} is {}, but was {} on the primary",
            self.name, self.current, self.required
        )
    }
}

/// The settings that are lower than the control file requires.
pub(crate) fn shortfalls() -> Vec<Shortfall> {
    below(recorded())
}

/// The settings that this server runs with above its configuration, as `name=value` words.
pub(crate) fn raised() -> Option<String> {
    std::env::var(RAISED).ok().filter(|words| !words.is_empty())
}

/// Whether this server runs with other values than its configuration has, of parameters that need a restart.
pub(crate) fn is_restart_pending() -> bool {
    raised().is_some() || crate::pg::parameter::is_restart_pending()
}

/// The values that this server runs with, and those that its configuration gives it at the next start.
pub(crate) fn limits() -> ([i32; 5], [i32; 5]) {
    let running = NAMES.map(|name| {
        server::setting(name)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    });
    let files = config::read_files();
    let mut next = running;
    for (name, next) in NAMES.into_iter().zip(&mut next) {
        let c_name = CString::new(name).unwrap_or_default();
        if !config::comes_from_command_line(&c_name) {
            let configured = files.values.get(name).map(|text| text.parse().ok());
            *next = configured
                .unwrap_or_else(|| compat::guc::integer_default(&c_name))
                .unwrap_or(*next);
        }
    }
    (running, next)
}

/// Lets the next postmaster of this process begin with its configured values, if this one stops for a planned restart.
/// A standby has replayed the primary's lower values by then.
pub(super) fn forget_raised_if_planned() {
    let plan = entries::get(RestartPlan::KEY).and_then(|text| RestartPlan::parse(&text));
    if plan.is_some_and(|plan| plan.current().is_some_and(|step| step.run == run_id::get())) {
        // SAFETY: a postmaster that exits has a single thread.
        unsafe { std::env::remove_var(RAISED) };
    }
}

/// Whether replay is paused, by `pg_wal_replay_pause()` or because of a shortfall.
pub(crate) fn is_replay_paused() -> bool {
    // SAFETY: reads shared memory under its spinlock.
    server::in_recovery()
        && unsafe { pg_sys::GetRecoveryPauseState() } != pg_sys::RecoveryPauseState::RECOVERY_NOT_PAUSED
}

/// The control file's values, in the order of [`NAMES`].
fn recorded() -> [i32; 5] {
    wal::control_file(|file| {
        [
            file.MaxConnections,
            file.max_worker_processes,
            file.max_wal_senders,
            file.max_prepared_xacts,
            file.max_locks_per_xact,
        ]
    })
    .unwrap_or_default()
}

fn below(required: [i32; 5]) -> Vec<Shortfall> {
    NAMES
        .into_iter()
        .zip(required)
        .filter_map(|(name, required)| {
            let current = server::setting(name)?.parse().ok()?;
            (current < required).then_some(Shortfall {
                name,
                current,
                required,
            })
        })
        .collect()
}

/// The higher of the control file's values and those of the previous run.
fn required_of_standby() -> [i32; 5] {
    let earlier = raised().unwrap_or_default();
    let mut required = recorded();
    for (name, value) in NAMES.iter().zip(&mut required) {
        let raised = earlier
            .split(' ')
            .find_map(|word| word.strip_prefix(name)?.strip_prefix('=')?.parse().ok());
        *value = raised.unwrap_or(0).max(*value);
    }
    required
}

/// The least values of the five settings on a primary. A primary may lower all five, but does not start without room
/// for its prepared transactions. It can have more of them than its configuration allows if it was promoted with a
/// raised value.
fn required_of_primary() -> [i32; 5] {
    let crashed = wal::control_file(|file| file.state != pg_sys::DBState::DB_SHUTDOWNED).unwrap_or(false);
    let has_prepared = std::fs::read_dir(server::data_directory().join("pg_twophase"))
        .is_ok_and(|mut entries| entries.next().is_some());
    let [_, _, _, prepared, _] = recorded();
    [0, 0, 0, if crashed || has_prepared { prepared } else { 0 }, 0]
}

pub(crate) fn is_standby() -> bool {
    server::data_directory().join("standby.signal").exists()
}

/// Raises a member's settings to what its recovery requires. Called in `_PG_init` of a postmaster, before shared memory
/// is sized.
pub(crate) fn raise_at_start() {
    let is_member = matches!(membership::load(), Ok(Some(member)) if member.several);
    let shortfalls = if is_standby() && (is_member || guc::node_name().is_some()) {
        // SAFETY: in the postmaster; children discard its exit callbacks when they are forked.
        unsafe { pg_sys::on_proc_exit(Some(restart_after_failed_recovery), pg_sys::Datum::from(0)) };
        below(required_of_standby())
    } else if is_member {
        below(required_of_primary())
    } else {
        Vec::new()
    };
    let mut words = Vec::new();
    for Shortfall {
        name,
        current,
        required,
    } in shortfalls
    {
        server::override_setting(name, &required.to_string());
        words.push(format!("{name}={required}"));
        report!(
            ERRCODE_SUCCESSFUL_COMPLETION,
            "pg_ha: raising \"{name}\" from {current} to {required}"
        )
        .detail("Recovery requires at least the value with which the WAL was written.")
        .hint("Configure the same value on every member.")
        .log();
    }
    // SAFETY: a postmaster that loads its libraries has a single thread.
    unsafe { std::env::set_var(RAISED, words.join(" ")) };
}

/// Recovery fails instead of pausing if it meets higher values before it is consistent, or during a promotion.
#[pg_guard]
unsafe extern "C-unwind" fn restart_after_failed_recovery(code: i32, _argument: pg_sys::Datum) {
    // A requested shutdown ends with 0.
    if code != 0 && guc::restart_command().is_none() && is_standby() && !shortfalls().is_empty() {
        report!(
            ERRCODE_SUCCESSFUL_COMPLETION,
            "pg_ha: restarting the server with the settings that recovery requires"
        )
        .log();
        restart::exec_postmaster();
    }
}
