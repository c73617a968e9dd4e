//! Entry points of the SQL functions for the schema mode and replicated DDL; see [`cluster`].
#![allow(unsafe_code)]

use pgrx::pg_extern;

use super::text;
use crate::api::cluster;
use crate::pg::error::or_raise;
use crate::pg::text::{Name, Text};

#[pg_extern(sql = false)]
fn cluster_create(node_name: Option<Name>, dsn: Option<Text>, region: Option<Text>) -> i32 {
    or_raise(cluster::cluster_create(text(node_name), text(dsn), text(region)))
}
