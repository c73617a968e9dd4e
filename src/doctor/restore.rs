//! The finding of a primary whose group accepts no writes because it is being restored.

use pg_ha_model::group::RestoreAttempt;

use crate::node::entries;
use crate::node::prerequisites::Check;
use crate::pg::server;

pub(super) fn check() -> Option<Check> {
    let attempt = RestoreAttempt::parse(&entries::get(RestoreAttempt::KEY)?)?;
    (attempt.stops_writes() && !server::in_recovery()).then(|| {
        Check::new(
            "restore of the group",
            false,
            "a restore has stopped the group's writes".to_owned(),
            "a group in service",
            "If \"pg_ha restore --group\" has been interrupted, run it again, or with --cancel on any member's host.",
        )
    })
}
