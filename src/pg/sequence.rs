//! Sequences: reading, moving and altering them without a statement that hooks or event triggers would see.

use std::ffi::CStr;

use pg_ha_replication::interleave::Position;
use pgrx::{IntoDatum, pg_sys};

use super::error::SqlResult;
use super::scope::as_superuser;
use super::systable;
use super::utility::{Statement, find_table, members};

unsafe extern "C-unwind" {
    fn AlterSequence(
        state: *mut pg_sys::ParseState,
        statement: *mut pg_sys::AlterSeqStmt,
    ) -> pg_sys::ObjectAddress;
    fn nextval_internal(sequence: pg_sys::Oid, check_permissions: bool) -> i64;
}

/// A sequence's row in `pg_sequence`.
#[derive(Clone, Copy)]
pub(crate) struct Definition {
    pub(crate) increment: i64,
    pub(crate) min: i64,
    pub(crate) max: i64,
    pub(crate) cache: i64,
    pub(crate) cycles: bool,
}

impl Definition {
    /// The bound towards which it counts.
    pub(crate) fn end(self) -> i64 {
        if self.increment > 0 { self.max } else { self.min }
    }

    pub(crate) fn contains(self, value: i64) -> bool {
        (self.min..=self.max).contains(&value)
    }
}

/// None if the relation is not a sequence.
pub(crate) fn definition(sequence: pg_sys::Oid) -> Option<Definition> {
    /// `pg_sequence` and its primary key.
    const CATALOG: (u32, u32) = (2224, 5002);
    let mut found = None;
    systable::each_with(CATALOG.0.into(), CATALOG.1.into(), sequence, |row| {
        found = Some(Definition {
            increment: row.bigint(c"seqincrement"),
            min: row.bigint(c"seqmin"),
            max: row.bigint(c"seqmax"),
            cache: row.bigint(c"seqcache"),
            cycles: row.boolean(c"seqcycle"),
        });
    });
    found
}

/// None unless a relation exists, and is a sequence that is not temporary.
pub(crate) fn is_logged(relation: pg_sys::Oid) -> Option<bool> {
    // SAFETY: in a transaction. The second lookup raises for a missing relation, but finds what the first has cached.
    let persistence = unsafe {
        (pg_sys::get_rel_relkind(relation) as u8 == pg_sys::RELKIND_SEQUENCE)
            .then(|| pg_sys::get_rel_persistence(relation) as u8)?
    };
    (persistence != pg_sys::RELPERSISTENCE_TEMP).then_some(persistence == pg_sys::RELPERSISTENCE_PERMANENT)
}

/// The extension that a sequence belongs to.
pub(crate) fn extension(sequence: pg_sys::Oid) -> Option<String> {
    // SAFETY: catalog scans in a transaction; the name is null if there is no such extension.
    unsafe {
        let name =
            pg_sys::get_extension_name(pg_sys::getExtensionOfObject(pg_sys::RelationRelationId, sequence));
        (!name.is_null()).then(|| super::datum::identifier(name))
    }
}

/// A sequence's comment.
pub(crate) fn comment(sequence: pg_sys::Oid) -> Option<String> {
    // SAFETY: a catalog scan in a transaction; the result is null or nul-terminated.
    unsafe {
        let text = pg_sys::GetComment(sequence, pg_sys::RelationRelationId, 0);
        (!text.is_null()).then(|| super::datum::identifier(text))
    }
}

/// Replaces it. An empty text removes it.
pub(crate) fn set_comment(sequence: pg_sys::Oid, text: &str) {
    let text = super::encoding::c_string(text).unwrap_or_default();
    // SAFETY: in a transaction that may write; the text is copied.
    unsafe {
        pg_sys::CreateComments(sequence, pg_sys::RelationRelationId, 0, text.as_ptr());
        pg_sys::CommandCounterIncrement();
    }
}

/// The relation that a `COMMENT ON SEQUENCE` names.
pub(crate) fn commented_by(statement: &Statement) -> Option<pg_sys::Oid> {
    let comment = statement.node::<pg_sys::CommentStmt>()?;
    let comment = Some(comment).filter(|it| it.objtype == pg_sys::ObjectType::OBJECT_SEQUENCE)?;
    // SAFETY: the grammar names a sequence by a list of strings.
    unsafe { find_table(pg_sys::makeRangeVarFromNameList(comment.object.cast())) }
}

/// The furthest value that any session has drawn or cached. None if none was drawn since the position was set.
pub(crate) fn last_value(sequence: pg_sys::Oid) -> Option<i64> {
    // SAFETY: the function takes a regclass and returns a bigint; it raises if the relation is not a sequence.
    as_superuser(|| unsafe {
        pgrx::direct_function_call(pg_sys::pg_sequence_last_value, &[Some(sequence.into())])
    })
}

/// `currval`, without a check of privileges. Raises if this session has not drawn from the sequence.
pub(crate) fn current(sequence: pg_sys::Oid) -> Option<i64> {
    // SAFETY: the function takes a regclass and returns a bigint.
    as_superuser(|| unsafe { pgrx::direct_function_call(pg_sys::currval_oid, &[Some(sequence.into())]) })
}

/// Where a sequence is. Locks it as `nextval` does.
pub(crate) fn position(sequence: pg_sys::Oid) -> Position {
    if let Some(value) = last_value(sequence) {
        return Position::after(value);
    }
    let mut unused = None;
    systable::each(sequence, |row| {
        unused = (!row.boolean(c"is_called")).then(|| row.bigint(c"last_value"));
    });
    match unused {
        Some(value) => Position {
            value,
            is_called: false,
        },
        // A session has just drawn, and a scan can see the value that it logs in advance.
        None => position(sequence),
    }
}

/// Where the WAL record ends that covers the values drawn so far. The sequence is logged, and the caller has locked it.
pub(crate) fn last_record_end(sequence: pg_sys::Oid) -> u64 {
    let no_lock = pg_sys::NoLock as pg_sys::LOCKMODE;
    // SAFETY: a sequence has one page, whose LSN is read while it is pinned and locked. An abort releases both.
    unsafe {
        let relation = pg_sys::relation_open(sequence, no_lock);
        let buffer = pg_sys::ReadBuffer(relation, 0);
        pg_sys::LockBuffer(
            buffer,
            pg_sys::BUFFER_LOCK_SHARE as super::compat::heap::BufferLockMode,
        );
        let end = pg_sys::BufferGetLSNAtomic(buffer);
        pg_sys::UnlockReleaseBuffer(buffer);
        pg_sys::relation_close(relation, no_lock);
        end
    }
}

/// `setval`, without a check of privileges.
pub(crate) fn set_position(sequence: pg_sys::Oid, to: Position) {
    as_superuser(|| set(sequence, to.value, to.is_called));
}

/// Waits for the transactions that have used the sequence, and blocks `nextval` until this one ends.
pub(crate) fn lock(sequence: pg_sys::Oid) {
    // SAFETY: in a transaction; locking an oid that is gone is harmless.
    unsafe { pg_sys::LockRelationOid(sequence, pg_sys::ShareRowExclusiveLock as i32) }
}

/// [`lock`], if that is possible at once.
pub(crate) fn try_lock(sequence: pg_sys::Oid) -> bool {
    // SAFETY: in a transaction; locking an oid that is gone is harmless.
    unsafe { pg_sys::ConditionalLockRelationOid(sequence, pg_sys::ShareRowExclusiveLock as i32) }
}

/// Undoes one [`lock`] or [`try_lock`] of the caller.
pub(crate) fn unlock(sequence: pg_sys::Oid) {
    // SAFETY: warns if the lock is not held.
    unsafe { pg_sys::UnlockRelationOid(sequence, pg_sys::ShareRowExclusiveLock as i32) }
}

/// `nextval`, without a check of privileges.
pub(crate) fn next(sequence: pg_sys::Oid) -> i64 {
    // SAFETY: in a transaction; raises if the relation is not a sequence.
    unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| nextval_internal(sequence, false)) }
}

/// The server's `setval`, with the current user's privileges.
pub(crate) fn set(sequence: pg_sys::Oid, value: i64, is_called: bool) {
    // SAFETY: the arguments have the function's types; it raises if the relation is not a sequence.
    unsafe {
        pg_sys::OidFunctionCall3Coll(
            pg_sys::F_SETVAL_REGCLASS_INT8_BOOL.into(),
            pg_sys::InvalidOid,
            sequence.into(),
            value.into_datum().unwrap_or(pg_sys::Datum::null()),
            is_called.into(),
        );
    }
}

/// `ALTER SEQUENCE … INCREMENT BY`. It gives the sequence new storage, so a rollback also undoes a later [`set`]. The
/// sequence must exist and be locked.
pub(crate) fn set_increment(sequence: pg_sys::Oid, increment: i64) {
    let digits = std::ffi::CString::new(increment.to_string()).unwrap_or_default();
    // SAFETY: builds the node that the grammar builds, which has a Float for a number that may exceed an int.
    unsafe {
        let schema = pg_sys::get_namespace_name(pg_sys::get_rel_namespace(sequence));
        let value = pg_sys::makeFloat(pg_sys::pstrdup(digits.as_ptr()));
        let option = pg_sys::makeDefElem(pg_sys::pstrdup(c"increment".as_ptr()), value.cast(), -1);
        let mut statement = pg_sys::AlterSeqStmt {
            type_: pg_sys::NodeTag::T_AlterSeqStmt,
            sequence: pg_sys::makeRangeVar(schema, pg_sys::get_rel_name(sequence), -1),
            options: pg_sys::lappend(std::ptr::null_mut(), option.cast()),
            ..Default::default()
        };
        let state = pg_sys::make_parsestate(std::ptr::null_mut());
        pg_sys::CommandCounterIncrement();
        pg_sys::ffi::pg_guard_ffi_boundary(|| AlterSequence(state, &raw mut statement));
        pg_sys::CommandCounterIncrement();
    }
}

/// The name in a `CREATE SEQUENCE`. It is valid while the statement runs.
#[derive(Clone, Copy)]
pub(crate) struct NewSequence(*const pg_sys::RangeVar);

impl NewSequence {
    /// None for other statements, and for temporary sequences.
    pub(crate) fn of(statement: &Statement) -> Option<NewSequence> {
        let name = statement.node::<pg_sys::CreateSeqStmt>()?.sequence;
        // SAFETY: the statement has a name.
        let persistence = unsafe { (*name).relpersistence };
        (persistence as u8 != pg_sys::RELPERSISTENCE_TEMP).then_some(NewSequence(name))
    }

    /// The relation of this name in the schema where the statement creates it.
    pub(crate) fn find(self) -> Option<pg_sys::Oid> {
        // SAFETY: the utility hook's steps run while its parse tree is alive.
        let oid = unsafe {
            pg_sys::CommandCounterIncrement();
            pg_sys::get_relname_relid((*self.0).relname, pg_sys::RangeVarGetCreationNamespace(self.0))
        };
        (oid != pg_sys::InvalidOid).then_some(oid)
    }
}

/// The relation that an `ALTER SEQUENCE` names. Identity columns are altered through such a statement too.
pub(crate) fn altered_by(statement: &Statement) -> Option<pg_sys::Oid> {
    // SAFETY: the name is from a parse tree.
    unsafe { find_table(statement.node::<pg_sys::AlterSeqStmt>()?.sequence) }
}

/// Adds `RESTART` to an `ALTER SEQUENCE` that can change a bound and has none, so that the server does not compare the
/// new bounds with the position. Returns whether it did.
pub(crate) fn restart_with_new_bounds(statement: &mut Statement) -> bool {
    let Some(alter) = statement.node::<pg_sys::AlterSeqStmt>() else {
        return false;
    };
    // SAFETY: the grammar makes the options a list of DefElem, each with a name.
    let has = |names: &[&CStr]| unsafe {
        members(alter.options)
            .any(|option| names.contains(&CStr::from_ptr((*option.cast::<pg_sys::DefElem>()).defname)))
    };
    if !has(&[c"as", c"minvalue", c"maxvalue"]) || has(&[c"restart"]) {
        return false;
    }
    statement.make_writable();
    // SAFETY: our own copy of an AlterSeqStmt; the grammar builds this node for RESTART without a value.
    unsafe {
        let alter = statement.tree().cast::<pg_sys::AlterSeqStmt>();
        let option = pg_sys::makeDefElem(pg_sys::pstrdup(c"restart".as_ptr()), std::ptr::null_mut(), -1);
        (*alter).options = pg_sys::lappend((*alter).options, option.cast());
    }
    true
}

/// Whether this is `SET LOGGED`, of a sequence or of a table with the sequences that it owns.
pub(crate) fn sets_logged(statement: &Statement) -> bool {
    // SAFETY: the grammar makes `cmds` a list of AlterTableCmd.
    statement
        .node::<pg_sys::AlterTableStmt>()
        .is_some_and(|alter| unsafe {
            members(alter.cmds).any(|command| {
                (*command.cast::<pg_sys::AlterTableCmd>()).subtype == pg_sys::AlterTableType::AT_SetLogged
            })
        })
}

/// Whether this is one of the server's two `setval` functions.
#[inline]
pub(crate) fn is_setval(function: pg_sys::Oid) -> bool {
    [
        pg_sys::F_SETVAL_REGCLASS_INT8,
        pg_sys::F_SETVAL_REGCLASS_INT8_BOOL,
    ]
    .contains(&function.to_u32())
}

/// Fails unless the current user may call this variant of the server's `setval`, which the extension's stands in for.
pub(crate) fn require_setval_privilege(function: u32) -> SqlResult<()> {
    let arguments = [pg_sys::Oid::from(function).into_datum(), "EXECUTE".into_datum()];
    // SAFETY: that function takes an oid and a text, and returns a boolean.
    match unsafe { pgrx::direct_function_call(pg_sys::has_function_privilege_id, &arguments) } {
        Some(true) => Ok(()),
        _ => Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for function setval"
        )),
    }
}

/// Makes a query call the `setval` functions of `schema` instead of the server's, if there are such functions.
///
/// # Safety
/// In a transaction; the planner is about to get this query, and may therefore change it.
pub(crate) unsafe fn redirect_setval(query: *mut pg_sys::Query) {
    fn redirect(call: &mut pg_sys::FuncExpr) {
        if is_setval(call.funcid) {
            let types = [pg_sys::REGCLASSOID, pg_sys::INT8OID, pg_sys::BOOLOID];
            // SAFETY: a call of setval has a list of two or three arguments.
            let count = unsafe { (*call.args).length } as usize;
            call.funcid =
                super::redirect::extension_function(c"setval", &types[..count]).unwrap_or(call.funcid);
        }
    }
    // SAFETY: the query is about to be planned.
    unsafe { super::redirect::each_call(query, redirect) };
}

/// Whether the open transaction may move a sequence.
pub(crate) fn can_write() -> bool {
    // SAFETY: a variable of this process.
    unsafe { !pg_sys::XactReadOnly }
}

/// Runs `work`, which completes a write of the transaction, even if that has been set to read-only since.
pub(crate) fn with_writes<R>(work: impl FnOnce() -> R) -> R {
    // SAFETY: a variable of this process. After an error the next transaction sets it again.
    let before = unsafe { (&raw mut pg_sys::XactReadOnly).replace(false) };
    let result = work();
    // SAFETY: as above.
    unsafe { pg_sys::XactReadOnly = before };
    result
}
