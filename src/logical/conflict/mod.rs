//! How conflicts on a table are resolved.

pub(crate) mod rules;
