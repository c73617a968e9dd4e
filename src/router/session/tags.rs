//! Tags: a router's backend names its request in the WAL, just before the commit record. If the backend is lost, the next
//! primary finds the request's [outcome](super::outcome) by that.
//!
//! A backend that has announced its bookmark tags every commit that leaves anything behind. So "no tag" means "not committed".
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64};

use pg_ha_model::sql::lexer::tokens;
use pg_ha_router_api::outcome::{Bookmark, Completion, ServerRun, Tag};
use pgrx::pg_guard;
use pgrx::pg_sys::{self, NodeTag, Oid};

use super::{CHANGED, IS_ALTERED, LISTENS, LOCKS, SERVERS_METHODS, outcome, sequences};
use crate::pg::builtin;
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::utility::{Statement, members};
use crate::pg::wal::{self, records};
use crate::pg::{self, held_locks, injection, random, server, xact};
use crate::shmem;

/// A backend that only reads looks at the end of the WAL after so many requests, and reports it if it has moved so far.
/// The search for a tag begins at the last position that the router has.
const LOOK_EVERY: u32 = 16;
const REPORT_EVERY: u64 = 16 << 20;

/// A text that goes on for so many bytes after a COMMIT is taken to have more statements. To measure a script at each of
/// its commits would take quadratic time.
const LONGEST_TRAILER: usize = 4096;

/// What the open transaction has done, beside the flags of [`Tag`].
const NOTIFIES: u8 = 64;
const RAN_UTILITY: u8 = 128;

/// One structure, so that a request touches one cache line.
struct State {
    /// 0 until the bookmark is announced.
    nonce: AtomicU64,
    request: AtomicU32,
    results: AtomicU32,
    completions: AtomicU32,
    /// The latest completion that is known, and how many precede it in the request.
    rows: AtomicU64,
    verb: AtomicU8,
    completion_number: AtomicU32,
    flags: AtomicU8,
    /// The request began outside a transaction block.
    began_idle: AtomicBool,
    acts_elsewhere: AtomicBool,
    position: AtomicU64,
}

static STATE: State = State {
    nonce: AtomicU64::new(0),
    request: AtomicU32::new(0),
    results: AtomicU32::new(0),
    completions: AtomicU32::new(0),
    rows: AtomicU64::new(0),
    verb: AtomicU8::new(0),
    completion_number: AtomicU32::new(0),
    flags: AtomicU8::new(0),
    began_idle: AtomicBool::new(false),
    acts_elsewhere: AtomicBool::new(false),
    position: AtomicU64::new(0),
};
/// The text of a [named](Completion::NAMED) completion.
static NAME: ProcessRefCell<String> = ProcessRefCell::new(String::new());

/// Wraps `set_config()`, whose last argument tells whether it changes the session. Called once, as a router's backend starts.
pub(super) fn register() -> std::io::Result<()> {
    // SAFETY: the wrapper accepts the calls of its original.
    unsafe { builtin::wrap(&[(pg_sys::F_SET_CONFIG, set_config)]) }
}

/// Not guarded: an ERROR of the original jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn set_config(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: a call of set_config(text, text, boolean), whose arguments follow its header. The original gets it.
    unsafe {
        let is_local = &*(*call).args.as_ptr().add(2);
        if is_local.isnull || is_local.value.value() as u8 == 0 {
            note_session_change();
        }
        builtin::pass_on::<{ pg_sys::F_SET_CONFIG }>(call)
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
    if STATE.nonce.load(Relaxed) == 0 {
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
            set_counted_completion(verb, state.es_processed);
        }
    }
}

/// The client's utility statement has run. Its completion follows the commit if it is the last of a text.
#[pg_guard]
pub(crate) extern "C-unwind" fn after_utility(statement: &Statement, completion: &pg_sys::QueryCompletion) {
    if !is_due() {
        return;
    }
    // SAFETY: the statement is alive during the hook, and a command's name is a constant of the server.
    let (name, has_count) = unsafe {
        let command = match completion.commandTag {
            pg_sys::CommandTag::CMDTAG_UNKNOWN => pg_sys::CreateCommandTag(statement.tree()),
            command => command,
        };
        let name = CStr::from_ptr(pg_sys::GetCommandTagName(command));
        (
            name.to_string_lossy(),
            pg_sys::command_tag_display_rowcount(command),
        )
    };
    let text = match &*name {
        "INSERT" => format!("INSERT 0 {}\0", completion.nprocessed),
        _ if has_count => format!("{name} {}\0", completion.nprocessed),
        _ => format!("{name}\0"),
    };
    set_completion(Completion::parse(text.as_bytes()));
}

/// The client's COMMIT is about to run. Raises nothing.
#[inline]
pub(crate) fn before_commit_statement(statement: &Statement, is_chained: bool) {
    set_counted_completion(Completion::COMMIT, 0);
    let rest = statement.text_after(LONGEST_TRAILER);
    if is_chained || !matches!(rest, b"" | b";") && may_hold_statement(rest) {
        note(Tag::PARTIAL);
    }
}

fn may_hold_statement(rest: &[u8]) -> bool {
    rest.len() == LONGEST_TRAILER || tokens(rest, true).any(|token| !token.is(";"))
}

/// Notes the completion of the running statement.
fn set_counted_completion(verb: u8, rows: u64) {
    STATE.verb.store(verb, Relaxed);
    STATE.rows.store(rows, Relaxed);
    STATE
        .completion_number
        .store(STATE.completions.load(Relaxed), Relaxed);
}

fn set_completion(completion: Completion) {
    set_counted_completion(completion.verb, completion.rows);
    if completion.verb == Completion::NAMED {
        NAME.set(completion.name);
    }
}

/// The completion of the statement that commits, or of the last before a Sync that does.
fn completion(is_in_statement: bool) -> Completion {
    let wanted = STATE
        .completions
        .load(Relaxed)
        .checked_sub(u32::from(!is_in_statement));
    if wanted != Some(STATE.completion_number.load(Relaxed)) {
        return Completion::default();
    }
    let mut completion = Completion::of(STATE.verb.load(Relaxed), STATE.rows.load(Relaxed));
    if completion.verb == Completion::NAMED {
        completion.name = NAME.take();
    }
    completion
}

/// Counts a [result](pg_ha_router_api::outcome::is_result). Raises nothing.
#[inline]
pub(super) fn count_result() {
    let results = STATE.results.load(Relaxed);
    STATE.results.store(results.wrapping_add(1), Relaxed);
}

/// The backend is about to send this completion. Only the server's flush can raise.
///
/// If it is the only one before a Sync commits, it stays behind and goes into the tag: a client might take it for the
/// acknowledgement. The rows go ahead, since no other server has them.
#[inline]
pub(super) fn before_completion(message: u8, body: &[u8]) {
    let completions = STATE.completions.load(Relaxed);
    if completions == 0 && STATE.began_idle.load(Relaxed) && message != b'I' && is_due() {
        if STATE.results.load(Relaxed) > 0 {
            flush();
        }
        set_completion(Completion::parse(body));
    }
    STATE.completions.store(completions.saturating_add(1), Relaxed);
}

/// Whether the completion that is being sent is the first of its request.
pub(super) fn is_first_completion() -> bool {
    STATE.completions.load(Relaxed) == 1
}

fn flush() {
    if let Some(methods) = SERVERS_METHODS.get() {
        // SAFETY: the server's own function, between two messages. It reports a failure by its result.
        unsafe { (methods.flush)() };
    }
}

/// Sends, ahead of the commit, the part of the answer for which the tag has no room.
fn send_answer_so_far(is_in_statement: bool) {
    let must_send = match STATE.completions.load(Relaxed) {
        0 => STATE.results.load(Relaxed) > 0,
        1 => is_in_statement,
        _ => true,
    };
    if must_send {
        // SAFETY: a call of the server, as after a notice.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(flush) };
    }
}

/// Whether the open transaction needs a tag. Raises nothing.
///
/// One that has written only temporary or unlogged tables gets none, because that would make its commit wait for standbys.
/// An exiting backend drops its temporary tables in a transaction that is not the client's.
#[inline]
pub(crate) fn is_due() -> bool {
    STATE.nonce.load(Relaxed) != 0
        && (xact::wrote() && xact::wrote_wal() || STATE.flags.load(Relaxed) & NOTIFIES != 0)
        // SAFETY: a plain global of this process.
        && !unsafe { pg_sys::proc_exit_inprogress }
}

/// Writes the tag. It is the last step before the commit record.
pub(crate) fn write(awaits_groups: bool) {
    injection::point!("commit_untagged");
    // SAFETY: a plain global of this process.
    let is_in_statement = unsafe { !pg_sys::debug_query_string.is_null() };
    // SAFETY: as above. A portal is active at a commit only if its statement commits by itself.
    let is_within_statement = unsafe { !pg_sys::ActivePortal.is_null() };
    send_answer_so_far(is_in_statement);
    let noted = STATE.flags.load(Relaxed);
    STATE.flags.store(noted & !NOTIFIES, Relaxed);
    let is_changed = has_used_temporary_schema()
        || CHANGED.load(Relaxed) & (LISTENS | LOCKS) != 0
        || IS_ALTERED.load(Relaxed);
    let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
    let tag = Tag {
        nonce: STATE.nonce.load(Relaxed),
        request: STATE.request.load(Relaxed),
        completion: completion(is_in_statement),
        statements: STATE.completions.load(Relaxed),
        results: STATE.results.load(Relaxed),
        flags: noted & !(NOTIFIES | RAN_UTILITY)
            | flag(Tag::PARTIAL, is_within_statement)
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
    let is_locked = |mode| !held_locks::relations(mode, is_unlogged).is_empty();
    is_locked(pg_sys::RowExclusiveLock) || is_locked(pg_sys::AccessExclusiveLock)
}

pub(super) fn is_unlogged(relation: Oid) -> bool {
    xact::require();
    // SAFETY: in a transaction. The second lookup raises for a missing relation, but finds what the first has cached.
    unsafe {
        pg_sys::get_rel_relkind(relation) != 0
            && pg_sys::get_rel_persistence(relation) as u8 == pg_sys::RELPERSISTENCE_UNLOGGED
    }
}

/// A transaction has committed. Raises nothing.
#[inline]
pub(super) fn after_commit() {
    STATE
        .flags
        .store(STATE.flags.load(Relaxed) & !Tag::PARTIAL, Relaxed);
}

/// This server's run, if it is a primary.
#[cold]
pub(super) fn server_run() -> Option<ServerRun> {
    let area = shmem::area().filter(|_| !server::in_recovery())?;
    Some(ServerRun {
        timeline: wal::end().timeline.0,
        instance: area.router.backends.instance(),
    })
}

/// The client's transaction has ended. Called before the backend runs one of its own.
pub(super) fn end_transaction() {
    STATE.flags.store(0, Relaxed);
}

/// Ends a request, just before its ReadyForQuery. Returns the bookmark for the report, if the router needs it.
pub(super) fn end_request(is_idle: bool) -> Option<Bookmark> {
    let request = STATE.request.load(Relaxed).wrapping_add(1);
    STATE.request.store(request, Relaxed);
    STATE.results.store(0, Relaxed);
    STATE.verb.store(0, Relaxed);
    STATE.completions.store(0, Relaxed);
    STATE.began_idle.store(is_idle, Relaxed);
    let is_wanted = match STATE.nonce.load(Relaxed) {
        0 => is_idle && shmem::area()?.fence.commits_wait.load(Acquire) != 0 && !acts_elsewhere(),
        _ => request.is_multiple_of(LOOK_EVERY) && has_wal_moved(),
    };
    if is_wanted { bookmark(request) } else { None }
}

#[cold]
fn has_wal_moved() -> bool {
    pg::flushed_wal() >= STATE.position.load(Relaxed).max(xact::last_commit_end()) + REPORT_EVERY
}

#[cold]
fn bookmark(request: u32) -> Option<Bookmark> {
    let area = shmem::area().filter(|_| !server::in_recovery())?;
    let (lineage, end) = (outcome::lineage(area)?, wal::end());
    if STATE.nonce.load(Relaxed) == 0 {
        STATE.nonce.store(random::number(), Relaxed);
        // SAFETY: a variable of this process.
        if let Some(entry) = outcome::nonce_entry(area, unsafe { pg_sys::MyProc }) {
            entry.store(STATE.nonce.load(Relaxed), Release);
        }
    }
    STATE.position.store(end.lsn.0, Relaxed);
    Some(Bookmark {
        nonce: STATE.nonce.load(Relaxed),
        instance: area.router.backends.instance(),
        lineage,
        timeline: end.timeline.0,
        position: end.lsn.0,
        request,
    })
}
