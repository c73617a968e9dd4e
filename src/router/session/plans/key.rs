//! The key of a kept plan: all that its plan depends on, apart from the query's tree and the catalogs.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::hash::{BuildHasher, Hash, Hasher};

use pgrx::pg_sys::{self, NodeTag, Oid};
use rustc_hash::{FxBuildHasher, FxHasher};

use crate::pg::compat::guc::{self, Variable};
use crate::pg::compat::planner::PlannerCall;
use crate::pg::process_cell::ProcessRefCell;

/// A longer statement seldom comes again, and its plan would displace many others.
const MAX_TEXT_BYTES: usize = 16 << 10;

/// The planner computes immutable functions of constants, and two output functions read these settings nevertheless.
const OUTPUT_SETTINGS: [&CStr; 2] = [c"extra_float_digits", c"bytea_output"];

/// Those settings, and the ones that the server marks as affecting plans.
static SETTINGS: ProcessRefCell<Vec<Variable>> = ProcessRefCell::new(Vec::new());

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    /// A digest of the text and of the parameters' types.
    statement: u64,
    /// A digest of the settings.
    settings: u64,
    role: Oid,
    options: i32,
    /// The values of the parameters of `LIMIT` and `OFFSET`.
    limits: [Option<usize>; 2],
}

impl Key {
    /// None if no plan is kept for such a call.
    ///
    /// # Safety
    /// The planner's hook has got this call, for a client's statement.
    pub(super) unsafe fn of(call: &PlannerCall) -> Option<Key> {
        // SAFETY: the text is the client's, and ends with a zero byte. The query has been rewritten.
        unsafe {
            let text = CStr::from_ptr(call.text.as_ref()?).to_bytes();
            let parameters = parameters(call);
            if text.len() > MAX_TEXT_BYTES {
                return None;
            }
            let mut statement = FxHasher::default();
            statement.write(text);
            parameters.iter().for_each(|it| it.ptype.hash(&mut statement));
            let mut limits = [None; 2];
            for (limit, place) in limits.iter_mut().zip(limit_places(&*call.query)?) {
                let Some(place) = place else { continue };
                let parameter = parameters.get(place)?;
                if parameter.isnull
                    || ![pg_sys::INT2OID, pg_sys::INT4OID, pg_sys::INT8OID].contains(&parameter.ptype)
                {
                    return None;
                }
                *limit = Some(parameter.value.value());
            }
            Some(Key {
                statement: statement.finish(),
                settings: settings(),
                role: pg_sys::GetUserId(),
                options: call.options,
                limits,
            })
        }
    }

    pub(super) fn digest(&self) -> u64 {
        // The high bits of that hash are not well mixed.
        FxBuildHasher.hash_one(self).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

/// The values of a call's parameters.
///
/// # Safety
/// The planner's hook has got this call.
pub(super) unsafe fn parameters(call: &PlannerCall) -> &[pg_sys::ParamExternData] {
    // SAFETY: a list without a function that fetches values has as many as it says.
    unsafe {
        let list = call.parameters.as_ref().filter(|list| list.paramFetch.is_none());
        list.map_or(&[], |list| list.params.as_slice(list.numParams as usize))
    }
}

/// The place of a client's parameter in its list, if the node is one.
///
/// # Safety
/// The node is the server's.
pub(super) unsafe fn place_of(node: *mut pg_sys::Node) -> Option<usize> {
    // SAFETY: a node's tag gives its type.
    let parameter = unsafe { ((*node).type_ == NodeTag::T_Param).then(|| &*node.cast::<pg_sys::Param>()) }?;
    (parameter.paramkind == pg_sys::ParamKind::PARAM_EXTERN).then(|| parameter.paramid as usize - 1)
}

/// The places of the parameters that are the query's `LIMIT` and `OFFSET`. None if one of those is computed.
///
/// # Safety
/// The query has been analyzed.
pub(super) unsafe fn limit_places(query: &pg_sys::Query) -> Option<[Option<usize>; 2]> {
    let mut places = [None; 2];
    for (place, mut node) in places.iter_mut().zip([query.limitCount, query.limitOffset]) {
        // SAFETY: null or an expression, whose tag gives its type. A cast has an argument.
        unsafe {
            if node
                .as_ref()
                .is_some_and(|node| node.type_ == NodeTag::T_FuncExpr)
            {
                let call = &*node.cast::<pg_sys::FuncExpr>();
                if call.funcformat == pg_sys::CoercionForm::COERCE_EXPLICIT_CALL
                    || call.args.as_ref()?.length != 1
                {
                    return None;
                }
                node = pg_sys::list_nth(call.args, 0).cast();
            }
            if node.as_ref().is_some_and(|node| node.type_ != NodeTag::T_Const) {
                *place = Some(place_of(node)?);
            }
        }
    }
    Some(places)
}

fn settings() -> u64 {
    if SETTINGS.with_borrow(Vec::is_empty) {
        SETTINGS.set(guc::variables(|name, flags| {
            flags & pg_sys::GUC_EXPLAIN != 0 || OUTPUT_SETTINGS.contains(&name)
        }));
    }
    let mut digest = FxHasher::default();
    SETTINGS.with_borrow(|all| all.iter().for_each(|variable| variable.hash(&mut digest)));
    digest.finish()
}
