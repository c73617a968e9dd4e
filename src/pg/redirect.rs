//! Redirection of calls in a query to the extension's functions, before it is planned.

use std::ffi::{CStr, c_void};

use pgrx::pg_sys::{self, Oid};

/// Changes one call in place.
pub(crate) type Redirect = fn(&mut pg_sys::FuncExpr);

/// Shows each function call of a query to `redirect`.
///
/// # Safety
/// In a transaction; the planner is about to get this query, and may therefore change it.
pub(crate) unsafe fn each_call(query: *mut pg_sys::Query, redirect: Redirect) {
    // SAFETY: a node's tag gives its type.
    unsafe {
        each_node(query, &mut |node| {
            if (*node).type_ == pg_sys::NodeTag::T_FuncExpr {
                redirect(&mut *node.cast());
            }
        });
    }
}

/// Shows each node of a query to `visit`, apart from columns and constants.
///
/// # Safety
/// In a transaction; the query has been analyzed.
pub(super) unsafe fn each_node(query: *mut pg_sys::Query, visit: &mut dyn FnMut(*mut pg_sys::Node)) {
    // SAFETY: the caller's promise.
    unsafe { walk(query, note_child::<false>, visit) };
}

/// Like [`each_node`], with the columns and constants.
///
/// # Safety
/// In a transaction; the query has been analyzed.
pub(super) unsafe fn each_node_and_leaf(query: *mut pg_sys::Query, visit: &mut dyn FnMut(*mut pg_sys::Node)) {
    // SAFETY: the caller's promise.
    unsafe { walk(query, note_child::<true>, visit) };
}

/// # Safety
/// In a transaction; the query has been analyzed.
unsafe fn walk(
    query: *mut pg_sys::Query,
    note_child: unsafe extern "C-unwind" fn(*mut pg_sys::Node, *mut c_void) -> bool,
    visit: &mut dyn FnMut(*mut pg_sys::Node),
) {
    // A list and no recursion, so that an expression may be as deep as the server allows.
    let mut due: Vec<*mut pg_sys::Node> = vec![query.cast()];
    while let Some(node) = due.pop() {
        visit(node);
        // SAFETY: the caller's promise.
        unsafe { add_children(node, note_child, &mut due) };
    }
}

/// # Safety
/// The node is a query, or a part of one or of a plan's expression.
unsafe fn add_children(
    node: *mut pg_sys::Node,
    note_child: unsafe extern "C-unwind" fn(*mut pg_sys::Node, *mut c_void) -> bool,
    list: &mut Vec<*mut pg_sys::Node>,
) {
    let list = std::ptr::from_mut(list).cast();
    // SAFETY: a node's tag gives its type; the walkers pass the list on to `note_child`.
    unsafe {
        match (*node).type_ {
            pg_sys::NodeTag::T_Query => pg_sys::query_tree_walker(node.cast(), Some(note_child), list, 0),
            _ => pg_sys::expression_tree_walker(node, Some(note_child), list),
        };
    }
}

/// The nodes directly below one, in the server's order.
///
/// # Safety
/// The node is a query, or a part of one or of a plan's expression.
pub(crate) unsafe fn children(node: *mut pg_sys::Node) -> Vec<*mut pg_sys::Node> {
    let mut found = Vec::new();
    // SAFETY: the caller's promise.
    unsafe { add_children(node, note_child::<true>, &mut found) };
    found
}

/// A node and all below it.
///
/// # Safety
/// As for [`children`], or the node is null.
pub(crate) unsafe fn descendants(node: *mut pg_sys::Node) -> Vec<*mut pg_sys::Node> {
    let mut found = Vec::new();
    if !node.is_null() {
        // SAFETY: the caller's promise; the walk goes by the node's tag.
        unsafe { walk(node.cast(), note_child::<true>, &mut |it| found.push(it)) };
    }
    found
}

/// Not guarded: it raises nothing.
unsafe extern "C-unwind" fn note_child<const LEAVES: bool>(
    node: *mut pg_sys::Node,
    due: *mut c_void,
) -> bool {
    use pg_sys::NodeTag::{T_Const, T_Var};
    // SAFETY: null or a node, and the list of `walk`.
    unsafe {
        // They are most nodes, and have no children.
        if node
            .as_ref()
            .is_some_and(|node| LEAVES || !matches!(node.type_, T_Var | T_Const))
        {
            (*due.cast::<Vec<*mut pg_sys::Node>>()).push(node);
        }
    }
    false
}

/// A function in schema `ha`, if the installed version of the extension has it. In a transaction.
pub(crate) fn extension_function(name: &CStr, types: &[Oid]) -> Option<Oid> {
    // SAFETY: the cache's keys are a name, an oidvector and an oid.
    unsafe {
        let function = pg_sys::GetSysCacheOid(
            pg_sys::SysCacheIdentifier::PROCNAMEARGSNSP as _,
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

/// Whether a function is written in SQL, and its body may call a function that `is_wanted`. The name of each such function
/// contains one of `words`.
pub(crate) fn may_call(function: Oid, words: &[&str], is_wanted: fn(Oid) -> bool) -> bool {
    const SQL_LANGUAGE: Oid = Oid::from_u32(14);
    pgrx::pg_catalog::pg_proc::PgProc::new(function).is_some_and(|found| {
        use pgrx::pg_catalog::pg_proc::ProVolatile;
        if found.prolang() != SQL_LANGUAGE || !matches!(found.provolatile(), ProVolatile::Volatile) {
            return false;
        }
        // A body in the standard's syntax is stored as a tree, and has no text.
        let tree = text_of(function, pg_sys::Anum_pg_proc_prosqlbody);
        let mut called = tree
            .split(":funcid ")
            .filter_map(|rest| rest.split(' ').next()?.parse().ok());
        let source = text_of(function, pg_sys::Anum_pg_proc_prosrc).to_ascii_lowercase();
        called.any(|oid| is_wanted(Oid::from_u32(oid))) || words.iter().any(|word| source.contains(word))
    })
}

/// A column of `pg_proc` that is stored as text. Empty for a null.
fn text_of(function: Oid, column: u32) -> String {
    let (cache, mut is_null) = (pg_sys::SysCacheIdentifier::PROCOID as _, false);
    // SAFETY: the function exists. The text is copied before the release.
    unsafe {
        let row = pg_sys::SearchSysCache1(cache, function.into());
        let value = pg_sys::SysCacheGetAttr(cache, row, column as i16, &mut is_null);
        let text = (!is_null).then(|| {
            CStr::from_ptr(pg_sys::text_to_cstring(value.cast_mut_ptr()))
                .to_string_lossy()
                .into_owned()
        });
        pg_sys::ReleaseSysCache(row);
        text.unwrap_or_default()
    }
}

/// Makes this session plan its statements again.
pub(crate) fn reset_plans() {
    // SAFETY: it only marks cached plans, and may be called at any time.
    unsafe { pg_sys::ResetPlanCache() };
}

/// Makes all sessions of this database plan their statements again, when the transaction commits.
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
