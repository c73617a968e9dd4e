//! Settings of sharding.

use std::time::Duration;

settings! {
    RESTORE_POINT_INTERVAL: int(0, 86_400_000) = 60_000, c"ha.restore_point_interval", Sighup | UNIT_MS,
        c"Sets the time between two restore points of a sharded cluster.",
        c"The coordinator makes them while it has backups configured. 0 turns them off."
        => restore_point_interval: Option<Duration>;
}
