//! The task that watches a standby's stream from its upstream.

use std::time::{Duration, Instant};

use pg_ha_failover::relay::delivers;
use pg_ha_failover::{ServerRole, Upstream};
use pg_ha_model::group::WalEnd;
use pg_ha_model::{NodeId, Timeline};
use pgrx::prelude::*;

use super::due;
use crate::group::controller::View;
use crate::group::controller::observe::Observer;
use crate::group::{rejoin, restart};
use crate::pg::error::SqlResult;
use crate::pg::wal::{self, files};
use crate::pg::{config, server};

/// Between two reloads that make a standby retry its stream.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// A stream counts as established after this time.
const STEADY: Duration = Duration::from_millis(500);
/// A standby with an archive counts as stuck after this long without new WAL.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// A standby counts as stuck after this long without a stream; and the least time between its restarts.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct UpstreamTask {
    /// Since when this standby has been streaming.
    streaming: Option<Instant>,
    /// Since when this standby should stream and does not, and where its WAL ended then.
    pub(super) stuck: Option<(Instant, WalEnd)>,
    reloaded: Option<Instant>,
    restarted: Option<Instant>,
}

impl UpstreamTask {
    /// Handles a standby that does not stream although its upstream works. PostgreSQL waits long between
    /// attempts, and a reload makes it retry at once. A standby that has once targeted an abandoned timeline (whose
    /// primary failed before it was confirmed) never targets another. It must restart without that timeline's history
    /// file. Returns whether it must.
    pub(super) fn step(&mut self, view: &View, observer: &mut Observer) -> SqlResult<bool> {
        // A rewound server can replay all its WAL before it is consistent.
        let asks = view.status.role == ServerRole::Standby
            || view.status.role == ServerRole::Recovering && wal::end_is_known();
        let source = match view.status.upstream {
            Upstream::Node(node) if asks => Some(node),
            _ => None,
        };
        let is_confirmed = |node: &NodeId| view.state().is_some_and(|state| state.confirmed() == Some(*node));
        let recent = RELOAD_INTERVAL.max(view.heartbeat() * 3);
        let is_reachable = |node: &NodeId| {
            view.peer_status
                .get(node)
                .is_some_and(|peer| !peer.member_status.in_recovery && peer.at.elapsed() < recent)
        };
        let from_relay = source.is_some_and(|node| view.rules().is_some_and(|rules| delivers(rules, node)));
        let from_primary = source.filter(is_confirmed).filter(is_reachable).is_some();
        let should = (from_primary || from_relay) && !observer.is_delaying();
        observer.is_stuck = false;
        // A stream that the primary terminates at once keeps restarting, and does not count. Over a distant link such an
        // attempt takes long, so neither does one that asks for removed WAL.
        let is_futile = source.is_some_and(|node| is_before_oldest_wal(view, node));
        let streams = wal::receiver_streams() && !is_futile && {
            let since = *self.streaming.get_or_insert_with(Instant::now);
            since.elapsed() >= STEADY
        };
        if !wal::receiver_streams() {
            self.streaming = None;
        }
        if streams || !should {
            self.stuck = None;
            if streams {
                observer.wal_gone = None;
            }
            return Ok(false);
        }
        // WAL may still arrive from the archive.
        let end = view.status.end;
        let since = match self.stuck {
            Some((since, at)) if at == end => since,
            _ => Instant::now(),
        };
        if self.stuck.replace((since, end)).is_none() {
            // The primary has just come back, and opens only when it has standbys again.
            wal::wake_recovery();
        }
        if since.elapsed() < STUCK_TIMEOUT {
            if since.elapsed() >= RELOAD_INTERVAL && due(&mut self.reloaded, RELOAD_INTERVAL) {
                restart::reload();
            }
        } else if from_relay {
            // The rules fall back on the primary, whose WAL and history decide whether more is needed.
            observer.is_stuck = true;
        } else if source.is_some_and(|node| lacks_wal(view, node, since.elapsed())) {
            if observer.wal_gone != source {
                log!(
                    "pg_ha controller: WAL at {} has already been removed from the primary; this standby will be \
                     re-created from a new base backup",
                    end.lsn
                );
            }
            observer.wal_gone = source;
        } else if source.is_some_and(|node| targets_foreign_timeline(view, node))
            && due(&mut self.restarted, RESTART_INTERVAL)
        {
            log!("pg_ha controller: restarting the server because recovery targets an abandoned timeline");
            return rejoin::remove_foreign_timelines().map(|()| true);
        }
        Ok(false)
    }
}

/// Whether the primary has removed the WAL that this standby needs next.
fn lacks_wal(view: &View, primary: NodeId, waited: Duration) -> bool {
    let archive = !config::configured_value(c"restore_command").is_empty();
    (!archive || waited > ARCHIVE_TIMEOUT) && is_before_oldest_wal(view, primary)
}

/// Whether this server's WAL ends before the oldest that a member still has.
fn is_before_oldest_wal(view: &View, node: NodeId) -> bool {
    let peer = view.peer_status.get(&node);
    peer.is_some_and(|peer| peer.member_status.oldest_wal > view.status.end.lsn.0)
}

/// Whether this server has the history file of a later timeline that is not in the primary's history. A restart
/// does not fix the other obstacles to streaming, such as a missing pg_hba.conf entry or removed WAL.
fn targets_foreign_timeline(view: &View, primary: NodeId) -> bool {
    let Some((_, reported)) = view
        .local
        .as_ref()
        .and_then(|local| local.core.view().peer_status(primary))
    else {
        return false;
    };
    let own = view.status.end.timeline;
    let theirs = |timeline: Timeline| {
        reported.end.is_some_and(|end| end.timeline == timeline)
            || reported.timelines.iter().any(|past| past.timeline == timeline)
    };
    files::known_timelines(&server::data_directory().join("pg_wal"))
        .into_iter()
        .any(|timeline| timeline > own && !theirs(timeline))
}
