//! `ha.cluster_create`.

use super::node::{self, NewNode};
use crate::logical::catalog::schema_mode;
use crate::logical::ddl::sets;
use crate::logical::sequence;
use crate::pg::error::SqlResult;

/// Makes this database the first node of a cluster in schema mode `automatic`.
pub(crate) fn cluster_create(
    node_name: Option<String>,
    dsn: Option<String>,
    region: Option<String>,
) -> SqlResult<i32> {
    let node_id = node::node_create(NewNode {
        node_name,
        dsn,
        group_name: None,
        node_id: None,
        region,
        info: None,
    })?;
    sequence::interleave_all()?;
    sets::add_all_tables()?;
    schema_mode::set(true)?;
    Ok(node_id)
}
