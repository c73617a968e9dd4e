//! Validation of `forward_origins`, the nodes whose changes a subscription receives in addition to the provider's own.

use pg_ha_replication::origin::forwarding::ALL;

use crate::node::peer::connection::{Peer, Purpose};
use crate::pg::error::{SqlResult, quoted_list};
use crate::pg::libpq::InterruptMode;

/// Rejects nodes that the provider does not know, the provider itself (always sent) and the local node (never sent).
pub(crate) fn require(
    wanted: &[String],
    known_there: &[String],
    provider: &str,
    local: &str,
) -> SqlResult<()> {
    let reject = |message: String, detail: String| {
        Err(report!(ERRCODE_INVALID_PARAMETER_VALUE, message)
            .detail(detail)
            .hint(format!(
                "Name nodes that \"{provider}\" subscribes to, or \"{ALL}\" for all origins."
            )))
    };
    for name in wanted.iter().filter(|name| *name != ALL) {
        if name == provider {
            return reject(
                format!("forward_origins cannot contain the provider \"{name}\""),
                "The provider's own changes are always sent.".to_owned(),
            );
        }
        if name == local {
            return reject(
                format!("forward_origins cannot contain the local node \"{name}\""),
                "A node's changes are never sent back to it.".to_owned(),
            );
        }
        if !known_there.contains(name) {
            return Err(report!(
                ERRCODE_UNDEFINED_OBJECT,
                "origin \"{name}\" is not known to provider \"{provider}\""
            )
            .detail(format!(
                "The provider knows nodes {}.",
                quoted_list(known_there.iter().map(String::as_str))
            ))
            .hint(format!(
                "Name nodes that \"{provider}\" subscribes to, or \"{ALL}\" for all origins."
            )));
        }
    }
    Ok(())
}

/// Like [`require`], for an existing subscription: fetches the node names from its provider.
pub(super) fn require_at(dsn: &str, wanted: &[String], provider: &str, local: &str) -> SqlResult<()> {
    if wanted.iter().all(|name| name == ALL) {
        return Ok(());
    }
    let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    let rows = peer.query("SELECT node_name::text FROM ha.nodes ORDER BY node_id", &[])?;
    let known: Vec<String> = rows.into_iter().flatten().flatten().collect();
    require(wanted, &known, provider, local)
}
