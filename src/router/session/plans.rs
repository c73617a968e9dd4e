//! Kept plans: a router's backend reuses the plan of an unnamed statement that keeps coming.
//!
//! The server parses, analyzes and rewrites each statement as ever, which resolves its names and takes its locks. Only
//! the planner is skipped, and only for a query that equals the one that was planned. When in doubt, the server plans.
#![allow(unsafe_code)]

mod fitness;
mod kept;
mod key;
mod staleness;

use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_router_api::plan_policy::{self, MAX_BYTES, MAX_STATEMENTS, MAX_USES, Sightings, TRIALS};
use pgrx::{pg_guard, pg_sys};
use rustc_hash::{FxBuildHasher, FxHashMap};

use self::kept::Kept;
use self::key::Key;
use self::staleness::Dependencies;
use crate::guc;
use crate::pg::compat::planner::PlannerCall;
use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::server;

/// The libraries that may be preloaded although the planner has another hook. None changes a plan.
const HARMLESS_LIBRARIES: [&str; 8] = [
    "auth_delay",
    "auto_explain",
    "passwordcheck",
    "pg_cron",
    "pg_ha",
    "pg_prewarm",
    "pg_stat_statements",
    "pgaudit",
];

/// A Parse message has been answered, and nothing has been planned since.
static HAS_PARSED: AtomicBool = AtomicBool::new(false);
/// The address of the planner's first hook when this backend started.
static FIRST_HOOK: ProcessCell<Option<usize>> = ProcessCell::new(None);
static HAS_HARMLESS_LIBRARIES: ProcessCell<bool> = ProcessCell::new(false);

enum Stage {
    /// The plans for given values have had this shape so far.
    Trial(u64),
    Kept(Rc<Kept>),
    /// The server plans each use.
    Resting,
}

struct Statement {
    stage: Stage,
    /// The uses in this stage, and those after which it ends.
    uses: u32,
    limit: u32,
    last_use: u64,
    dependencies: Dependencies,
}

struct Store {
    sightings: Sightings,
    statements: FxHashMap<Key, Statement>,
    clock: u64,
    /// The last plan that the server has got, and may not have copied yet.
    lent: Option<Rc<Kept>>,
}

static STORE: ProcessRefCell<Store> = ProcessRefCell::new(Store {
    sightings: Sightings::NONE,
    statements: FxHashMap::with_hasher(FxBuildHasher),
    clock: 0,
    lent: None,
});

/// What to do with one use of a statement.
enum Next {
    Plan,
    /// Plan, and compare the shape with this one, if there is one.
    Try(Option<u64>, u32),
    Reuse(Rc<Kept>),
}

impl Statement {
    fn enter(&mut self, stage: Stage, limit: u32) {
        self.stage = stage;
        self.uses = 0;
        self.limit = limit;
    }

    /// Ends a plan, or a decision against one.
    fn end_stage(&mut self) {
        let is_kept = matches!(self.stage, Stage::Kept(_));
        let rest = if is_kept {
            plan_policy::rest_after(self.uses)
        } else {
            0
        };
        self.dependencies = Dependencies::default();
        self.enter(Stage::Resting, rest);
    }

    fn bytes(&self) -> usize {
        match &self.stage {
            Stage::Kept(kept) => kept.bytes,
            _ => 0,
        }
    }
}

impl Store {
    fn drop_stale(&mut self) {
        if let Some(changes) = staleness::take() {
            let all = self.statements.values_mut();
            all.filter(|it| it.dependencies.are_among(&changes))
                .for_each(Statement::end_stage);
        }
    }

    fn next(&mut self, key: &Key) -> Next {
        self.lent = None;
        self.clock += 1;
        self.drop_stale();
        let Some(statement) = self.statements.get_mut(key) else {
            let is_frequent = self.sightings.note(key.digest());
            return if is_frequent {
                Next::Try(None, 0)
            } else {
                Next::Plan
            };
        };
        statement.last_use = self.clock;
        statement.uses += 1;
        match &statement.stage {
            Stage::Trial(shape) => Next::Try(Some(*shape), statement.uses),
            _ if statement.uses > statement.limit => Next::Try(None, 0),
            Stage::Kept(kept) => Next::Reuse(Rc::clone(kept)),
            Stage::Resting => Next::Plan,
        }
    }

    /// Starts a stage, and makes room by forgetting the statements that were used least recently.
    fn put(&mut self, key: Key, stage: Stage, dependencies: Dependencies) {
        let statement = Statement {
            stage,
            uses: 0,
            limit: MAX_USES,
            last_use: self.clock,
            dependencies,
        };
        self.statements.insert(key, statement);
        while self.statements.len() > MAX_STATEMENTS
            || self.statements.values().map(Statement::bytes).sum::<usize>() > MAX_BYTES
        {
            let oldest = self.statements.iter().min_by_key(|(_, it)| it.last_use);
            let Some(oldest) = oldest.map(|(key, _)| *key) else {
                return;
            };
            self.statements.remove(&oldest);
        }
    }

    /// Whether the statement still has this plan, which the server then borrows.
    fn lend(&mut self, key: &Key, kept: &Rc<Kept>) -> bool {
        self.drop_stale();
        let stage = self.statements.get(key).map(|statement| &statement.stage);
        self.lent = matches!(stage, Some(Stage::Kept(_))).then(|| Rc::clone(kept));
        self.lent.is_some()
    }
}

/// Notes the planner's hooks, in a backend that has just started and has loaded no library of its own yet.
#[pg_guard]
pub(super) extern "C-unwind" fn activate() {
    let list = server::preload_list();
    let are_harmless = pg_ha_model::preload::names(&list).all(|name| HARMLESS_LIBRARIES.contains(&name));
    FIRST_HOOK.set(first_hook());
    HAS_HARMLESS_LIBRARIES.set(are_harmless);
}

fn first_hook() -> Option<usize> {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::planner_hook }.map(|hook| hook as usize)
}

/// Whether no other library takes part in planning, not even one that the session has loaded. `is_alone`: no other
/// preloaded library has the planner's main hook.
fn is_planner_plain(is_alone: bool) -> bool {
    // SAFETY: variables of this process.
    let other_hooks = unsafe {
        [
            { pg_sys::set_rel_pathlist_hook }.is_some(),
            { pg_sys::set_join_pathlist_hook }.is_some(),
            { pg_sys::join_search_hook }.is_some(),
            { pg_sys::create_upper_paths_hook }.is_some(),
            { pg_sys::get_relation_stats_hook }.is_some(),
        ]
    };
    !other_hooks.contains(&true)
        && (is_alone || HAS_HARMLESS_LIBRARIES.get())
        && FIRST_HOOK.get() == first_hook()
}

/// The server has answered a Parse message. Raises nothing.
#[inline]
pub(super) fn after_parse() {
    HAS_PARSED.store(true, Relaxed);
}

/// Whether the planner is called for the Bind message that follows a Parse. Raises nothing.
#[inline]
pub(crate) fn is_candidate(call: &PlannerCall) -> bool {
    // SAFETY: variables of this process.
    let is_bind = || unsafe { pg_sys::ActivePortal.is_null() && call.text == pg_sys::debug_query_string };
    let is_candidate = HAS_PARSED.load(Relaxed) && is_bind();
    if is_candidate {
        HAS_PARSED.store(false, Relaxed);
    }
    is_candidate
}

/// Returns a kept plan, or that of the `previous` hook or the planner. `own_hook` is the address of pg_ha's.
///
/// # Safety
/// The planner's hook has got this call, which [is a candidate](is_candidate).
#[pg_guard]
#[allow(
    improper_ctypes_definitions,
    reason = "only Rust calls it; the guard needs this ABI"
)]
pub(crate) unsafe extern "C-unwind" fn plan(
    call: PlannerCall,
    previous: pg_sys::planner_hook_type,
    own_hook: usize,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the caller's promise. The store is never borrowed while the server runs.
    unsafe {
        let plan = |call: PlannerCall| pg_sys::ffi::pg_guard_ffi_boundary(|| call.pass_to(previous));
        let is_wanted = guc::router_keeps_plans()
            && pg_sys::plan_cache_mode != pg_sys::PlanCacheMode::PLAN_CACHE_MODE_FORCE_CUSTOM_PLAN as i32
            && is_planner_plain(previous.is_none() && first_hook() == Some(own_hook));
        let Some(key) = is_wanted.then(|| Key::of(&call)).flatten() else {
            return plan(call);
        };
        match STORE.with_borrow_mut(|store| store.next(&key)) {
            Next::Plan => plan(call),
            Next::Try(shape, earlier) => try_out(key, call, shape.map(|shape| (shape, earlier)), &plan),
            Next::Reuse(kept) => reuse(&key, &kept, &call).unwrap_or_else(|| plan(call)),
        }
    }
}

/// # Safety
/// As for [`plan`].
unsafe fn reuse(key: &Key, kept: &Rc<Kept>, call: &PlannerCall) -> Option<*mut pg_sys::PlannedStmt> {
    // SAFETY: the caller's promise. An equal query has locked all tables of the plan.
    unsafe {
        if !kept.is_for(call.query) || kept.has_resized_table() {
            STORE.with_borrow_mut(|store| store.statements.get_mut(key).map(Statement::end_stage));
            return None;
        }
        let is_usable = !kept.compares_null(call) && STORE.with_borrow_mut(|store| store.lend(key, kept));
        is_usable.then(|| kept.plan_for(call))
    }
}

/// Plans for the given values, and decides after the last trial. `earlier`: the shape of the plans before, and their number.
///
/// # Safety
/// As for [`plan`].
unsafe fn try_out(
    key: Key,
    call: PlannerCall,
    earlier: Option<(u64, u32)>,
    plan: &dyn Fn(PlannerCall) -> *mut pg_sys::PlannedStmt,
) -> *mut pg_sys::PlannedStmt {
    staleness::register();
    // SAFETY: the caller's promise. The planner changes its query, so the last trial copies that first.
    unsafe {
        let is_last = earlier.is_some_and(|(_, count)| count + 1 >= TRIALS);
        let query: Option<*mut pg_sys::Query> =
            is_last.then(|| pg_sys::copyObjectImpl(call.query.cast()).cast());
        let custom = plan(call);
        let mut dependencies = Dependencies::of(&*custom);
        let shape = fitness::shape(&*custom).filter(|shape| earlier.is_none_or(|(first, _)| first == *shape));
        let stage = match (shape, query) {
            (None, _) => Stage::Resting,
            (Some(shape), Some(query)) => Kept::build(call, query, shape, plan, &mut dependencies)
                .map_or(Stage::Resting, |kept| Stage::Kept(Rc::new(kept))),
            (Some(_), None) if earlier.is_some() => return custom,
            (Some(shape), None) => Stage::Trial(shape),
        };
        STORE.with_borrow_mut(|store| store.put(key, stage, dependencies));
        custom
    }
}
