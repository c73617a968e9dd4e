//! `ha.commit_position` and `ha.wait_for_position`: a client that moves to another node reads what it has seen so far.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::{Lsn, NodeId};
use pg_ha_replication::consistency::position::Position;
use pgrx::PgSqlErrorCode as Code;

use super::deadlock::{Awaited, DeadlockCheck};
use crate::logical::catalog::ddl_jobs;
use crate::logical::catalog::{origins, worker_config};
use crate::logical::ddl::privileged;
use crate::node::local::require_origin;
use crate::pg::error::{Report, SqlResult};
use crate::pg::origin::Origin;
use crate::pg::snapshot_exemption::Exemption;
use crate::pg::{latch, origin, server, spi, wal};
use crate::shmem::subscription;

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
    fn visible(&self) -> u64 {
        match server::in_recovery() {
            true => self.durable(),
            false => {
                subscription::find(self.subscription_id).map_or(0, |stream| stream.applied_lsn.load(Acquire))
            }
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
    let own = match server::in_recovery() {
        true => wal::replayed(),
        false => {
            let marker = origin::log_message(spi::SYNC_MESSAGE, "", false);
            server::flush_wal(marker);
            Lsn(marker)
        }
    };
    let others = sources
        .iter()
        .map(|source| (source.origin, Lsn(source.durable())));
    Ok(Position(std::iter::once((here, own)).chain(others).collect()).to_string())
}

/// Returns false after the timeout.
pub(crate) fn wait_for_position(text: &str, timeout: Option<Duration>) -> SqlResult<bool> {
    let invalid = |detail: String| {
        Report::new(Code::ERRCODE_INVALID_PARAMETER_VALUE, "invalid commit position")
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
        Some(source) => source.visible() >= lsn.0,
        None => !server::in_recovery() || wal::replayed() >= *lsn,
    };
    let _exemption = (!ddl_jobs::are_supported()).then(Exemption::take);
    let (started, mut deadlocks) = (Instant::now(), DeadlockCheck::new());
    while !awaited.iter().all(has_reached) {
        let left = timeout.map_or(Duration::MAX, |timeout| timeout.saturating_sub(started.elapsed()));
        if left.is_zero() {
            return Ok(false);
        }
        if timeout.is_none() {
            deadlocks.run(Awaited::Position)?;
        }
        latch::pause(
            (started.elapsed() / 8)
                .clamp(Duration::from_millis(1), Duration::from_millis(50))
                .min(left),
        );
    }
    Ok(true)
}
