//! The `ProcessUtility` hook, and the ordered list of the features that it calls.

mod database;
mod import_role;
mod log_old_value;
mod own_triggers;
mod preload;
mod restored_rows;
mod routine;
mod shared_setting;
mod tablespace;

use std::ffi::c_char;
use std::sync::OnceLock;

use pgrx::{pg_guard, pg_sys};

use crate::group::fence;
use crate::logical::capture::{rewrite, trigger_guard};
use crate::logical::consistency::{admission, commit, notify};
use crate::logical::ddl;
use crate::logical::join::gate;
use crate::logical::residency::{fills, follow, labels, restore};
use crate::logical::subscription::native;
use crate::logical::{large_object, sequence};
use crate::migration::scripts;
use crate::pg::utility::{self, AfterStep, Statement};
use crate::pg::{access_changes, memory, scope, subxact};
use crate::router::{password, session};
use crate::shard;

/// One feature's look at a statement before the server runs it. It may raise, change the statement, run it by
/// itself, and ask for a step afterwards.
type Feature = fn(&mut Statement) -> Option<AfterStep>;

/// Called in this order; their later steps run in the reverse order. The fence comes before any change. DDL
/// capture precedes those that lock tables or change the statement. [`routine`] statements skip the list,
/// so a feature that acts on one of them must be in [`routine::MIRRORED`] too.
const FEATURES: &[Feature] = &[
    commit::before_utility,
    fence::before_utility,
    gate::before_utility,
    scripts::before_utility,
    import_role::before_utility,
    admission::before_utility,
    notify::before_utility,
    session::before_utility,
    password::before_utility,
    access_changes::before_utility,
    restored_rows::before_utility,
    restore::before_utility,
    labels::before_utility,
    database::before_utility,
    ddl::shared_objects::before_utility,
    ddl::uncaptured::before_utility,
    ddl::unlogged::before_utility,
    ddl::replica_triggers::before_utility,
    rewrite::concurrent::before_utility,
    ddl::rebuilds::replace_leftovers,
    ddl::capture::before_utility,
    ddl::rebuilds::keep_leftovers_invalid,
    admission::before_captured_ddl,
    fills::before_utility,
    follow::before_utility,
    ddl::extension::before_utility,
    native::before_utility,
    shard::session::before_utility,
    utility::track,
    own_triggers::before_utility,
    tablespace::before_utility,
    preload::before_utility,
    shared_setting::before_utility,
    |statement| sequence::before_utility(statement, ddl::is_replaying()),
    large_object::capture::before_utility,
    large_object::wrappers::before_utility,
    log_old_value::before_utility,
    trigger_guard::before_utility,
    rewrite::repack::before_utility,
    rewrite::alter_table::before_utility,
    scope::before_utility,
];

type AfterSteps = [Option<AfterStep>; FEATURES.len()];

// Declared here to be called without the guard that pgrx puts around each call.
unsafe extern "C-unwind" {
    fn standard_ProcessUtility(
        statement: *mut pg_sys::PlannedStmt,
        query: *const c_char,
        read_only: bool,
        context: pg_sys::ProcessUtilityContext::Type,
        params: pg_sys::ParamListInfo,
        environment: *mut pg_sys::QueryEnvironment,
        receiver: *mut pg_sys::DestReceiver,
        completion: *mut pg_sys::QueryCompletion,
    );
}

static PREVIOUS: OnceLock<pg_sys::ProcessUtility_hook_type> = OnceLock::new();

/// Sets the hook. Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread; the hook is a function of a library that is never unloaded.
    unsafe {
        let previous = pg_sys::ProcessUtility_hook;
        if PREVIOUS.set(previous).is_ok() {
            pg_sys::ProcessUtility_hook = *utility::OWN_HOOK.get_or_init(|| Some(on_utility));
        }
    }
}

/// Not guarded: an ERROR of the statement jumps over this frame, which has nothing to drop. A guard would raise it again
/// without its CONTEXT.
#[allow(clippy::too_many_arguments, reason = "the hook's signature")]
unsafe extern "C-unwind" fn on_utility(
    planned: *mut pg_sys::PlannedStmt,
    query: *const c_char,
    read_only_tree: bool,
    context: pg_sys::ProcessUtilityContext::Type,
    params: pg_sys::ParamListInfo,
    environment: *mut pg_sys::QueryEnvironment,
    receiver: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    let next = PREVIOUS
        .get()
        .copied()
        .flatten()
        .unwrap_or(standard_ProcessUtility);
    // SAFETY: the hook's own arguments, passed on to the previous hook or to the server.
    let pass_on = |planned, read_only_tree| unsafe {
        next(
            planned,
            query,
            read_only_tree,
            context,
            params,
            environment,
            receiver,
            completion,
        )
    };
    // SAFETY: the hook's own arguments.
    let original = unsafe { Statement::new(planned, query, read_only_tree, context) };
    if routine::before_utility(&original) {
        if cfg!(debug_assertions) {
            // SAFETY: the hook's own arguments.
            check_routine(&mut unsafe { Statement::new(planned, query, read_only_tree, context) });
        }
        return pass_on(planned, read_only_tree);
    }
    // SAFETY: the hook's own arguments; the steps run within this call.
    let process = |is_tentative| unsafe {
        let mut steps: AfterSteps = [None; FEATURES.len()];
        let mut statement = Statement::new(planned, query, read_only_tree || is_tentative, context);
        statement.is_tentative = is_tentative;
        before(&mut statement, &mut steps);
        let (planned, read_only_tree) = (statement.planned(), statement.is_read_only_tree());
        let run = || pass_on(planned, read_only_tree);
        match statement.finished() {
            Some(rows) => complete(completion, planned, rows),
            None if statement.is_in_subtransaction() => subxact::wrap_rewrite(run),
            None => run(),
        }
        if steps.iter().any(Option::is_some) {
            after(&steps);
        }
    };
    // The next hook must not remember a first attempt, or it may refuse the second.
    // SAFETY: as above; no closure has anything to drop.
    let is_done = unsafe {
        original
            .node::<pg_sys::RefreshMatViewStmt>()
            .is_some_and(|refresh| !refresh.skipData)
            && may_defer_refresh()
            && memory::with_temporary(|| subxact::try_statement(|| process(true)))
    };
    if !is_done {
        process(false);
    }
    if session::is_active()
        && original.is_top_level()
        // SAFETY: the hook's own argument, which is null if its caller wants no tag.
        && let Some(completion) = unsafe { completion.as_ref() }
    {
        session::tags::after_utility(&original, completion);
    }
}

/// Sets the command tag of a statement that a feature has run.
///
/// # Safety
/// The arguments of the hook.
#[pg_guard]
unsafe extern "C-unwind" fn complete(
    completion: *mut pg_sys::QueryCompletion,
    planned: *mut pg_sys::PlannedStmt,
    rows: u64,
) {
    // SAFETY: the caller's promise; a caller of the hook that wants no tag passes null.
    unsafe {
        if let Some(completion) = completion.as_mut() {
            completion.commandTag = pg_sys::CreateCommandTag((*planned).utilityStmt);
            completion.nprocessed = rows;
        }
    }
}

#[pg_guard]
extern "C-unwind" fn may_defer_refresh() -> bool {
    ddl::capture::may_defer_refresh()
}

#[pg_guard]
extern "C-unwind" fn before(statement: &mut Statement, steps: &mut AfterSteps) {
    for (feature, step) in FEATURES.iter().zip(steps) {
        *step = feature(statement);
        if statement.finished().is_some() {
            break;
        }
    }
}

/// Checks that the short path has missed nothing: no other feature raises, changes the statement, runs it, or asks for
/// a later step.
#[pg_guard]
extern "C-unwind" fn check_routine(statement: &mut Statement) {
    let planned = statement.planned();
    for (index, feature) in FEATURES.iter().enumerate() {
        if routine::MIRRORED
            .iter()
            .any(|mirrored| std::ptr::fn_addr_eq(*mirrored, *feature))
        {
            continue;
        }
        let step = feature(statement);
        debug_assert!(
            step.is_none() && statement.finished().is_none() && statement.planned() == planned,
            "feature {index} of the utility hook acts on a statement that takes the short path"
        );
    }
}

/// # Safety
/// The steps were made in the current call of the hook.
#[pg_guard]
unsafe extern "C-unwind" fn after(steps: &AfterSteps) {
    for step in steps.iter().rev().flatten() {
        // SAFETY: what a step points to lives until the hook returns.
        unsafe { step.run() };
    }
}
