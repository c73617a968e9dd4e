//! `currval` and `lastval` of a pooled backend: they answer with the values of its present client.
//!
//! The server's own values can only be discarded, and the numbers that it has cached would go with them. So the four
//! functions have wrappers. An identity column calls none of them; its value is read when the statement has ended.
//! The wrappers are not guarded: an ERROR of the original jumps over their frames, which have nothing to drop.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};

use pg_ha_router_api::sequences::{DISCARDED, LAST_USED, SequenceValues};
use pgrx::pg_guard;
use pgrx::pg_sys::{self, Datum, FunctionCallInfo, NodeTag, Oid};
use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::pg::builtin::{self, Function, original, pass_on};
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::utility::{self, members};
use crate::pg::{encoding, subxact};

/// The changes that one report carries; the earliest are dropped.
const MAX_CHANGES: usize = 1000;

const NEXTVAL: u32 = pg_sys::F_NEXTVAL;
const SETVAL: u32 = pg_sys::F_SETVAL_REGCLASS_INT8;
const SETVAL_WITH_FLAG: u32 = pg_sys::F_SETVAL_REGCLASS_INT8_BOOL;
const CURRVAL: u32 = pg_sys::F_CURRVAL;
const LASTVAL: u32 = pg_sys::F_LASTVAL;

const WRAPPERS: [(u32, Function); 5] = [
    (NEXTVAL, nextval),
    (SETVAL, setval::<SETVAL>),
    (SETVAL_WITH_FLAG, setval::<SETVAL_WITH_FLAG>),
    (CURRVAL, currval),
    (LASTVAL, lastval),
];

#[derive(Default)]
struct State {
    /// The client's values as the router has them, and what has changed since.
    reported: SequenceValues,
    changes: Vec<(u32, i64)>,
    is_discarded: bool,
    /// The server's own `currval` of each sequence, whichever client it comes from.
    native: FxHashMap<u32, i64>,
    /// The sequences that an identity column may have advanced.
    unread: Vec<Oid>,
}

impl State {
    fn get(&self, key: u32) -> Option<i64> {
        let changed = self.changes.iter().find(|(known, _)| *known == key);
        changed
            .map(|(_, value)| *value)
            .or_else(|| self.reported.get(key))
    }

    fn set(&mut self, key: u32, value: i64) {
        match self.changes.iter_mut().find(|(known, _)| *known == key) {
            Some((_, known)) => *known = value,
            None => self.changes.push((key, value)),
        }
        if self.changes.len() > MAX_CHANGES {
            self.changes.remove(0);
        }
    }

    fn record(&mut self, sequence: u32, value: i64, is_last: bool) {
        self.native.insert(sequence, value);
        self.set(sequence, value);
        if is_last {
            self.set(LAST_USED, sequence.into());
        }
    }

    fn last_used(&self) -> Option<Oid> {
        self.get(LAST_USED).map(|sequence| Oid::from(sequence as u32))
    }
}

static STATE: ProcessRefCell<State> = ProcessRefCell::new(State {
    reported: SequenceValues::new(),
    changes: Vec::new(),
    is_discarded: false,
    native: FxHashMap::with_hasher(FxBuildHasher),
    unread: Vec::new(),
});

/// Installs the wrappers. Called once, as a router's backend starts.
pub(super) fn register() -> std::io::Result<()> {
    // SAFETY: each wrapper accepts the calls of its original.
    unsafe { builtin::wrap(&WRAPPERS) }
}

/// Whether this function has a wrapper.
pub(super) fn is_wrapped(function: u32) -> bool {
    WRAPPERS.iter().any(|(oid, _)| *oid == function)
}

/// Takes on another client's encoded values.
pub(super) fn adopt(values: &str) {
    STATE.with_borrow_mut(|state| {
        state.reported.replace(values);
        state.changes.clear();
    });
}

/// The server has discarded its values.
pub(super) fn discard() {
    STATE.set(State {
        is_discarded: true,
        ..State::default()
    });
}

/// Writes what has changed since the last call.
pub(super) fn take_changes(encoded: &mut String) {
    encoded.clear();
    STATE.with_borrow_mut(|state| {
        if !state.is_discarded && state.changes.is_empty() {
            return;
        }
        if std::mem::take(&mut state.is_discarded) {
            encoded.push(DISCARDED);
        }
        for (key, value) in state.changes.drain(..) {
            SequenceValues::put_change(encoded, key, value);
        }
        state.reported.apply(encoded);
    });
}

/// # Safety
/// The call has that many arguments.
unsafe fn argument(call: FunctionCallInfo, index: usize) -> usize {
    // SAFETY: the arguments follow the call's header, and all these functions are strict.
    unsafe { (*(*call).args.as_ptr().add(index)).value.value() }
}

unsafe extern "C-unwind" fn nextval(call: FunctionCallInfo) -> Datum {
    // SAFETY: a call of nextval(regclass).
    let (sequence, value) = unsafe { (argument(call, 0), pass_on::<NEXTVAL>(call)) };
    STATE.with_borrow_mut(|state| state.record(sequence as u32, value.value() as i64, true));
    value
}

unsafe extern "C-unwind" fn setval<const OID: u32>(call: FunctionCallInfo) -> Datum {
    // SAFETY: a call of setval(regclass, bigint), or of its form with the third argument `is_called`.
    let (sequence, is_called, value) = unsafe {
        (
            argument(call, 0),
            OID == SETVAL || argument(call, 2) as u8 != 0,
            pass_on::<OID>(call),
        )
    };
    if is_called {
        STATE.with_borrow_mut(|state| state.record(sequence as u32, value.value() as i64, false));
    }
    value
}

unsafe extern "C-unwind" fn currval(call: FunctionCallInfo) -> Datum {
    let mut value = None;
    // SAFETY: a call of currval(regclass).
    unsafe {
        own_currval(Oid::from(argument(call, 0) as u32), &mut value);
        value.map_or_else(|| pass_on::<CURRVAL>(call), Datum::from)
    }
}

unsafe extern "C-unwind" fn lastval(call: FunctionCallInfo) -> Datum {
    let mut value = None;
    own_lastval(&mut value);
    // SAFETY: a call of lastval().
    value.map_or_else(|| unsafe { pass_on::<LASTVAL>(call) }, Datum::from)
}

fn exists(sequence: Oid) -> bool {
    // SAFETY: a cache lookup in a statement's transaction, which gives 0 for a relation that is gone.
    unsafe { pg_sys::get_rel_relkind(sequence) as u8 == pg_sys::RELKIND_SEQUENCE }
}

fn may_read(sequence: Oid) -> bool {
    let mode = (pg_sys::ACL_SELECT | pg_sys::ACL_USAGE) as pg_sys::AclMode;
    // SAFETY: a cache lookup in a statement's transaction.
    unsafe {
        pg_sys::pg_class_aclcheck(sequence, pg_sys::GetUserId(), mode) == pg_sys::AclResult::ACLCHECK_OK
    }
}

fn name(sequence: Oid) -> String {
    // SAFETY: a cache lookup in a statement's transaction, which gives null or a zero-terminated copy.
    let name = unsafe {
        pg_sys::get_rel_name(sequence)
            .as_ref()
            .map(|name| CStr::from_ptr(name))
    };
    encoding::decode(name.unwrap_or_default().to_bytes())
}

fn raise_undefined(subject: &str) -> ! {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "{subject} is not yet defined in this session"
    )
    .raise()
}

/// Leaves the answer to the server where that is an error of its own, or no client has a value.
#[pg_guard]
extern "C-unwind" fn own_currval(sequence: Oid, value: &mut Option<i64>) {
    read_identities();
    if exists(sequence) && may_read(sequence) {
        *value = STATE.with_borrow(|state| state.get(sequence.to_u32()));
        if value.is_none() && STATE.with_borrow(|state| state.native.contains_key(&sequence.to_u32())) {
            raise_undefined(&format!("currval of sequence \"{}\"", name(sequence)));
        }
    }
}

/// Leaves the answer to the server where no client has a value.
#[pg_guard]
extern "C-unwind" fn own_lastval(value: &mut Option<i64>) {
    read_identities();
    let last = STATE.with_borrow(State::last_used);
    if last.is_none() && STATE.with_borrow(|state| state.native.is_empty()) {
        return;
    }
    let last = last.filter(|last| exists(*last));
    if let Some(last) = last.filter(|last| !may_read(*last)) {
        let message = format!("permission denied for sequence {}", name(last));
        report!(ERRCODE_INSUFFICIENT_PRIVILEGE, message).raise();
    }
    *value = last.and_then(|last| STATE.with_borrow(|state| state.get(last.to_u32())));
    if value.is_none() {
        raise_undefined("lastval");
    }
}

/// The server's own `currval` or `lastval`. An identity column needs no privilege on its sequence, so neither does this.
fn read_native(function: u32, sequence: Oid, is_defined: bool) -> Option<i64> {
    // SAFETY: both functions take at most this argument.
    let call = || unsafe {
        pg_sys::DirectFunctionCall1Coll(original(function), pg_sys::InvalidOid, sequence.into())
    };
    let read = || Ok::<_, ()>(crate::pg::scope::as_superuser(call).value() as i64);
    let result = if is_defined {
        read()
    } else {
        subxact::run(read).ok()?
    };
    result.ok()
}

/// Records the value of an identity column's sequence, if that has advanced. Without `has_advanced`, its value tells.
fn read_identity(sequence: Oid, has_advanced: bool) {
    // SAFETY: in a transaction; locking an OID that is gone is harmless.
    let lock = || unsafe { pg_sys::ConditionalLockRelationOid(sequence, pg_sys::RowExclusiveLock as c_int) };
    if !(has_advanced || lock() && exists(sequence)) {
        return;
    }
    let known = STATE.with_borrow(|state| state.native.get(&sequence.to_u32()).copied());
    let value = read_native(CURRVAL, sequence, has_advanced || known.is_some());
    let Some(value) = value.filter(|value| has_advanced || Some(*value) != known) else {
        return;
    };
    // A trigger or a later column may have advanced another sequence.
    let other = STATE.with_borrow(|state| {
        let changed = state.changes.iter().find(|(key, _)| *key == LAST_USED);
        changed.map(|(_, last)| Oid::from(*last as u32))
    });
    let may_be_earlier = !has_advanced || other.is_some_and(|other| other != sequence && exists(other));
    let is_last = !may_be_earlier || read_native(LASTVAL, sequence, has_advanced) == Some(value);
    STATE.with_borrow_mut(|state| state.record(sequence.to_u32(), value, is_last));
}

/// Records what identity columns have drawn in statements that still run, or have failed.
fn read_identities() {
    for sequence in STATE.with_borrow(|state| state.unread.clone()) {
        read_identity(sequence, false);
    }
}

/// Whether the next report may have changes.
pub(super) fn has_unreported() -> bool {
    STATE.with_borrow(|state| state.is_discarded || !state.changes.is_empty() || !state.unread.is_empty())
}

/// Whether [`read_remaining`] has work.
pub(super) fn has_unread() -> bool {
    STATE.with_borrow(|state| !state.unread.is_empty())
}

/// Called in a transaction of its own, after the client's has ended.
pub(super) fn read_remaining() {
    for sequence in STATE.with_borrow_mut(|state| std::mem::take(&mut state.unread)) {
        read_identity(sequence, false);
    }
}

fn watch(sequence: Oid) {
    STATE.with_borrow_mut(|state| {
        if !state.unread.contains(&sequence) {
            state.unread.push(sequence);
        }
    });
}

/// Calls `found` for each identity column's default in a list of expressions or target entries.
///
/// # Safety
/// `list` is null or such a list.
unsafe fn find_in_list(list: *mut pg_sys::List, found: &mut dyn FnMut(Oid)) {
    // SAFETY: a node's tag gives its type.
    unsafe {
        for mut node in members(list).map(<*mut _>::cast::<pg_sys::Node>) {
            if (*node).type_ == NodeTag::T_TargetEntry {
                node = (*node.cast::<pg_sys::TargetEntry>()).expr.cast();
            }
            if node
                .as_ref()
                .is_some_and(|node| node.type_ == NodeTag::T_NextValueExpr)
            {
                found((*node.cast::<pg_sys::NextValueExpr>()).seqid);
            }
        }
    }
}

/// Calls `found` for each identity column's default in the plan that gives a ModifyTable its rows.
///
/// # Safety
/// `plan` is null or a plan.
unsafe fn find_in_source(plan: *mut pg_sys::Plan, found: &mut dyn FnMut(Oid)) {
    // SAFETY: a node's tag gives its type, and its lists hold what their names say.
    unsafe {
        let Some(node) = plan.as_ref() else { return };
        find_in_list(node.targetlist, found);
        match node.type_ {
            NodeTag::T_Result => find_in_source(node.lefttree, found),
            NodeTag::T_Append => members((*plan.cast::<pg_sys::Append>()).appendplans)
                .for_each(|child| find_in_source(child.cast(), found)),
            NodeTag::T_ValuesScan => members((*plan.cast::<pg_sys::ValuesScan>()).values_lists)
                .for_each(|row| find_in_list(row.cast(), found)),
            _ => {}
        }
    }
}

/// Calls `found` for the sequences that a statement's identity columns may advance, with true for those that advance
/// whenever it inserts a row.
///
/// # Safety
/// The plan comes from the planner.
unsafe fn find_identities(statement: &pg_sys::PlannedStmt, found: &mut dyn FnMut(Oid, bool)) {
    // SAFETY: a node's tag gives its type; an unused subplan is null.
    unsafe {
        let subplans = members(statement.subplans).map(<*mut _>::cast::<pg_sys::Plan>);
        for plan in subplans.chain([statement.planTree]) {
            if plan
                .as_ref()
                .is_none_or(|plan| plan.type_ != NodeTag::T_ModifyTable)
            {
                continue;
            }
            let change = &*plan.cast::<pg_sys::ModifyTable>();
            let is_insert = plan == statement.planTree && change.operation == pg_sys::CmdType::CMD_INSERT;
            find_in_source(change.plan.lefttree, &mut |sequence| found(sequence, is_insert));
            find_in_list(change.onConflictSet, &mut |sequence| found(sequence, false));
            for action in members(change.mergeActionLists).flat_map(|actions| members(actions.cast())) {
                let targets = (*action.cast::<pg_sys::MergeAction>()).targetList;
                find_in_list(targets, &mut |sequence| found(sequence, false));
            }
        }
    }
}

/// Examines a statement that changes rows, before the executor starts it.
///
/// # Safety
/// The plan comes from the planner.
pub(super) unsafe fn before_change(plan: &pg_sys::PlannedStmt) {
    // SAFETY: only the plan's own nodes are read.
    unsafe { find_identities(plan, &mut |sequence, _| watch(sequence)) };
}

/// The executor has run a statement that changes rows. Not guarded: most have no identity column, and an ERROR jumps over
/// frames that have nothing to drop.
///
/// # Safety
/// The query is started and not yet ended.
pub(super) unsafe fn after_change(query: &pg_sys::QueryDesc) {
    #[pg_guard]
    extern "C-unwind" fn read(sequence: Oid, has_advanced: bool) {
        read_identity(sequence, has_advanced);
        STATE.with_borrow_mut(|state| state.unread.retain(|known| *known != sequence));
    }
    let mut previous = None;
    // SAFETY: a started query has its plan and its executor state.
    unsafe {
        let has_rows = (*query.estate).es_processed > 0;
        find_identities(&*query.plannedstmt, &mut |sequence, advances_with_rows| {
            if previous.replace((sequence, advances_with_rows)) != Some((sequence, advances_with_rows)) {
                read(sequence, advances_with_rows && has_rows);
            }
        });
    }
}

/// COPY FROM is about to run. It fills identity columns without a plan.
///
/// # Safety
/// In a transaction; `table` is from the statement's parse tree.
pub(super) unsafe fn before_copy(table: *const pg_sys::RangeVar) {
    // SAFETY: the server gives null or a list of OIDs.
    unsafe {
        let owned = utility::find_table(table).and_then(|table| pg_sys::getOwnedSequences(table).as_ref());
        if let Some(list) = owned {
            (0..list.length as usize).for_each(|index| watch((*list.elements.add(index)).oid_value));
        }
    }
}
