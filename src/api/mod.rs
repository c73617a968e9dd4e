//! Entry points of the SQL functions, one module per subject. Each converts its arguments, calls its feature and raises
//! any error. The SQL declarations, with argument names, comments and grants, are written by hand in `sql/`. Text
//! arguments and results use the types of [`crate::pg::text`].
#![allow(
    clippy::type_complexity,
    reason = "pg_extern reads the columns from the signature itself"
)]

#[macro_use]
mod table_function;

mod arguments;
mod backup;
mod compare;
mod configuration;
mod conflict;
mod consistency;
mod ddl;
mod forced_promotion;
mod group;
mod import;
mod join;
mod large_object;
mod node;
mod repset;
mod residency;
mod router;
mod sequence;
mod shard;
mod status;
mod subscription;
mod tls;
mod wait;
