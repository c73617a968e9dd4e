//! What a query uses, before it is planned.

use std::ffi::{c_int, c_void};
use std::ptr::null_mut;

use pgrx::pg_sys::{self, Oid};

use super::relation;
use super::utility::members;

pub(crate) struct Dependencies {
    /// The users' relations that it reads anywhere. A constant of type `oid` or `regclass` counts too.
    pub(crate) relations: Vec<Oid>,
    /// The functions that it calls and that are not built in, by the hash values of their OIDs. No two OIDs have the same.
    functions: Vec<u32>,
}

impl Dependencies {
    /// Whether it calls a function other than `except` that is not built in, also through an operator or a cast.
    pub(crate) fn calls_functions(&self, except: Option<Oid>) -> bool {
        let (cache, none) = (
            pg_sys::SysCacheIdentifier::PROCOID as c_int,
            pg_sys::Datum::from(0),
        );
        // SAFETY: the key of this cache is one OID.
        let except =
            except.map(|oid| unsafe { pg_sys::GetSysCacheHashValue(cache, oid.into(), none, none, none) });
        self.functions.iter().any(|hash| Some(*hash) != except)
    }

    /// # Safety
    /// In a transaction; the query has been rewritten.
    pub(crate) unsafe fn of(query: *mut pg_sys::Query) -> Dependencies {
        let (mut relations, mut others, mut has_policies) = (null_mut(), null_mut(), false);
        // SAFETY: the first list holds OIDs, and the second says what else the query depends on that is not built in.
        unsafe {
            pg_sys::extract_query_dependencies(query.cast(), &mut relations, &mut others, &mut has_policies);
            let count = relations.as_ref().map_or(0, |list| list.length);
            let relations = (0..count).map(|position| pg_sys::list_nth_oid(relations, position));
            Dependencies {
                relations: relations.filter(|it| relation::is_users(*it)).collect(),
                functions: members(others)
                    .map(|item| &*item.cast::<pg_sys::PlanInvalItem>())
                    .filter(|item| item.cacheId == pg_sys::SysCacheIdentifier::PROCOID as c_int)
                    .map(|item| item.hashValue)
                    .collect(),
            }
        }
    }
}

/// The users' relations in a query's FROM clause, and in those of the subqueries and views there.
///
/// # Safety
/// In a transaction; the query has been rewritten.
pub(crate) unsafe fn from_relations(query: &pg_sys::Query) -> Vec<Oid> {
    let mut found = Vec::new();
    // SAFETY: the range table holds entries, each with null or a query.
    unsafe {
        for entry in members(query.rtable).map(|entry| &*entry.cast::<pg_sys::RangeTblEntry>()) {
            found.extend(Some(entry.relid).filter(|it| relation::is_users(*it)));
            found.extend(
                entry
                    .subquery
                    .as_ref()
                    .map(|inner| from_relations(inner))
                    .unwrap_or_default(),
            );
        }
    }
    found
}

/// The functions that a query calls anywhere, also through an operator or a cast.
///
/// # Safety
/// In a transaction; the query has been rewritten.
pub(crate) unsafe fn functions(query: *mut pg_sys::Query) -> Vec<Oid> {
    /// Not guarded: it raises nothing.
    unsafe extern "C-unwind" fn note(function: Oid, found: *mut c_void) -> bool {
        // SAFETY: the list below.
        unsafe { (*found.cast::<Vec<Oid>>()).push(function) };
        false
    }
    let mut found: Vec<Oid> = Vec::new();
    // SAFETY: the server passes the list on to `note`.
    unsafe {
        super::redirect::each_node(query, &mut |node| {
            pg_sys::check_functions_in_node(node, Some(note), (&raw mut found).cast());
        });
    }
    found
}
