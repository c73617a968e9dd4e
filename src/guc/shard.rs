//! Settings of sharding.

use std::time::Duration;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::milliseconds;

static RESTORE_POINT_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(60_000);

pub(super) fn define() {
    GucRegistry::define_int_guc(
        c"ha.restore_point_interval",
        c"Sets the time between two restore points of a sharded cluster.",
        c"The coordinator makes them while it has backups configured. 0 turns them off.",
        &RESTORE_POINT_INTERVAL,
        0,
        86_400_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
}

/// `ha.restore_point_interval`, unless it is off.
pub(crate) fn restore_point_interval() -> Option<Duration> {
    Some(milliseconds(&RESTORE_POINT_INTERVAL)).filter(|interval| !interval.is_zero())
}
