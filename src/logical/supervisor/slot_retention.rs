//! Slot retention: invalidates subscribers' slots that retain more WAL than `ha.max_slot_retained`, before the disk
//! fills.

use std::time::{Duration, Instant};

use pg_ha_replication::retention::{self, Slot, Verdict};
use pgrx::prelude::*;

use crate::guc;
use crate::node::events::{self, Severity};
use crate::pg::bgworker;
use crate::pg::error::Report;
use crate::pg::latch;
use crate::pg::slot::view::{self, Retaining};
use crate::pg::slot::{self};

/// Time between two checks while there is a limit, and while a reader is terminating.
const LOOK: Duration = Duration::from_secs(1);
const ENDING: Duration = Duration::from_millis(50);

/// The supervisor's state for slot retention.
#[derive(Default)]
pub(super) struct Retention {
    looked: Option<Instant>,
    complained: String,
}

impl Retention {
    /// Checks the slots if that is due, and invalidates those over the limit. Returns the time until the next check, or
    /// None if there is no limit.
    pub(super) fn tend(&mut self) -> Option<Duration> {
        let limit = guc::max_slot_retained()?;
        let since = self.looked.map_or(LOOK, |at| at.elapsed());
        if since < LOOK {
            return Some(LOOK - since);
        }
        let slots = match bgworker::read(view::retaining) {
            Ok(slots) => slots,
            Err(error) => {
                self.complain(format!("pg_ha could not read the replication slots: {error}"));
                self.looked = Some(Instant::now());
                return Some(LOOK);
            }
        };
        let mut ending = false;
        for slot in &slots {
            let seen = Slot {
                retained: slot.retained,
                reader: slot.reader,
                temporary: slot.temporary,
            };
            match retention::judge(seen, Some(limit)) {
                Verdict::Keep => {}
                Verdict::EndReader(process) => {
                    latch::terminate(process);
                    if slot.temporary {
                        tell(slot, limit);
                    } else {
                        ending = true;
                    }
                }
                Verdict::End => match slot::end(&slot.name) {
                    Ok(()) => tell(slot, limit),
                    // Its reader has reconnected, or the slot was dropped: the next check shows which.
                    Err(error) => {
                        self.complain(format!(
                            "pg_ha could not invalidate replication slot \"{}\": {error}",
                            slot.name
                        ));
                        ending = true;
                    }
                },
            }
        }
        self.looked = if ending { None } else { Some(Instant::now()) };
        Some(if ending { ENDING } else { LOOK })
    }

    fn complain(&mut self, what: String) {
        if self.complained != what {
            log!("{what}");
            self.complained = what;
        }
    }
}

fn tell(slot: &Retaining, limit: u64) {
    let what = format!(
        "replication slot \"{}\" was invalidated because it retained {} bytes of WAL",
        slot.name, slot.retained
    );
    let hint = if slot.temporary {
        "The table copy that used this slot will restart."
    } else {
        "Re-create the subscription on its node and resynchronize its tables. Until then the subscription fails, and \
         ha.status_slots shows the slot as lost."
    };
    Report::new(PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, what.clone())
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
