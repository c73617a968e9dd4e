//! Checks that the members of the local group advance, and that its primary accepts commits.

use crate::node::prerequisites::Check;
use crate::pg::server;
use crate::shmem::{self, fence};
use crate::status::{self, NodeRow};

/// The name of a member's check of its own state. The primary's doctor has that finding already.
pub(super) const STATE: &str = "local node: state";

/// The finding for a member that answers but does not advance.
pub(super) fn stalled(name: String, row: &NodeRow) -> Option<Check> {
    let reason = row.last_error.as_deref().filter(|_| row.is_stalled)?;
    let effect = match row.role.as_str() {
        "primary" => {
            "It cannot be restarted cleanly; \"pg_ha switchover\" moves the writes to another member."
        }
        _ => {
            "It cannot take over. Under sync_strict, commits wait for it unless another standby confirms them."
        }
    };
    Some(Check::new(
        name,
        false,
        format!("stalled: {reason}"),
        "a member that advances",
        format!(
            "{effect} Check its disk, its link to the primary, and the processes at both ends of its stream: ps shows the \
             state D for a process that waits for the disk, and T for one that is stopped."
        ),
    ))
}

/// The findings on this member.
pub(super) fn own() -> Vec<Check> {
    let Some(row) = status::nodes().into_iter().find(|row| row.is_local) else {
        return Vec::new();
    };
    let failing = (row.state == "failing").then(|| {
        Check::new(
            STATE,
            false,
            format!("failing: {}", row.last_error.as_deref().unwrap_or_default()),
            "a member that can serve",
            "Remove the cause. A primary hands over by itself as soon as another member can take over.",
        )
    });
    let own = failing.or_else(|| stalled(STATE.to_owned(), &row));
    own.into_iter().chain(closed_fence()).collect()
}

fn closed_fence() -> Option<Check> {
    let reason = fence::closed(&shmem::area()?.fence).filter(|_| !server::in_recovery())?;
    Some(Check::new(
        "local node: commits",
        false,
        format!("refused: {}", reason.detail()),
        "accepted",
        "The findings on the other members name those that this one needs.",
    ))
}
