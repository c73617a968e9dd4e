//! `ALTER TABLE … ALTER COLUMN … SET (LOG_OLD_VALUE = …)` and `RESET (LOG_OLD_VALUE)`, which stock PostgreSQL does not
//! know: the option is taken out of the statement before the server sees it, and carried out when the rest is done. So
//! the server's own checks (does the table exist, is it the user's) come first, and all of it is one transaction.
//!
//! Every utility statement passes here. An ERROR of the server that passes through guarded Rust loses its context, so
//! that the server's function is called by a frame that an ERROR may jump over: nothing in it has to be dropped.

use std::ffi::{CStr, c_char, c_int};
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::{pg_guard, pg_sys};

use crate::api::conflict::rules;
use crate::api::node::drop_checks;
use crate::pg::error::answer;
use crate::pg::{datum, server};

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

/// Whether the statement that runs is all of its transaction.
static ALONE: AtomicBool = AtomicBool::new(false);

/// Whether the utility statement that runs is all of its transaction: neither in a block nor in a function.
pub(crate) fn runs_alone() -> bool {
    ALONE.load(Relaxed)
}

/// Whether the ALTER TABLE that runs, or ran last, attaches a partition.
static ATTACHES: AtomicBool = AtomicBool::new(false);

/// For event triggers at the end of an ALTER TABLE: whether it attaches a partition.
pub(crate) fn attaches_partition() -> bool {
    ATTACHES.load(Relaxed)
}

/// What a DefElem of ours is called: names without quotes are in lower case by now.
const OPTION: &CStr = c"log_old_value";

/// Sets the hook. Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread; the hook is a function of a library that is never unloaded.
    unsafe {
        let previous = pg_sys::ProcessUtility_hook;
        if PREVIOUS.set(previous).is_ok() {
            pg_sys::ProcessUtility_hook = Some(on_utility);
        }
    }
}

/// What is left to do once the server has done the rest of a statement.
struct Wanted {
    statement: *mut pg_sys::PlannedStmt,
    /// Columns, and whether old values are to be logged.
    options: Vec<(String, bool)>,
}

#[allow(clippy::too_many_arguments, reason = "the hook's signature")]
unsafe extern "C-unwind" fn on_utility(
    statement: *mut pg_sys::PlannedStmt,
    query: *const c_char,
    read_only: bool,
    context: pg_sys::ProcessUtilityContext::Type,
    params: pg_sys::ParamListInfo,
    environment: *mut pg_sys::QueryEnvironment,
    receiver: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    // SAFETY: the arguments go to whom they are meant for. An ERROR in there jumps over this frame, which holds nothing
    // but pointers; what is wanted belongs to the memory context of the statement.
    unsafe {
        match context {
            pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL => {
                ALONE.store(!pg_sys::IsTransactionBlock(), Relaxed);
            }
            // A part of the statement that was met before.
            pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND => {}
            _ => ALONE.store(false, Relaxed),
        }
        if let Some(attaches) = alters_and_attaches(statement) {
            ATTACHES.store(attaches, Relaxed);
        }
        if let Some(name) = renamed_database(statement) {
            refuse_rename(name);
        }
        let wanted = if names_option(statement) {
            prepare(statement)
        } else {
            core::ptr::null()
        };
        let (statement, read_only) = match wanted.as_ref() {
            Some(wanted) => (wanted.statement, false),
            None => (statement, read_only),
        };
        match PREVIOUS.get() {
            Some(Some(previous)) => previous(
                statement,
                query,
                read_only,
                context,
                params,
                environment,
                receiver,
                completion,
            ),
            _ => standard_ProcessUtility(
                statement,
                query,
                read_only,
                context,
                params,
                environment,
                receiver,
                completion,
            ),
        }
        if !wanted.is_null() {
            finish(wanted);
        }
    }
}

/// Whether an ALTER TABLE attaches a partition; None for other statements.
///
/// # Safety
/// A statement of the server's parser.
unsafe fn alters_and_attaches(statement: *mut pg_sys::PlannedStmt) -> Option<bool> {
    // SAFETY: the caller's promise; nodes tell what they are, and the parts of this statement are of one type.
    unsafe {
        let node = (*statement).utilityStmt;
        if node.is_null() || (*node).type_ != pg_sys::NodeTag::T_AlterTableStmt {
            return None;
        }
        let alter: *mut pg_sys::AlterTableStmt = node.cast();
        let mut commands = members((*alter).cmds);
        Some(commands.any(|command| {
            let command: *mut pg_sys::AlterTableCmd = command.cast();
            (*command).subtype == pg_sys::AlterTableType::AT_AttachPartition
        }))
    }
}

/// The database that a statement gives another name.
///
/// # Safety
/// A statement of the server's parser.
unsafe fn renamed_database(statement: *mut pg_sys::PlannedStmt) -> Option<*const c_char> {
    // SAFETY: the caller's promise; nodes tell what they are.
    unsafe {
        let node = (*statement).utilityStmt;
        if node.is_null() || (*node).type_ != pg_sys::NodeTag::T_RenameStmt {
            return None;
        }
        let rename: *mut pg_sys::RenameStmt = node.cast();
        ((*rename).renameType == pg_sys::ObjectType::OBJECT_DATABASE)
            .then_some((*rename).subname.cast_const())
    }
}

/// # Safety
/// `name` is a nul-terminated text.
#[pg_guard]
unsafe extern "C-unwind" fn refuse_rename(name: *const c_char) {
    // SAFETY: the caller's promise; a look-up in the catalog, which answers with 0 for a name that nobody has.
    let database = unsafe { pg_sys::get_database_oid(name, true) };
    answer(drop_checks::rename(database.to_u32()));
}

/// A copy of the statement without the option, which the server may see; null where the option is as unknown as ever.
/// (The statement itself may be kept for another time, in a function, say.)
///
/// # Safety
/// `statement` names the option.
#[pg_guard]
unsafe extern "C-unwind" fn prepare(statement: *mut pg_sys::PlannedStmt) -> *const Wanted {
    // SAFETY: the caller's promise; a copy may be changed.
    unsafe {
        if !crate::pg::server::has_extension() {
            return core::ptr::null();
        }
        let copy: *mut pg_sys::PlannedStmt = pg_sys::copyObjectImpl(statement.cast_const().cast()).cast();
        let options = take_options((*copy).utilityStmt.cast());
        let wanted = Wanted {
            statement: copy,
            options,
        };
        pgrx::PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(wanted)
    }
}

/// Carries the option out.
///
/// # Safety
/// `wanted` is from [`prepare`], and the rest of the statement is done.
#[pg_guard]
unsafe extern "C-unwind" fn finish(wanted: *const Wanted) {
    // SAFETY: the caller's promise; the statement has locked the table.
    unsafe {
        let wanted = &*wanted;
        let alter: *mut pg_sys::AlterTableStmt = (*wanted.statement).utilityStmt.cast();
        let relation = pg_sys::RangeVarGetRelidExtended(
            (*alter).relation,
            pg_sys::NoLock as i32,
            pg_sys::RVROption::RVR_MISSING_OK,
            None,
            core::ptr::null_mut(),
        );
        // IF EXISTS, and it does not: the server has said so.
        if relation == pg_sys::InvalidOid {
            return;
        }
        as_extension_owner(|| {
            for (column, on) in &wanted.options {
                answer(rules::log_old_values(relation, column, *on));
            }
        });
    }
}

/// Whether a statement is an ALTER TABLE that sets or resets the option.
///
/// # Safety
/// `statement` is a utility statement.
unsafe fn names_option(statement: *mut pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise; the members of lists have the types that the grammar gives them.
    unsafe {
        let node = (*statement).utilityStmt;
        if node.is_null() || (*node).type_ != pg_sys::NodeTag::T_AlterTableStmt {
            return false;
        }
        let alter: *mut pg_sys::AlterTableStmt = node.cast();
        members((*alter).cmds).any(|command| {
            options_of(command.cast()).is_some_and(|options| members(options).any(|option| is_ours(option)))
        })
    }
}

/// The members of a list of nodes. Calls nothing, as an ERROR may jump over who asks.
///
/// # Safety
/// `list` is null or a list of pointers, which stays as it is during the iteration.
unsafe fn members(list: *mut pg_sys::List) -> impl Iterator<Item = *mut core::ffi::c_void> {
    let count: c_int = if list.is_null() {
        0
    } else {
        // SAFETY: the caller's promise.
        unsafe { (*list).length }
    };
    (0..count).map(move |place| {
        // SAFETY: the caller's promise; a list has as many elements as its length says.
        unsafe { (*(*list).elements.add(place as usize)).ptr_value }
    })
}

/// The options that a part of an ALTER TABLE sets or resets of a column.
///
/// # Safety
/// `command` is one of the statement's.
unsafe fn options_of(command: *mut pg_sys::AlterTableCmd) -> Option<*mut pg_sys::List> {
    use pg_sys::AlterTableType as Type;
    // SAFETY: the caller's promise; for these two the definition is a list.
    unsafe {
        matches!((*command).subtype, Type::AT_SetOptions | Type::AT_ResetOptions)
            .then(|| (*command).def.cast())
    }
}

/// # Safety
/// `option` is a DefElem.
unsafe fn is_ours(option: *mut core::ffi::c_void) -> bool {
    let option: *mut pg_sys::DefElem = option.cast();
    // SAFETY: the caller's promise; names are nul-terminated.
    unsafe { (*option).defnamespace.is_null() && CStr::from_ptr((*option).defname) == OPTION }
}

/// Takes the option out of a statement: for each time that it is named the column, and whether it is set. Parts of which
/// nothing is left go with it.
///
/// # Safety
/// `alter` may be changed.
unsafe fn take_options(alter: *mut pg_sys::AlterTableStmt) -> Vec<(String, bool)> {
    let mut taken = Vec::new();
    // SAFETY: the caller's promise; cells are deleted from behind, so that those before keep their places.
    unsafe {
        let commands = (*alter).cmds;
        for place in (0..(*commands).length).rev() {
            let command: *mut pg_sys::AlterTableCmd = pg_sys::list_nth((*alter).cmds, place).cast();
            let Some(mut options) = options_of(command) else {
                continue;
            };
            let resets = (*command).subtype == pg_sys::AlterTableType::AT_ResetOptions;
            let mut of_command = Vec::new();
            let count = if options.is_null() { 0 } else { (*options).length };
            for option in (0..count).rev() {
                let element: *mut pg_sys::DefElem = pg_sys::list_nth(options, option).cast();
                if is_ours(element.cast()) {
                    let on = !resets && pg_sys::defGetBoolean(element);
                    let name = datum::identifier((*command).name);
                    of_command.push((name, on));
                    options = pg_sys::list_delete_nth_cell(options, option);
                }
            }
            if of_command.is_empty() {
                continue;
            }
            taken.extend(of_command);
            (*command).def = options.cast();
            if options.is_null() {
                (*alter).cmds = pg_sys::list_delete_nth_cell((*alter).cmds, place);
            }
        }
    }
    taken.reverse();
    taken
}

/// Runs `work` with the rights that `ha.*` functions have, and under their search path: whoever may alter a table need
/// not be one who may change the extension's tables.
fn as_extension_owner(work: impl FnOnce()) {
    let (mut user, mut context) = (pg_sys::InvalidOid, 0);
    // SAFETY: assignments of this process; an abort of the (sub)transaction puts back what was there.
    unsafe {
        pg_sys::GetUserIdAndSecContext(&mut user, &mut context);
        pg_sys::SetUserIdAndSecContext(
            pg_sys::BOOTSTRAP_SUPERUSERID.into(),
            context | pg_sys::SECURITY_LOCAL_USERID_CHANGE as c_int,
        );
    }
    server::with_fixed_search_path(work);
    // SAFETY: as above.
    unsafe { pg_sys::SetUserIdAndSecContext(user, context) };
}
