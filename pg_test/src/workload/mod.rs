//! Workloads: schemas, and clients that write to them.

pub(crate) mod all_types;
pub(crate) mod client;
pub(crate) mod list_append;
pub(crate) mod one_way_schema;
pub(crate) mod random_schema;
pub(crate) mod tpcb;
