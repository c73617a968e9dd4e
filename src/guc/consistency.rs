//! Settings of consistency between groups.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::OnceLock;
use std::time::Duration;

use pg_ha_replication::consistency::confirmation::CommitGroups;
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};
use pgrx::{pg_guard, pg_sys};

use crate::pg::{bgworker, compat, config, redirect};

settings! {
    STALE_READS: enum(StaleReads) = StaleReads::error, c"ha.stale_reads", Userset,
        c"Sets what a read of a strict table does while this group has no read lease.",
        c"With error, it waits briefly for a lease and then fails. This applies under the consistency synchronous.";

    TOKEN_TIMEOUT: int(0, i32::MAX) = 10_000, c"ha.token_timeout", Userset | UNIT_MS,
        c"Sets the maximum time that a statement waits for the token of a write set.",
        c"It also limits the wait of an advisory lock for other groups, but not for its holder. 0 turns it off."
        => token_timeout: Option<Duration>;
}

static ADVISORY_LOCKS: GucSetting<LockScope> = GucSetting::<LockScope>::new(LockScope::local);
static REPLICATE_NOTIFY: GucSetting<bool> = GucSetting::<bool>::new(false);
static COMMIT_GROUPS: GucSetting<Groups> = GucSetting::<Groups>::new(Groups::local);

/// Tells whether this database is strict. The first two settings are then on unless they are set.
static IS_STRICT: OnceLock<fn() -> bool> = OnceLock::new();

/// Tells whether it is synchronous. `ha.commit_groups` is then live unless it is set.
static IS_SYNCHRONOUS: OnceLock<fn() -> bool> = OnceLock::new();

#[derive(Clone, Copy, PartialEq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum LockScope {
    local,
    cluster,
}

#[derive(Clone, Copy, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum Groups {
    local,
    one,
    majority,
    all,
    live,
}

#[derive(Clone, Copy, PartialEq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum StaleReads {
    allow,
    error,
}

pub(super) fn define_with_hooks() {
    // SAFETY: the hooks have the server's signatures, and the assign hooks raise nothing.
    unsafe {
        GucRegistry::define_enum_guc_with_hooks(
            c"ha.advisory_locks",
            c"Sets whose sessions an advisory lock excludes: this server's, or those of all groups.",
            c"In a database with the consistency strict, the default is cluster.",
            &ADVISORY_LOCKS,
            GucContext::Userset,
            GucFlags::default(),
            None,
            Some(assign_advisory_locks),
            Some(show_advisory_locks),
        );
        GucRegistry::define_bool_guc_with_hooks(
            c"ha.replicate_notify",
            c"Sends this session's notifications to the listeners of other groups too.",
            c"In a database with the consistency strict, the default is on.",
            &REPLICATE_NOTIFY,
            GucContext::Userset,
            GucFlags::default(),
            None,
            Some(assign_replicate_notify),
            Some(show_replicate_notify),
        );
        GucRegistry::define_enum_guc_with_hooks(
            c"ha.commit_groups",
            c"Sets how many groups must have applied a transaction before its commit is acknowledged.",
            c"one means one other group, and majority counts the local one. live means those with a read lease, and is the default in a database with the consistency synchronous.",
            &COMMIT_GROUPS,
            GucContext::Userset,
            GucFlags::default(),
            None,
            None,
            Some(show_commit_groups),
        );
    }
}

// Calls are redirected when a statement is planned.
#[pg_guard]
unsafe extern "C-unwind" fn assign_advisory_locks(value: c_int, _extra: *mut c_void) {
    if value != config::value(&ADVISORY_LOCKS) as c_int {
        redirect::reset_plans();
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn assign_replicate_notify(value: bool, _extra: *mut c_void) {
    if value != config::value(&REPLICATE_NOTIFY) {
        redirect::reset_plans();
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn show_advisory_locks() -> *const c_char {
    (if has_cluster_locks() { c"cluster" } else { c"local" }).as_ptr()
}

#[pg_guard]
unsafe extern "C-unwind" fn show_replicate_notify() -> *const c_char {
    (if replicates_notify() { c"on" } else { c"off" }).as_ptr()
}

#[pg_guard]
unsafe extern "C-unwind" fn show_commit_groups() -> *const c_char {
    let name = match commit_groups() {
        CommitGroups::Local => c"local",
        CommitGroups::One => c"one",
        CommitGroups::Majority => c"majority",
        CommitGroups::All => c"all",
        CommitGroups::Live => c"live",
    };
    name.as_ptr()
}

/// Called once, in `_PG_init`.
pub(crate) fn follow_consistency(is_strict: fn() -> bool, is_synchronous: fn() -> bool) {
    IS_SYNCHRONOUS.get_or_init(|| is_synchronous);
    IS_STRICT.get_or_init(|| is_strict);
}

fn is_on_by_default(name: &CStr, level: &OnceLock<fn() -> bool>) -> bool {
    // SAFETY: null, or a record that lives as long as the process.
    let record = || unsafe { compat::guc::find(name).as_ref() };
    let is_unset = || record().is_some_and(|record| record.source == pg_sys::GucSource::PGC_S_DEFAULT);
    bgworker::is_in_transaction() && level.get().is_some_and(|has_level| has_level()) && is_unset()
}

/// Whether `ha.advisory_locks` or `ha.replicate_notify` has been turned on. Raises nothing.
pub(crate) fn asks_for_redirection() -> bool {
    config::value(&ADVISORY_LOCKS) == LockScope::cluster || config::value(&REPLICATE_NOTIFY)
}

pub(crate) fn has_cluster_locks() -> bool {
    config::value(&ADVISORY_LOCKS) == LockScope::cluster || is_on_by_default(c"ha.advisory_locks", &IS_STRICT)
}

pub(crate) fn replicates_notify() -> bool {
    config::value(&REPLICATE_NOTIFY) || is_on_by_default(c"ha.replicate_notify", &IS_STRICT)
}

pub(crate) fn commit_groups() -> CommitGroups {
    match chosen_commit_groups() {
        CommitGroups::Local if is_on_by_default(c"ha.commit_groups", &IS_SYNCHRONOUS) => CommitGroups::Live,
        chosen => chosen,
    }
}

/// The value of `ha.commit_groups`, without the default of the database's level. Raises nothing.
pub(crate) fn chosen_commit_groups() -> CommitGroups {
    match config::value(&COMMIT_GROUPS) {
        Groups::local => CommitGroups::Local,
        Groups::one => CommitGroups::One,
        Groups::majority => CommitGroups::Majority,
        Groups::all => CommitGroups::All,
        Groups::live => CommitGroups::Live,
    }
}

/// Whether `ha.stale_reads` is `error`. Raises nothing.
pub(crate) fn refuses_stale_reads() -> bool {
    config::value(&STALE_READS) == StaleReads::error
}
