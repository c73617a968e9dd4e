//! The settings of lag control.

use std::time::Duration;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::milliseconds;
use crate::pg::config;

static MAX_LAG: GucSetting<i32> = GucSetting::<i32>::new(0);
static MAX_COMMIT_DELAY: GucSetting<i32> = GucSetting::<i32>::new(1000);
static SUBSCRIBER_IS_DELAYED: GucSetting<bool> = GucSetting::<bool>::new(false);

/// Defines these settings.
pub(super) fn define() {
    GucRegistry::define_int_guc(
        c"ha.max_lag",
        c"Slows commits down while a connected subscriber needs longer than this to catch up.",
        c"0 turns that off.",
        &MAX_LAG,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.max_commit_delay",
        c"Sets the longest time by which ha.max_lag delays one commit.",
        c"0 exempts the session.",
        &MAX_COMMIT_DELAY,
        0,
        i32::MAX,
        GucContext::Userset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_bool_guc(
        c"ha.subscriber_is_delayed",
        c"Tells a walsender that its subscription has an apply_delay.",
        c"The receiver sets it in its session, so that ha.max_lag ignores it.",
        &SUBSCRIBER_IS_DELAYED,
        GucContext::Userset,
        GucFlags::NO_SHOW_ALL,
    );
}

/// `ha.max_lag`; None if it is off.
#[inline]
pub(crate) fn max_lag() -> Option<Duration> {
    (config::value(&MAX_LAG) != 0).then(|| milliseconds(&MAX_LAG))
}

/// `ha.max_commit_delay`.
pub(crate) fn max_commit_delay() -> Duration {
    milliseconds(&MAX_COMMIT_DELAY)
}

/// `ha.subscriber_is_delayed`.
pub(crate) fn subscriber_is_delayed() -> bool {
    SUBSCRIBER_IS_DELAYED.get()
}
