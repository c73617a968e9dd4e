//! Redirection of calls in a query to the extension's functions, before it is planned.

use std::ffi::{CStr, c_void};

use pgrx::pg_guard;
use pgrx::pg_sys::{self, Oid};

/// Changes one call in place.
pub(crate) type Redirect = fn(&mut pg_sys::FuncExpr);

/// Shows each function call of a query to `redirect`.
///
/// # Safety
/// In a transaction; the planner is about to get this query, and may therefore change it.
pub(crate) unsafe fn each_call(query: *mut pg_sys::Query, mut redirect: Redirect) {
    // SAFETY: the walker's context points to a `Redirect`.
    unsafe { walk(query.cast(), (&raw mut redirect).cast()) };
}

#[pg_guard]
unsafe extern "C-unwind" fn walk(node: *mut pg_sys::Node, redirect: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: a node's tag gives its type; the context is that of `each_call`.
    unsafe {
        match (*node).type_ {
            pg_sys::NodeTag::T_Query => {
                return pg_sys::query_tree_walker(node.cast(), Some(walk), redirect, 0);
            }
            pg_sys::NodeTag::T_FuncExpr => (*redirect.cast::<Redirect>())(&mut *node.cast()),
            // They are most nodes, and have no children.
            pg_sys::NodeTag::T_Var | pg_sys::NodeTag::T_Const => return false,
            _ => {}
        }
        pg_sys::expression_tree_walker(node, Some(walk), redirect)
    }
}

/// A function in schema `ha`, if the installed version of the extension has it. In a transaction.
pub(crate) fn extension_function(name: &CStr, types: &[Oid]) -> Option<Oid> {
    // SAFETY: the cache's keys are a name, an oidvector and an oid.
    unsafe {
        let function = pg_sys::GetSysCacheOid(
            pg_sys::SysCacheIdentifier::PROCNAMEARGSNSP as i32,
            pg_sys::Anum_pg_proc_oid as i16,
            name.as_ptr().into(),
            pg_sys::buildoidvector(types.as_ptr(), types.len() as i32).into(),
            pg_sys::get_namespace_oid(c"ha".as_ptr(), true).into(),
            pg_sys::Datum::null(),
        );
        // Anyone who may create a schema could offer a function of this name.
        let extension = pg_sys::get_extension_oid(c"pg_ha".as_ptr(), true);
        let exists = function != Oid::INVALID && extension != Oid::INVALID;
        (exists && pg_sys::getExtensionOfObject(pg_sys::ProcedureRelationId, function) == extension)
            .then_some(function)
    }
}

/// Makes a call go to `replacement`, which gets the OID of the original function before the other arguments.
pub(crate) fn pass_original(call: &mut pg_sys::FuncExpr, replacement: Oid) {
    // SAFETY: the constant and the list cell are allocated in the planner's memory, like the rest of the call.
    unsafe {
        let original = pg_sys::makeConst(
            pg_sys::OIDOID,
            -1,
            Oid::INVALID,
            4,
            call.funcid.into(),
            false,
            true,
        );
        call.args = pg_sys::lcons(original.cast(), call.args);
    }
    call.funcid = replacement;
}

/// Whether a function is written in SQL, and its body may contain one of these words.
pub(crate) fn may_mention(function: Oid, words: &[&str]) -> bool {
    const SQL_LANGUAGE: Oid = Oid::from_u32(14);
    pgrx::pg_catalog::pg_proc::PgProc::new(function).is_some_and(|found| {
        use pgrx::pg_catalog::pg_proc::ProVolatile;
        if found.prolang() != SQL_LANGUAGE || !matches!(found.provolatile(), ProVolatile::Volatile) {
            return false;
        }
        // A body in the standard's syntax is stored as a tree, and has no text.
        let source = source_of(function).to_ascii_lowercase();
        source.is_empty() || words.iter().any(|word| source.contains(word))
    })
}

fn source_of(function: Oid) -> String {
    let cache = pg_sys::SysCacheIdentifier::PROCOID as i32;
    // SAFETY: the function exists, and its `prosrc` is a text that is never null. It is copied before the release.
    unsafe {
        let row = pg_sys::SearchSysCache1(cache, function.into());
        let source = pg_sys::SysCacheGetAttr(cache, row, pg_sys::Anum_pg_proc_prosrc as i16, &mut false);
        let source = CStr::from_ptr(pg_sys::text_to_cstring(source.cast_mut_ptr()))
            .to_string_lossy()
            .into_owned();
        pg_sys::ReleaseSysCache(row);
        source
    }
}

/// Makes this session plan its statements again.
pub(crate) fn reset_plans() {
    // SAFETY: it only marks cached plans, and may be called at any time.
    unsafe { pg_sys::ResetPlanCache() };
}

/// The same for all sessions of this database, when the transaction commits.
pub(crate) fn reset_all_plans() {
    // SAFETY: in a transaction. The plan cache treats a change of any schema as one of all plans.
    unsafe { pg_sys::CacheInvalidateCatalog(pg_sys::NamespaceRelationId) };
}

pub(crate) fn name_of(function: Oid) -> String {
    // SAFETY: in a transaction; the name is null or a copy.
    unsafe {
        pg_sys::get_func_name(function)
            .as_ref()
            .map(|name| super::datum::identifier(name))
    }
    .unwrap_or_default()
}
