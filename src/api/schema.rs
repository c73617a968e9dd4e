//! `ha.sequence_set_kind`, `ha.snowflake_nextval` and `ha.schema_diff`.

use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::repset::sequences::require_user_sequence;
use super::{arguments, reject_in_recovery, require_local_node};
use crate::logical::schema_diff::{self, Difference};
use crate::logical::sequence::{self, Kind, snowflake};
use crate::node::catalog;
use crate::node::peer::groups;
use crate::pg::error::{Report, SqlResult};
use crate::pg::server;
use crate::pg::utility::as_extension_owner;
use crate::shmem;

pub(crate) fn sequence_set_kind(relation: Option<Oid>, kind: Option<String>) -> SqlResult<()> {
    let relation = require_user_sequence(Some(arguments::required("sequence", relation)?))?;
    let kind = match arguments::required("kind", kind)?.as_str() {
        "local" => Kind::Local,
        "interleaved" => Kind::Interleaved,
        other => {
            return Err(Report::new(
                Code::ERRCODE_INVALID_PARAMETER_VALUE,
                format!("invalid sequence kind \"{other}\""),
            )
            .detail("The kinds are \"local\" and \"interleaved\".")
            .hint("For ids that are ordered by time, make ha.snowflake_nextval() the column's default."));
        }
    };
    reject_in_recovery("change the kind of a sequence")?;
    // A sequence can be declared local before ha.cluster_create(), which would otherwise reject it.
    if kind == Kind::Interleaved {
        require_local_node()?;
    }
    sequence::set_kind(relation.oid, kind)
}

pub(crate) fn snowflake_nextval() -> SqlResult<i64> {
    reject_in_recovery("draw a snowflake id")?;
    let published = shmem::local_node().filter(|node| node.database_oid == server::database_oid());
    let node_id = match published {
        Some(node) => node.node_id.cast_signed(),
        None => as_extension_owner(require_local_node)?.node_id,
    };
    snowflake::next(node_id).ok_or_else(|| {
        Report::new(
            Code::ERRCODE_SEQUENCE_GENERATOR_LIMIT_EXCEEDED,
            "snowflake id is out of range",
        )
        .detail("Snowflake ids end in the year 2094.")
        .hint("Check the server's clock.")
    })
}

/// The differences from one node's group, or from all other groups, each with the name of the node or group.
pub(crate) fn schema_diff(node_name: Option<String>) -> SqlResult<Vec<(String, Difference)>> {
    require_local_node()?;
    let nodes = match node_name {
        None => groups::others()?,
        Some(name) => vec![catalog::by_name(&name)?.ok_or_else(|| {
            Report::new(
                Code::ERRCODE_UNDEFINED_OBJECT,
                format!("node \"{name}\" does not exist"),
            )
            .detail("This node knows no node of that name.")
            .hint("See ha.nodes for the known nodes.")
        })?],
    };
    let mut rows = Vec::new();
    for node in nodes {
        let differences = schema_diff::against(&mut groups::connect(&node)?.peer)?;
        rows.extend(
            differences
                .into_iter()
                .map(|difference| (node.node_name.clone(), difference)),
        );
    }
    Ok(rows)
}
