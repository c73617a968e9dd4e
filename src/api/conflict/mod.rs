//! SQL functions for conflict rules, the quarantine and table rewrites.

pub(crate) mod quarantine;
pub(crate) mod rules;
pub(crate) mod table_rewrite;
