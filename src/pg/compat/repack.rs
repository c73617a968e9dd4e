//! The statement `CLUSTER`, which from PostgreSQL 19 on is a form of `REPACK`.

use std::ffi::{CStr, c_char};

use pgrx::pg_sys;
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
use pgrx::pg_sys::{ClusterStmt as Node, NodeTag::T_ClusterStmt as NODE_TAG};
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
use pgrx::pg_sys::{NodeTag::T_RepackStmt as NODE_TAG, RepackStmt as Node};

use crate::pg::utility::{ParseNode, find_table, members};

const HAS_CONCURRENTLY: bool = cfg!(not(any(
    feature = "pg15",
    feature = "pg16",
    feature = "pg17",
    feature = "pg18"
)));

/// The parse node of either statement.
#[repr(transparent)]
pub(crate) struct Repack(Node);

// SAFETY: it has the layout of the struct that the tag is named after.
unsafe impl ParseNode for Repack {
    const TAG: pg_sys::NodeTag = NODE_TAG;
}

impl Repack {
    /// The table that it names, if that exists. In a transaction.
    pub(crate) fn find_table(&self) -> Option<pg_sys::Oid> {
        // SAFETY: null, or a node of the same parse tree.
        unsafe {
            let named = self.0.relation.as_mut()?;
            #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
            let named = named.relation;
            find_table(named)
        }
    }

    /// Null if it names none.
    pub(crate) fn index_name(&self) -> *mut c_char {
        self.0.indexname
    }

    /// Raises if the option's value is no Boolean.
    pub(crate) fn is_concurrent(&self) -> bool {
        // SAFETY: the options are a list of DefElem, each with a name. As in the server, the last one counts.
        let is_chosen = || unsafe {
            members(self.0.params)
                .map(|option| option.cast::<pg_sys::DefElem>())
                .filter(|option| CStr::from_ptr((**option).defname) == c"concurrently")
                .last()
                .is_some_and(|option| pg_sys::defGetBoolean(option))
        };
        HAS_CONCURRENTLY && is_chosen()
    }
}
