//! Slot retention: invalidates subscribers' slots that retain more WAL than `ha.max_slot_retained`, before the disk
//! fills.

use std::time::{Duration, Instant};

use pg_ha_replication::retention::{self, RetentionAction, SlotUsage};
use pgrx::prelude::*;

use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::lost_slot;
use crate::pg::bgworker;
use crate::pg::latch;
use crate::pg::slot::view::{self, Retaining};
use crate::pg::slot::{self};

/// Time between two checks while there is a limit, and while a reader is terminating.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const TERMINATE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The supervisor's state for slot retention.
#[derive(Default)]
pub(super) struct SlotRetention {
    checked_at: Option<Instant>,
    last_logged: String,
}

impl SlotRetention {
    /// Checks the slots if that is due, and invalidates those over the limit. Returns the time until the next check, or
    /// None if there is no limit.
    pub(super) fn maintain(&mut self) -> Option<Duration> {
        let limit = guc::max_slot_retained()?;
        let since = self.checked_at.map_or(POLL_INTERVAL, |at| at.elapsed());
        if since < POLL_INTERVAL {
            return Some(POLL_INTERVAL - since);
        }
        let slots = match bgworker::read(view::retaining) {
            Ok(slots) => slots,
            Err(error) => {
                self.log_once(format!("pg_ha could not read the replication slots: {error}"));
                self.checked_at = Some(Instant::now());
                return Some(POLL_INTERVAL);
            }
        };
        let mut ending = false;
        for slot in &slots {
            let usage = SlotUsage {
                retained: slot.retained,
                reader: slot.reader,
                temporary: slot.temporary,
            };
            match retention::decide(usage, Some(limit)) {
                RetentionAction::Keep => {}
                RetentionAction::TerminateReader(process) => {
                    latch::terminate(process);
                    if slot.temporary {
                        report_invalidated(slot, limit);
                    } else {
                        ending = true;
                    }
                }
                RetentionAction::Invalidate => match slot::invalidate(&slot.name) {
                    Ok(()) => report_invalidated(slot, limit),
                    // Its reader has reconnected, or the slot was dropped: the next check shows which.
                    Err(error) => {
                        self.log_once(format!(
                            "pg_ha could not invalidate replication slot \"{}\": {error}",
                            slot.name
                        ));
                        ending = true;
                    }
                },
            }
        }
        self.checked_at = if ending { None } else { Some(Instant::now()) };
        Some(if ending {
            TERMINATE_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        })
    }

    fn log_once(&mut self, what: String) {
        if self.last_logged != what {
            log!("{what}");
            self.last_logged = what;
        }
    }
}

fn report_invalidated(slot: &Retaining, limit: u64) {
    let what = format!(
        "replication slot \"{}\" was invalidated because it retained {} bytes of WAL",
        slot.name, slot.retained
    );
    let hint = if slot.temporary {
        "The table copy that used this slot will restart.".to_owned()
    } else {
        lost_slot::advice_for_slot(&slot.name)
    };
    report!(ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, what.clone())
        .detail(format!(
            "ha.max_slot_retained allows {limit} bytes. The slot's restart LSN was {} and its confirmed LSN was {}.",
            slot.restart,
            slot.confirmed.as_deref().unwrap_or("not set")
        ))
        .hint(hint)
        .warn();
    events::record(
        "slot_ended",
        Severity::Error,
        &what,
        serde_json::json!({
            "slot": slot.name, "retained_bytes": slot.retained, "limit_bytes": limit,
            "restart_lsn": slot.restart, "confirmed_flush_lsn": slot.confirmed, "temporary": slot.temporary,
        }),
    );
}
