//! The task that gets a standby past a [torn record](crate::pg::wal::torn_record).
//!
//! The standby's replay waits until the new timeline enters a certain segment. Commits may be waiting for that standby,
//! so the primary does not wait for them to fill the segments before it.

use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_model::Lsn;

use super::due;
use crate::group::controller::View;
use crate::group::controller::log_throttle::log_once;
use crate::pg::slot::logical;
use crate::pg::wal::files::archiver;
use crate::pg::wal::{self, torn_record};

/// Between two switches of the segment, or two calls to the walreceiver.
const INTERVAL: Duration = Duration::from_millis(50);
/// No record is longer.
const MAX_RECORD: u64 = 1 << 30;

#[derive(Debug, Default)]
pub(super) struct TornRecordTask {
    acted_at: Option<Instant>,
}

impl TornRecordTask {
    /// Returns whether a standby waits.
    pub(super) fn step(&mut self, view: &View) -> bool {
        match view.status.role {
            ServerRole::Primary => self.enter_awaited_segment(view),
            ServerRole::Standby | ServerRole::Recovering => self.retry_stream(view),
            _ => false,
        }
    }

    fn enter_awaited_segment(&mut self, view: &View) -> bool {
        let flushed = view.status.end.lsn.0;
        let awaited = view
            .peer_status
            .iter()
            .filter(|(node, _)| view.is_responsive(**node))
            .filter_map(|(_, peer)| peer.member_status.awaited_segment)
            .filter(|segment| (flushed..flushed + MAX_RECORD).contains(segment))
            .max();
        let Some(awaited) = awaited else { return false };
        if due(&mut self.acted_at, INTERVAL) {
            if wal::end_of_records() < awaited
                && let Err(error) = archiver::switch_segment()
            {
                log_once(error.to_string());
            }
            logical::log_running_transactions();
            wal::flush_soon(Lsn(wal::end_of_records()));
        }
        true
    }

    /// A walreceiver that has found its upstream behind it would look again only after `wal_retrieve_retry_interval`.
    fn retry_stream(&mut self, view: &View) -> bool {
        let Some(awaited) = torn_record::awaited_segment() else {
            return false;
        };
        let is_written = view
            .peer_status
            .values()
            .any(|peer| !peer.member_status.in_recovery && peer.member_status.lsn > awaited.0);
        if is_written && due(&mut self.acted_at, INTERVAL) {
            wal::wake_receiver();
        }
        is_written
    }
}
