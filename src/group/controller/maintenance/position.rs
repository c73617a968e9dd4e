//! The task that records the data's position in the state directory, so that a later start can detect stale data.

use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_model::group::WalEnd;

use super::due;
use crate::group::controller::View;
use crate::group::controller::log_throttle::log_once;
use crate::group::controller::observe::Observer;
use crate::group::rejoin::journal::{self, DataPosition, WalTail};
use crate::node::state_dir;
use crate::pg::server;
use crate::pg::thread::Job;
use crate::pg::wal::{self, files};

/// Between two writes of the data's position to the state directory.
const POSITION_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct PositionTask {
    /// The position as last recorded.
    reached: Option<DataPosition>,
    recorded_at: Option<Instant>,
    /// The thread that is writing the position.
    writer: Option<Job<Result<DataPosition, state_dir::Error>>>,
}

impl PositionTask {
    pub(super) fn step(&mut self, view: &View, observer: &Observer) {
        if let Some(writer) = self.writer.take_if(|writer| writer.is_finished()) {
            match writer.result() {
                Some(Ok(reached)) => self.reached = Some(reached),
                Some(Err(error)) => log_once(error.to_string()),
                None => log_once("could not record the WAL position in the state directory".to_owned()),
            }
        }
        let checkpoint = observer.checkpoint();
        let counts = view
            .local
            .as_ref()
            .is_some_and(|local| local.has_others() && !local.is_witness());
        let busy = self.writer.is_some();
        if busy || !counts || checkpoint.timeline.0 == 0 || !due(&mut self.recorded_at, POSITION_INTERVAL) {
            return;
        }
        if self.reached.is_none() {
            self.reached = journal::reached().ok().flatten();
        }
        let last = self.reached.as_ref();
        let mut reached = DataPosition {
            timeline: checkpoint.timeline.0,
            lsn: checkpoint.record.0,
            written: last.and_then(|last| last.written.clone()),
        };
        let end = end_to_record(view, reached.written.as_ref());
        if end.is_none() && last == Some(&reached) {
            return;
        }
        let (path, wal) = (journal::reached_path(), server::data_directory().join("pg_wal"));
        let size = wal::segment_size();
        let begun = Job::start(move || {
            if let Some(end) = end {
                reached.written = files::last_bytes(&wal, end, size).map(|bytes| WalTail {
                    timeline: end.timeline.0,
                    lsn: end.lsn.0,
                    bytes: bytes.to_vec(),
                });
            }
            journal::record_position(&path, &reached).map(|()| reached)
        });
        match begun {
            Ok(writer) => self.writer = Some(writer),
            Err(error) => log_once(error.to_string()),
        }
    }
}

/// The end of the WAL, if it can be recorded and has changed.
fn end_to_record(view: &View, last: Option<&WalTail>) -> Option<WalEnd> {
    let end = view.status.end;
    // During initial recovery the end is only the replay position.
    let knows = matches!(view.status.role, ServerRole::Primary | ServerRole::Standby);
    // After a segment switch the bytes before the end are padding, which may not be written yet.
    let switched = end.lsn.0.is_multiple_of(wal::segment_size());
    let changed = last.is_none_or(|last| last.end() != end);
    (knows && end.lsn.is_valid() && !switched && changed).then_some(end)
}
