//! The findings of the monitor's last doctor, and their schedule.

use pg_ha_model::PgTimestamp;
use pg_ha_model::findings::Schedule;

use super::text::Text;
use crate::pg;

/// Longer findings are not stored.
const MAX_BYTES: usize = 32 << 10;

#[repr(C)]
pub(crate) struct Findings {
    pub(crate) schedule: Schedule,
    /// JSON; empty if there are none to show.
    pub(crate) report: Text<MAX_BYTES>,
    /// The monitor's next doctor is to renew them.
    pub(crate) is_wanted: bool,
}

/// `change` runs under a lightweight lock.
pub(crate) fn with<R: Default>(change: impl FnOnce(&mut Findings) -> R) -> R {
    super::area().map_or_else(R::default, |area| area.findings.write(change))
}

pub(crate) fn is_followed() -> bool {
    with(|findings| findings.schedule.is_followed())
}

/// Whether the monitor is to renew them now.
pub(crate) fn take_run() -> bool {
    let now = PgTimestamp(pg::now());
    with(|findings| {
        let is_due = findings.schedule.take_run(now);
        findings.is_wanted |= is_due;
        is_due
    })
}
