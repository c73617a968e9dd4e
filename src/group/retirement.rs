//! The [retirement](pg_ha_failover::retirement) of a group, as its sessions see and change it.

use std::time::Duration;

use pg_ha_failover::retirement::KEY;
pub(crate) use pg_ha_model::report::UPGRADE as ADVICE;

use crate::node::entries;
use crate::node::local::reject_in_recovery;
use crate::pg::error::{SqlResult, sentence};
use crate::shmem;
use crate::shmem::fence::{self, ClosedReason};

/// How long the controller may take to close the fence once it has applied the entry.
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the group is retired, if it is.
pub(crate) fn reason() -> Option<String> {
    entries::get(KEY)
}

/// Refuses a change of primary in a retired group.
pub(crate) fn reject() -> SqlResult<()> {
    reason().map_or(Ok(()), |reason| {
        Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot change the primary of a retired group"
        )
        .detail(sentence(&reason))
        .hint(ADVICE))
    })
}

/// Retires the group, and returns when this server, its confirmed primary, can acknowledge no further commit.
pub(crate) fn begin(reason: &str) -> SqlResult<()> {
    reject_in_recovery("retire a group")?;
    entries::set(KEY, Some(reason))?;
    // A server that was deposed before the entry has another reason.
    let is_fenced =
        || shmem::area().and_then(|area| fence::closed(&area.fence)) == Some(ClosedReason::Retired);
    if shmem::wait_until(FENCE_TIMEOUT, is_fenced) {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "the group was retired during a change of primary"
    )
    .detail("This server is not its confirmed primary.")
    .hint(ADVICE))
}

/// Lets the group have a writable primary again.
pub(crate) fn end() -> SqlResult<()> {
    entries::set(KEY, None)
}
