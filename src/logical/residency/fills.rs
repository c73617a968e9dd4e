//! Fills: a relation that the executor fills from private rows is local, whichever statement has asked for it.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{self, Oid};

use super::reads;
use super::sources::{self, Source};
use crate::logical::catalog::derived;
use crate::logical::catalog::residency::{self, Share};
use crate::logical::ddl::{context, private, privileged};
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{portal, relation, session};

thread_local! {
    /// The running queries that fill a new relation, each with what follows it.
    static RUNNING: RefCell<Vec<(*mut pg_sys::QueryDesc, AfterStep)>> = const { RefCell::new(Vec::new()) };
}

/// Whether [`RUNNING`] has an element.
static IS_RUNNING: AtomicBool = AtomicBool::new(false);

/// Takes a query out of [`RUNNING`] when its step has run, or is dropped after an error.
struct Registration(*mut pg_sys::QueryDesc);

impl Drop for Registration {
    fn drop(&mut self) {
        RUNNING.with_borrow_mut(|running| {
            running.retain(|(query, _)| *query != self.0);
            IS_RUNNING.store(!running.is_empty(), Relaxed);
        });
    }
}

/// The feature of the utility hook: tells the watch of [`reads`] where the client's statements begin.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    // The end of a failed transaction cannot read the catalog.
    if !reads::is_active() || statement.node::<pg_sys::TransactionStmt>().is_some() || !sources::has_rules() {
        return None;
    }
    let end = statement.is_top_level().then(reads::utility_begins);
    if statement.tag() == "DO" {
        reads::note_code();
    }
    end.map(AfterStep::new)
}

fn fills_new_relation(query: &pg_sys::QueryDesc) -> bool {
    // SAFETY: the receiver of a query that is about to start is null or alive.
    unsafe { query.dest.as_ref() }.is_some_and(|receiver| receiver.mydest == pg_sys::CommandDest::DestIntoRel)
}

/// Whether [`before_query`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn must_check(query: &pg_sys::QueryDesc) -> bool {
    reads::is_active() || fills_new_relation(query)
}

/// # Safety
/// The executor is about to start this query.
pub(crate) unsafe fn before_query(query: &mut pg_sys::QueryDesc) {
    if !portal::is_within_function() {
        reads::query_begins();
    }
    if fills_new_relation(query) && super::follow::applies() && !context::is_repack() {
        let address = std::ptr::from_mut(query);
        let (end, registration) = (reads::begin_within(), Registration(address));
        let step = AfterStep::new(move || {
            drop(registration);
            let reads = end();
            if let Some(table) = reads.created.first() {
                session::next_command();
                or_raise(privileged(|| derive(*table, reads.sources)));
            }
        });
        RUNNING.with_borrow_mut(|running| running.push((address, step)));
        IS_RUNNING.store(true, Relaxed);
    }
    // SAFETY: a query has a plan, which a plan cache may own. The copy lives in the memory of the query's caller.
    unsafe {
        let plan = &*query.plannedstmt;
        // What a user's function reads in a parallel worker would not be reported to this process.
        if plan.parallelModeNeeded
            && !plan.invalItems.is_null()
            && reads::is_recording()
            && sources::has_rules()
        {
            let serial = pg_sys::palloc(size_of::<pg_sys::PlannedStmt>()).cast::<pg_sys::PlannedStmt>();
            serial.write(pg_sys::PlannedStmt {
                parallelModeNeeded: false,
                ..*plan
            });
            query.plannedstmt = serial;
        }
    }
}

/// Whether [`after_query`] may have anything to do. Raises nothing.
#[inline]
pub(crate) fn is_running() -> bool {
    IS_RUNNING.load(Relaxed)
}

/// The executor has ended this query.
pub(crate) fn after_query(ended: *mut pg_sys::QueryDesc) {
    let found = RUNNING.with_borrow(|running| running.iter().rfind(|(query, _)| *query == ended).copied());
    if let Some((_, step)) = found {
        // SAFETY: a step leaves the list before its memory is freed.
        unsafe { step.run() };
    }
}

/// Makes a relation local whose query has read private rows, or may have. Its owner may have declared a materialized view
/// shared. Needs a superuser.
pub(super) fn derive(table: Oid, read: Vec<Source>) -> SqlResult<()> {
    private::set_source(None);
    if residency::own_rule(table).is_some() {
        return Ok(());
    }
    let mut sources = Vec::new();
    for source in read {
        // A concurrent refresh compares the view with its new rows.
        if !matches!(source, Source::Private(own, _) | Source::View(own) if own == table) {
            sources.extend(source.resolve()?);
        }
    }
    if relation::is_temporary(table) {
        reads::note_filled(table, &sources);
        return Ok(());
    }
    let is_view = relation::kind(table) == 'm';
    let known = sources
        .iter()
        .filter(|source| is_view || !matches!(source, Source::Staging(_)))
        .find_map(Source::relation);
    if known.is_some() {
        private::set_source(known);
        return private::keep(table, &Share::LOCAL);
    }
    let mut doubt = sources.iter().find_map(|source| match source {
        Source::Unknown(reason) => Some(reason.to_string()),
        _ => None,
    });
    if is_view && doubt.is_none() {
        doubt = derived::hidden_source(table)?.map(|source| format!("Its query can read {source}."));
    }
    if let Some(reason) = doubt {
        private::set_source(Some(table));
        return private::keep_because(
            table,
            &Share::LOCAL,
            &format!("It may hold private rows. {reason}"),
        );
    }
    if let Some(Source::Staging(staged)) = sources.first() {
        warn_of_staging(table, *staged);
    }
    Ok(())
}

fn warn_of_staging(table: Oid, source: Oid) {
    if crate::guc::replicate_ddl()
        && relation::is_ordinary_table(table)
        && residency::by_rule(table).is_whole()
    {
        report!(
            ERRCODE_WARNING,
            "table \"{}\" is shared with other groups",
            relation::label(table)
        )
        .detail(format!(
            "Its source \"{}\" is in no replication set, but has no residency rule.",
            relation::label(source)
        ))
        .hint("If the source is private, make it local with ha.table_set_residency().")
        .warn();
    }
}
