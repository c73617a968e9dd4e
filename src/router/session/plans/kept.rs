//! `Kept`: a plan for any values of its parameters, in memory of its own, with what is checked at each use.
#![allow(unsafe_code)]

use pg_ha_router_api::plan_policy::has_resized;
use pgrx::pg_sys::{self, Oid};

use super::fitness;
use super::key::{limit_places, parameters};
use super::staleness::Dependencies;
use crate::pg::compat::planner::PlannerCall;
use crate::pg::subxact;

pub(super) struct Kept {
    memory: pg_sys::MemoryContext,
    pub(super) bytes: usize,
    query: *mut pg_sys::Query,
    plan: *mut pg_sys::PlannedStmt,
    /// The query's expressions that the planner would compute from the parameters.
    computed: Vec<*mut pg_sys::Node>,
    /// The places of the parameters that are compared with a column.
    compared: Vec<usize>,
    /// Each table that the plan reads, with its pages at that time.
    tables: Vec<(Oid, u32)>,
}

impl Drop for Kept {
    fn drop(&mut self) {
        // SAFETY: the context is this plan's own, and deleting it raises nothing.
        unsafe { pg_sys::MemoryContextDelete(self.memory) };
    }
}

/// # Safety
/// The table is locked, and has storage.
unsafe fn pages(table: Oid) -> u32 {
    // SAFETY: the caller's promise.
    unsafe {
        let relation = pg_sys::RelationIdGetRelation(table);
        let pages = pg_sys::RelationGetNumberOfBlocksInFork(relation, pg_sys::ForkNumber::MAIN_FORKNUM);
        pg_sys::RelationClose(relation);
        pages
    }
}

/// The call for a copy of `query`, in which only the parameters of `LIMIT` and `OFFSET` have values.
///
/// # Safety
/// The planner's hook has got this call, and `query` is an unchanged copy of its query.
unsafe fn for_any_values(mut call: PlannerCall, query: *mut pg_sys::Query) -> Option<PlannerCall> {
    // SAFETY: the caller's promise. The planner ignores a parameter without a type.
    unsafe {
        let limits = limit_places(&*query)?;
        let given = parameters(&call);
        let list = pg_sys::makeParamList(given.len() as i32);
        for (place, parameter) in (*list).params.as_mut_slice(given.len()).iter_mut().enumerate() {
            *parameter = if limits.contains(&Some(place)) {
                given[place]
            } else {
                pg_sys::ParamExternData::default()
            };
        }
        call.parameters = list;
        call.query = pg_sys::copyObjectImpl(query.cast()).cast();
        Some(call)
    }
}

impl Kept {
    /// Plans `query` for any values. None unless that plan has this shape, and fits all values. What the answer depends
    /// on is added to `dependencies`.
    ///
    /// # Safety
    /// The planner's hook has got this call, and `query` is an unchanged copy of its query.
    pub(super) unsafe fn build(
        call: PlannerCall,
        query: *mut pg_sys::Query,
        shape: u64,
        plan: &dyn Fn(PlannerCall) -> *mut pg_sys::PlannedStmt,
        dependencies: &mut Dependencies,
    ) -> Option<Kept> {
        // SAFETY: the caller's promise. The copies are made in the new context, which `Kept` then owns.
        unsafe {
            fitness::computed_expressions(query).filter(|_| fitness::has_stable_meaning(query))?;
            let call = for_any_values(call, query)?;
            // Without the values, the planner may compute a branch of CASE that fails.
            let generic = &*subxact::catch_permanent(|| plan(call)).ok()?;
            dependencies.append(Dependencies::of(generic));
            fitness::shape(generic).filter(|found| *found == shape)?;
            let compared = fitness::compared_parameters(generic, dependencies)?;
            let mut kept = Kept {
                memory: pg_sys::AllocSetContextCreateInternal(
                    pg_sys::CacheMemoryContext,
                    c"pg_ha kept plan".as_ptr(),
                    0,
                    1 << 10,
                    8 << 10,
                ),
                bytes: 0,
                query,
                plan: std::ptr::null_mut(),
                computed: Vec::new(),
                compared,
                tables: Vec::from_iter(
                    fitness::scanned_tables(generic)
                        .into_iter()
                        .map(|table| (table, pages(table))),
                ),
            };
            (kept.query, kept.plan) = pgrx::PgMemoryContexts::For(kept.memory).switch_to(|_| {
                let plan = pg_sys::copyObjectImpl(std::ptr::from_ref(generic).cast());
                (pg_sys::copyObjectImpl(query.cast()).cast(), plan.cast())
            });
            kept.computed = fitness::computed_expressions(kept.query)?;
            kept.bytes = pg_sys::MemoryContextMemAllocated(kept.memory, false);
            Some(kept)
        }
    }

    /// # Safety
    /// The query has been rewritten.
    pub(super) unsafe fn is_for(&self, query: *mut pg_sys::Query) -> bool {
        // SAFETY: two trees of the server.
        unsafe { pg_sys::equal(self.query.cast(), query.cast()) }
    }

    /// # Safety
    /// The plan's tables are locked.
    pub(super) unsafe fn has_resized_table(&self) -> bool {
        // SAFETY: the caller's promise.
        let is_resized = |(table, planned): &(Oid, u32)| has_resized(*planned, unsafe { pages(*table) });
        self.tables.iter().any(is_resized)
    }

    /// Whether a column is compared with NULL, for which the planner would read no row at all.
    ///
    /// # Safety
    /// The planner's hook has got this call.
    pub(super) unsafe fn compares_null(&self, call: &PlannerCall) -> bool {
        // SAFETY: the caller's promise.
        let parameters = unsafe { parameters(call) };
        let is_null = |place: &usize| parameters.get(*place).is_none_or(|parameter| parameter.isnull);
        self.compared.iter().any(is_null)
    }

    /// The plan for one use. It shares all but its head with the kept one.
    ///
    /// # Errors
    /// Raises what the planner would for these values, as for a text that is too long for its column.
    ///
    /// # Safety
    /// The planner's hook has got this call, whose query this plan is for.
    pub(super) unsafe fn plan_for(&self, call: &PlannerCall) -> *mut pg_sys::PlannedStmt {
        // SAFETY: the caller's promise. Of the planner's state, the function reads only what is set here, and it copies the
        // expression.
        unsafe {
            for expression in &self.computed {
                let mut global = pg_sys::PlannerGlobal {
                    type_: pg_sys::NodeTag::T_PlannerGlobal,
                    boundParams: call.parameters,
                    ..Default::default()
                };
                let mut root = pg_sys::PlannerInfo {
                    type_: pg_sys::NodeTag::T_PlannerInfo,
                    glob: &raw mut global,
                    parse: call.query,
                    ..Default::default()
                };
                pg_sys::eval_const_expressions(&raw mut root, *expression);
            }
            let head = pg_sys::palloc(size_of::<pg_sys::PlannedStmt>()).cast::<pg_sys::PlannedStmt>();
            head.write(pg_sys::PlannedStmt {
                queryId: (*call.query).queryId,
                ..self.plan.read()
            });
            head
        }
    }
}
