//! `ha.commit_position` and `ha.wait_for_position`: a client that moves to another node reads what it has seen so far.

use std::time::Duration;

use pg_ha_model::{Lsn, NodeId};
use pg_ha_replication::consistency::position::Position;

use super::deadlock::{Awaited, DeadlockCheck};
use crate::logical::catalog::{origins, worker_config};
use crate::logical::ddl::privileged;
use crate::logical::wait::position;
use crate::node::local::require_origin;
use crate::pg::error::SqlResult;
use crate::pg::origin::Origin;
use crate::pg::{server, spi, wal};

/// A group whose changes arrive here.
struct Source {
    origin: NodeId,
    subscription_id: i32,
    /// Where its subscription began, and the replication origin of what has been applied since.
    start: u64,
    progress: Option<Origin>,
}

impl Source {
    fn durable(&self) -> u64 {
        self.progress.map_or(0, Origin::progress).max(self.start)
    }

    /// An origin's progress advances a moment before the commit is visible, except on a standby.
    fn is_visible(&self, lsn: Lsn) -> bool {
        if server::in_recovery() {
            self.durable() >= lsn.0
        } else {
            position::is_applied(self.subscription_id, lsn.0)
        }
    }
}

/// This group's id, the other groups, and the ids of those that have parted.
fn sources() -> SqlResult<(NodeId, Vec<Source>, Vec<i32>)> {
    privileged(|| {
        let mut sources = Vec::new();
        for subscription in worker_config::subscriptions(None)? {
            let origin = NodeId::new(subscription.provider_node.unsigned_abs())?;
            let progress = origins::find(origin, &subscription.provider_uid)?;
            sources.push(Source {
                origin,
                subscription_id: subscription.id,
                start: subscription.start_after(0),
                progress,
            });
        }
        let parted = spi::read("SELECT node_id FROM ha.parted_nodes", &[], |row| row.get(1))?;
        Ok((
            NodeId::new(require_origin()?.node_id.unsigned_abs())?,
            sources,
            parted,
        ))
    })
}

/// A position that follows everything that this node has committed or applied.
pub(crate) fn commit_position() -> SqlResult<String> {
    let (here, sources, _) = sources()?;
    let own = if server::in_recovery() {
        wal::replayed()
    } else {
        Lsn(position::write_marker())
    };
    let others = sources
        .iter()
        .map(|source| (source.origin, Lsn(source.durable())));
    Ok(Position(std::iter::once((here, own)).chain(others).collect()).to_string())
}

/// Returns false after the timeout.
pub(crate) fn wait_for_position(text: &str, timeout: Option<Duration>) -> SqlResult<bool> {
    let invalid = |detail: String| {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid commit position")
            .detail(detail)
            .hint("Pass what ha.commit_position() has returned in this database, on a node of the same cluster.")
    };
    let Position(parts) = text
        .parse()
        .map_err(|_| invalid("It is not a list of groups and LSNs.".to_owned()))?;
    let (here, sources, parted) = sources()?;
    let mut awaited = Vec::new();
    for (origin, lsn) in parts {
        match sources.iter().find(|source| source.origin == origin) {
            Some(source) => awaited.push((Some(source), lsn)),
            None if origin == here => awaited.push((None, lsn)),
            None if parted.contains(&origin.get().into()) => {}
            None => {
                return Err(invalid(format!(
                    "This node receives no changes of node {origin}."
                )));
            }
        }
    }
    let has_reached = |(source, lsn): &(Option<&Source>, Lsn)| match source {
        Some(source) => source.is_visible(*lsn),
        None => !server::in_recovery() || wal::replayed() >= *lsn,
    };
    let mut deadlocks = DeadlockCheck::new();
    position::wait(timeout, || {
        let is_reached = awaited.iter().all(has_reached);
        if !is_reached && timeout.is_none() {
            deadlocks.run(Awaited::Position)?;
        }
        Ok(is_reached)
    })
}
