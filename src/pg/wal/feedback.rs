//! The walreceiver's [fresher feedback](pg_ha_failover::slots::feedback).

use pg_ha_failover::slots::feedback::{Feedback, Horizon, REPORT_BYTES};
use pgrx::pg_sys;

use crate::pg::process_cell::ProcessCell;

static FEEDBACK: ProcessCell<Feedback> = ProcessCell::new(Feedback::NONE);

/// The report that is to follow a message to the upstream. Only a walreceiver that sends feedback itself gets any.
pub(super) fn after(message: &[u8]) -> Option<[u8; REPORT_BYTES]> {
    let mut feedback = FEEDBACK.get();
    let report = feedback.after(message, horizon);
    FEEDBACK.set(feedback);
    report
}

fn horizon() -> Horizon {
    let (mut xmin, mut catalog_xmin) = (0.into(), 0.into());
    // SAFETY: what the walreceiver itself calls for its report, once hot standby is active. It holds no lock while it
    // sends, and neither function raises an error.
    let next = unsafe {
        pg_sys::GetReplicationHorizons(&raw mut xmin, &raw mut catalog_xmin);
        pg_sys::ReadNextFullTransactionId()
    };
    Horizon {
        xmin: xmin.into(),
        catalog_xmin: catalog_xmin.into(),
        next: next.value,
    }
}
