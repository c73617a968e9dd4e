//! Tags: a router's backend names its request in the WAL, just before the commit record. If the backend is lost, the next
//! primary finds the request's [outcome](super::outcome) by that.
//!
//! A backend that has announced its trail tags every commit that leaves anything behind. So "no tag" means "not committed".
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64};

use pg_ha_router_api::outcome::{Completion, Tag, Trail};
use pgrx::pg_sys::{self, NodeTag, Oid};

use super::{CHANGED, IS_ALTERED, LISTENS, LOCKS, SERVERS_METHODS, outcome, sequences};
use crate::pg::builtin::{self, Function};
use crate::pg::utility::members;
use crate::pg::wal::{self, records};
use crate::pg::{self, held_locks, injection, random, server, xact};
use crate::shmem;

/// A backend that only reads looks at the end of the WAL after so many requests, and reports it if it has moved so far.
/// The search for a tag begins at the last position that the router has.
const LOOK_EVERY: u32 = 16;
const REPORT_EVERY: u64 = 16 << 20;

/// What the open transaction has done, beside the flags of [`Tag`].
const NOTIFIES: u8 = 64;
const RAN_UTILITY: u8 = 128;

/// One structure, so that a request touches one cache line.
struct State {
    /// 0 until the trail is announced.
    token: AtomicU64,
    request: AtomicU32,
    results: AtomicU32,
    rows: AtomicU64,
    verb: AtomicU8,
    flags: AtomicU8,
    /// The request has sent a CommandComplete.
    has_completed: AtomicBool,
    /// The request began outside a transaction block.
    is_single: AtomicBool,
    acts_elsewhere: AtomicBool,
    position: AtomicU64,
}

static STATE: State = State {
    token: AtomicU64::new(0),
    request: AtomicU32::new(0),
    results: AtomicU32::new(0),
    rows: AtomicU64::new(0),
    verb: AtomicU8::new(0),
    flags: AtomicU8::new(0),
    has_completed: AtomicBool::new(false),
    is_single: AtomicBool::new(false),
    acts_elsewhere: AtomicBool::new(false),
    position: AtomicU64::new(0),
};
static SET_CONFIG: OnceLock<Option<Function>> = OnceLock::new();

/// Wraps `set_config()`, whose last argument tells whether it changes the session. Called once, as a router's backend starts.
pub(super) fn register() -> std::io::Result<()> {
    SET_CONFIG.get_or_init(|| builtin::find(pg_sys::F_SET_CONFIG));
    // SAFETY: a backend has one thread, and the wrapper accepts the calls of its original.
    unsafe { builtin::replace(pg_sys::F_SET_CONFIG, set_config) }
}

/// Not guarded: an ERROR of the original jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn set_config(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: a call of set_config(text, text, boolean), whose arguments follow its header. The original gets it.
    unsafe {
        let is_local = &*(*call).args.as_ptr().add(2);
        if is_local.isnull || is_local.value.value() as u8 == 0 {
            note_session_change();
        }
        let original = SET_CONFIG.get().copied().flatten();
        original.map_or(pg_sys::Datum::null(), |original| original(call))
    }
}

/// A load and a store, which one thread can use in place of a locked instruction.
fn note(flag: u8) {
    STATE.flags.store(STATE.flags.load(Relaxed) | flag, Relaxed);
}

/// The open transaction may change something that outlasts it in the session.
pub(super) fn note_session_change() {
    note(Tag::CHANGED_SESSION);
}

#[inline]
pub(super) fn has_changed_session() -> bool {
    STATE.flags.load(Relaxed) & Tag::CHANGED_SESSION != 0
}

/// Whether the open transaction may have made a temporary object.
#[inline]
pub(super) fn has_used_temporary_schema() -> bool {
    // SAFETY: a plain global of this process.
    let flags = unsafe { pg_sys::MyXactFlags };
    flags & pg_sys::XACT_FLAGS_ACCESSEDTEMPNAMESPACE as i32 != 0
}

pub(super) fn note_notification() {
    note(NOTIFIES);
}

/// Whether a transaction of this backend may commit on another server, where it leaves no tag.
pub(super) fn acts_elsewhere() -> bool {
    STATE.acts_elsewhere.load(Relaxed)
}

/// Called once, in a transaction, before the first report.
pub(super) fn start() {
    STATE.acts_elsewhere.store(outcome::may_act_elsewhere(), Relaxed);
}

/// A utility statement is about to run.
///
/// # Safety
/// `node` is its parse tree.
pub(super) unsafe fn before_utility(node: *const pg_sys::Node) {
    // SAFETY: a node's tag gives its type, and a name is null or zero-terminated.
    unsafe {
        match (*node).type_ {
            NodeTag::T_VariableSetStmt => {
                let set = &*node.cast::<pg_sys::VariableSetStmt>();
                let is_of_transaction = set.kind == pg_sys::VariableSetKind::VAR_SET_MULTI
                    && CStr::from_ptr(set.name).to_bytes().starts_with(b"TRANSACTION");
                if !(set.is_local || is_of_transaction) {
                    note_session_change();
                }
            }
            NodeTag::T_DeclareCursorStmt => {
                if (*node.cast::<pg_sys::DeclareCursorStmt>()).options & pg_sys::CURSOR_OPT_HOLD as i32 != 0 {
                    note_session_change();
                }
            }
            NodeTag::T_PrepareStmt | NodeTag::T_DiscardStmt => note_session_change(),
            NodeTag::T_NotifyStmt => note_notification(),
            NodeTag::T_TransactionStmt
            | NodeTag::T_VariableShowStmt
            | NodeTag::T_FetchStmt
            | NodeTag::T_DeallocateStmt => {}
            // The next primary cannot see what a lost transaction has created.
            NodeTag::T_CreateExtensionStmt
            | NodeTag::T_CreateForeignServerStmt
            | NodeTag::T_CreatePLangStmt
            | NodeTag::T_LoadStmt => STATE.acts_elsewhere.store(true, Relaxed),
            _ => note(RAN_UTILITY),
        }
    }
}

/// Called for each query before the executor ends it. Raises nothing.
///
/// # Safety
/// The query is started.
pub(super) unsafe fn after_query(query: &pg_sys::QueryDesc) {
    if STATE.token.load(Relaxed) == 0 {
        return;
    }
    // SAFETY: a started query has its plan and its executor state, whose lists hold result relations that are open.
    unsafe {
        let state = &*query.estate;
        for list in [
            state.es_opened_result_relations,
            state.es_tuple_routing_result_relations,
        ] {
            for target in members(list) {
                let table = (*target.cast::<pg_sys::ResultRelInfo>()).ri_RelationDesc;
                if (*(*table).rd_rel).relpersistence as u8 == pg_sys::RELPERSISTENCE_UNLOGGED {
                    note(Tag::UNLOGGED);
                }
            }
        }
        // A simple query commits before it sends its completion. A function's queries have other texts.
        if std::ptr::eq(query.sourceText, pg_sys::debug_query_string) && (*query.plannedstmt).canSetTag {
            let verb = match query.operation {
                pg_sys::CmdType::CMD_INSERT => b'I',
                pg_sys::CmdType::CMD_UPDATE => b'U',
                pg_sys::CmdType::CMD_DELETE => b'D',
                pg_sys::CmdType::CMD_MERGE => b'M',
                _ => b'S',
            };
            let rows = state.es_processed;
            set_completion(Completion { verb, rows });
        }
    }
}

fn set_completion(completion: Completion) {
    STATE.verb.store(completion.verb, Relaxed);
    STATE.rows.store(completion.rows, Relaxed);
}

/// Counts a row or a description. Raises nothing.
#[inline]
pub(super) fn count_result() {
    let results = STATE.results.load(Relaxed);
    STATE.results.store(results.wrapping_add(1), Relaxed);
}

/// The backend is about to send this CommandComplete, or with an empty body PortalSuspended. Only the server's flush can
/// raise.
#[inline]
pub(super) fn before_completion(body: &[u8]) {
    if STATE.is_single.load(Relaxed) && is_due() {
        send_results();
        set_completion(Completion::parse(body));
    }
    STATE.has_completed.store(true, Relaxed);
}

/// Sends a single statement's rows before its commit, since no other server can. Its completion stays behind: a client
/// might take that for the acknowledgement.
fn send_results() {
    if STATE.results.load(Relaxed) > 0
        && !STATE.has_completed.load(Relaxed)
        && let Some(methods) = SERVERS_METHODS.get()
    {
        // SAFETY: the server's own function, between two messages. It reports a failure by its result.
        unsafe { (methods.flush)() };
    }
}

/// Whether the open transaction needs a tag. Raises nothing.
///
/// One that has written only temporary or unlogged tables gets none, because that would make its commit wait for standbys.
/// An exiting backend drops its temporary tables in a transaction that is not the client's.
#[inline]
pub(crate) fn is_due() -> bool {
    STATE.token.load(Relaxed) != 0
        && (xact::wrote() && xact::wrote_wal() || STATE.flags.load(Relaxed) & NOTIFIES != 0)
        // SAFETY: a plain global of this process.
        && !unsafe { pg_sys::proc_exit_inprogress }
}

/// Writes the tag. It is the last step before the commit record.
pub(crate) fn write(awaits_groups: bool) {
    injection::point!("commit_untagged");
    if STATE.is_single.load(Relaxed) {
        // SAFETY: a call of the server, as after a notice.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(send_results) };
    }
    let noted = STATE.flags.load(Relaxed);
    STATE.flags.store(noted & !NOTIFIES, Relaxed);
    let is_changed = has_used_temporary_schema()
        || CHANGED.load(Relaxed) & (LISTENS | LOCKS) != 0
        || IS_ALTERED.load(Relaxed);
    let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
    let tag = Tag {
        token: STATE.token.load(Relaxed),
        request: STATE.request.load(Relaxed),
        completion: Completion {
            verb: STATE.verb.load(Relaxed),
            rows: STATE.rows.load(Relaxed),
        },
        results: STATE.results.load(Relaxed),
        flags: noted & !(NOTIFIES | RAN_UTILITY)
            | flag(Tag::AWAITS_GROUPS, awaits_groups)
            | flag(Tag::UNLOGGED, noted & RAN_UTILITY != 0 && has_locked_unlogged())
            | flag(Tag::CHANGED_SESSION, is_changed)
            | flag(Tag::DREW_VALUES, sequences::has_unreported()),
    };
    if !xact::wrote() {
        xact::id();
    }
    records::write_noop(&tag.encode());
    injection::point!("commit_tagged");
}

/// `COPY`, `TRUNCATE` and DDL write without the executor.
#[cold]
fn has_locked_unlogged() -> bool {
    // SAFETY: in a transaction. The second lookup raises for a missing relation, but finds what the first has cached.
    let is_unlogged = |relation: Oid| unsafe {
        pg_sys::get_rel_relkind(relation) != 0
            && pg_sys::get_rel_persistence(relation) as u8 == pg_sys::RELPERSISTENCE_UNLOGGED
    };
    let is_locked = |mode| !held_locks::relations(mode, is_unlogged).is_empty();
    is_locked(pg_sys::RowExclusiveLock) || is_locked(pg_sys::AccessExclusiveLock)
}

/// The client's transaction has ended. Called before the backend runs one of its own.
pub(super) fn end_transaction() {
    STATE.flags.store(0, Relaxed);
}

/// Ends a request, just before its ReadyForQuery. Returns the trail for the report, if the router needs it.
pub(super) fn end_request(is_idle: bool) -> Option<Trail> {
    let request = STATE.request.load(Relaxed).wrapping_add(1);
    STATE.request.store(request, Relaxed);
    STATE.results.store(0, Relaxed);
    STATE.verb.store(0, Relaxed);
    STATE.has_completed.store(false, Relaxed);
    STATE.is_single.store(is_idle, Relaxed);
    let is_wanted = match STATE.token.load(Relaxed) {
        0 => is_idle && shmem::area()?.fence.commits_wait.load(Acquire) != 0 && !acts_elsewhere(),
        _ => request.is_multiple_of(LOOK_EVERY) && has_wal_moved(),
    };
    if is_wanted { trail(request) } else { None }
}

#[cold]
fn has_wal_moved() -> bool {
    pg::flushed_wal() >= STATE.position.load(Relaxed).max(xact::last_commit_end()) + REPORT_EVERY
}

#[cold]
fn trail(request: u32) -> Option<Trail> {
    let area = shmem::area().filter(|_| !server::in_recovery())?;
    let (lineage, end) = (outcome::lineage(area)?, wal::end());
    if STATE.token.load(Relaxed) == 0 {
        STATE.token.store(random::number(), Relaxed);
        // SAFETY: a variable of this process.
        if let Some(entry) = outcome::token_entry(area, unsafe { pg_sys::MyProc }) {
            entry.store(STATE.token.load(Relaxed), Release);
        }
    }
    STATE.position.store(end.lsn.0, Relaxed);
    Some(Trail {
        token: STATE.token.load(Relaxed),
        instance: area.router.backends.instance(),
        lineage,
        timeline: end.timeline.0,
        position: end.lsn.0,
        request,
    })
}
