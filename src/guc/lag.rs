//! The settings of lag control.

use std::time::Duration;

settings! {
    MAX_LAG: int(0, i32::MAX) = 0, c"ha.max_lag", Sighup | UNIT_MS,
        c"Slows commits down while a connected subscriber needs longer than this to catch up.",
        c"0 turns that off."
        => max_lag: Option<Duration>;

    MAX_COMMIT_DELAY: int(0, i32::MAX) = 1000, c"ha.max_commit_delay", Userset | UNIT_MS,
        c"Sets the longest time by which ha.max_lag delays one commit.",
        c"0 exempts the session."
        => max_commit_delay: Duration;

    SUBSCRIBER_IS_DELAYED: bool = false, c"ha.subscriber_is_delayed", Userset | NO_SHOW_ALL,
        c"Tells a walsender that its subscription has an apply_delay.",
        c"The receiver sets it in its session, so that ha.max_lag ignores it."
        => subscriber_is_delayed: bool;
}
