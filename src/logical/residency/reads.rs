//! The private rows that a session's statements have read. The executor's permission check reports each relation of each
//! query, also behind views and within functions.
//!
//! A *recording* covers one statement that creates or changes a relation. In a database with rules, the client's statement
//! is watched too, since its variables, cursors and temporary tables can carry rows into a later recording.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{self, Oid};
use rustc_hash::FxHashMap;

use super::drops::Dropped;
use super::sources::{self, Source};
use crate::pg::permissions::Access;
use crate::pg::portal::Cursor;
use crate::pg::{inval, relation, session};

/// The number of known relations from which those that are not temporary tables are forgotten.
const PRUNE_AT: usize = 1000;

/// What one statement has done so far.
#[derive(Default)]
pub(super) struct Reads {
    pub(super) sources: Vec<Source>,
    pub(super) created: Vec<Oid>,
    /// The temporary tables that it has written to. Each may hold anything that it has read.
    written: Vec<Oid>,
    /// Only for [`begin_drop`].
    dropped: Option<Vec<Dropped>>,
}

#[derive(Default)]
struct Session {
    /// The running recordings, the outermost first.
    recordings: Vec<Weak<RefCell<Reads>>>,
    /// What the client's statement has done outside of recordings.
    statement: Reads,
    /// The start time of the client's utility statement, while that runs.
    utility: Option<i64>,
    /// The sources of the temporary tables. One that is missing is older than the rules.
    temporary: FxHashMap<Oid, Vec<Source>>,
    cursors: Vec<(Cursor, Source)>,
}

/// The value of [`inval::generation`] at which there was neither a rule nor a recording.
static IDLE_AT: AtomicU64 = AtomicU64::new(u64::MAX);

thread_local! {
    // No catalog is read while it is borrowed.
    static SESSION: RefCell<Session> = RefCell::default();
}

fn add_new<T: PartialEq + Clone>(list: &mut Vec<T>, items: &[T]) {
    for item in items {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

impl Session {
    /// The recordings that have not ended.
    fn running(&mut self) -> Vec<Rc<RefCell<Reads>>> {
        self.recordings.retain(|reads| reads.strong_count() > 0);
        self.recordings.iter().filter_map(Weak::upgrade).collect()
    }

    /// Adds to each recording, or without one to the client's statement.
    fn add(&mut self, sources: &[Source], written: &[Oid]) {
        let running = self.running();
        let mut add_to = |reads: &mut Reads| {
            add_new(&mut reads.sources, sources);
            add_new(&mut reads.written, written);
            for table in &reads.written {
                if let Some(known) = self.temporary.get_mut(table) {
                    add_new(known, &reads.sources);
                }
            }
        };
        if running.is_empty() {
            add_to(&mut self.statement);
        }
        running.iter().for_each(|reads| add_to(&mut reads.borrow_mut()));
    }
}

/// Whether the hooks may have anything to report. Every query asks, so this reads no catalog.
#[inline]
pub(crate) fn is_active() -> bool {
    IDLE_AT.load(Relaxed) != inval::generation()
}

/// The exact form of [`is_active`].
fn is_watching() -> bool {
    let generation = inval::generation();
    let is_watching = is_recording() || sources::has_rules();
    if !is_watching {
        IDLE_AT.store(generation, Relaxed);
    }
    is_watching
}

pub(super) fn is_recording() -> bool {
    SESSION.with_borrow_mut(|session| !session.running().is_empty())
}

/// Begins to record a statement. That ends when the result is called, or is dropped with the statement's memory after an
/// error. A callback for the abort would keep the transaction from being prepared.
pub(super) fn begin() -> impl FnOnce() -> Reads {
    record(Reads::default())
}

/// Like [`begin`], for a query that may get what the statement around it has read, as a parameter or in its text.
pub(super) fn begin_within() -> impl FnOnce() -> Reads {
    let outer = SESSION.with_borrow_mut(|session| {
        let mut sources = session.statement.sources.clone();
        for reads in session.running() {
            add_new(&mut sources, &reads.borrow().sources);
        }
        sources
    });
    record(Reads {
        sources: outer.into_iter().filter_map(Source::read_nearby).collect(),
        ..Reads::default()
    })
}

/// Like [`begin`], for the private tables that a statement drops.
pub(super) fn begin_drop() -> impl FnOnce() -> Vec<Dropped> {
    let end = record(Reads {
        dropped: Some(Vec::new()),
        ..Reads::default()
    });
    move || end().dropped.unwrap_or_default()
}

fn record(reads: Reads) -> impl FnOnce() -> Reads {
    sources::forget();
    let reads = Rc::new(RefCell::new(reads));
    SESSION.with_borrow_mut(|session| {
        session.running();
        session.recordings.push(Rc::downgrade(&reads));
    });
    IDLE_AT.store(u64::MAX, Relaxed);
    move || reads.take()
}

/// The client's next utility statement begins. Call the result at its end.
pub(super) fn utility_begins() -> impl FnOnce() {
    SESSION.with_borrow_mut(|session| {
        (session.statement, session.utility) = (Reads::default(), Some(session::start_times().1));
    });
    || SESSION.with_borrow_mut(|session| session.utility = None)
}

/// A query begins that no function runs. It is the client's next statement, unless it is a part of a utility statement.
pub(super) fn query_begins() {
    SESSION.with_borrow_mut(|session| {
        if session.utility != Some(session::start_times().1) {
            session.statement = Reads::default();
        }
    });
}

/// A report of the object access hook.
pub(crate) fn note_created(relation: Oid) {
    if !is_active() || !is_watching() {
        return;
    }
    let mut temporary = SESSION.with_borrow_mut(|session| {
        for reads in session.running() {
            reads.borrow_mut().created.push(relation);
        }
        std::mem::take(&mut session.temporary)
    });
    if temporary.len() % PRUNE_AT == PRUNE_AT - 1 {
        temporary.retain(|known, _| relation::is_temporary(*known));
    }
    // The catalog does not show yet whether it is temporary. Without rules, its later changes are not watched.
    if sources::has_rules() {
        temporary.insert(relation, Vec::new());
    }
    SESSION.with_borrow_mut(|session| session.temporary = temporary);
}

/// A report of the object access hook.
pub(crate) fn note_dropped(relation: Oid) {
    for reads in SESSION.with_borrow_mut(Session::running) {
        if reads.borrow().dropped.is_some() {
            let table = Dropped::if_private(relation);
            reads.borrow_mut().dropped.get_or_insert_default().extend(table);
        }
    }
}

/// A statement has filled a temporary table from these sources.
pub(super) fn note_filled(table: Oid, sources: &[Source]) {
    if !sources.is_empty() {
        SESSION.with_borrow_mut(|session| add_new(session.temporary.entry(table).or_default(), sources));
    }
}

/// A report of the permission hook.
#[cold]
pub(crate) fn note(access: &Access) {
    if !is_watching() {
        return;
    }
    if !sources::is_temporary(access.relation) {
        return note_read(sources::of(access).as_slice());
    }
    let table = access.relation;
    if access.writes() {
        SESSION.with_borrow_mut(|session| session.add(&[], &[table]));
    }
    if !access.only_writes() {
        let known = SESSION.with_borrow(|session| session.temporary.get(&table).cloned());
        note_read(&known.unwrap_or_else(|| Vec::from_iter(sources::of_unwatched(table))));
    }
}

fn note_read(sources: &[Source]) {
    if sources.is_empty() {
        return;
    }
    let cursor = Cursor::running();
    SESSION.with_borrow_mut(|session| {
        session.add(sources, &[]);
        if let Some(cursor) = cursor {
            session.cursors.retain(|(known, _)| known.is_open());
            let pairs = sources.iter().map(|source| (cursor.clone(), source.clone()));
            add_new(&mut session.cursors, &Vec::from_iter(pairs));
        }
    });
}

/// Whether the object access hook must pass this function to [`function_called`]. Raises nothing.
#[inline]
pub(crate) fn watches(function: Oid) -> bool {
    (function.to_u32() >= pg_sys::FirstNormalObjectId || function == pg_sys::F_CURSOR_TO_XML.into())
        && is_active()
}

/// A query is about to call a function that may read tables by itself.
pub(crate) fn function_called(function: Oid) {
    if is_watching() {
        note_read(sources::of_function(function).as_slice());
        note_code();
    }
}

/// A user's code is about to run. No hook reports what it fetches from the cursors that are open.
pub(super) fn note_code() {
    let running = Cursor::running();
    SESSION.with_borrow_mut(|session| {
        session.cursors.retain(|(cursor, _)| cursor.is_open());
        let others = session
            .cursors
            .iter()
            .filter(|(cursor, _)| Some(cursor) != running.as_ref());
        let sources = others.filter_map(|(cursor, source)| source.clone().behind_cursor(&cursor.name()));
        let sources = Vec::from_iter(sources);
        session.add(&sources, &[]);
    });
}
