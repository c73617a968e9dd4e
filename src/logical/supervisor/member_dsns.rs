//! Copies members' DSNs from the group's log to `ha.node_catalog`. A DSN that was set without a quorum could not be
//! committed there.

use std::time::{Duration, Instant};

use crate::node::catalog::{self, Node};
use crate::node::passwords::{self, Place};
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, spi};
use crate::shmem::mailbox::request;
use crate::shmem::{self, fence};

const RETRY: Duration = Duration::from_millis(500);

/// The supervisor's state for this task.
#[derive(Default)]
pub(super) struct MemberDsns {
    /// The catalog generation at which both agreed. The controller raises it when the group's DSNs change.
    compared: Option<u64>,
    tried_at: Option<Instant>,
}

impl MemberDsns {
    /// Updates the catalog if necessary. Returns when to try again.
    pub(super) fn maintain(&mut self, generation: u64) -> Option<Duration> {
        let area = shmem::area()?;
        if self.compared == Some(generation) || !shmem::is_group_of_several() {
            return None;
        }
        if fence::closed(&area.fence).is_some() || self.tried_at.is_some_and(|at| at.elapsed() < RETRY) {
            return Some(RETRY);
        }
        self.tried_at = Some(Instant::now());
        // A session may hold the lock, or the fence may close.
        let Ok(Ok(changed)) = bgworker::in_transaction(update) else {
            return Some(RETRY);
        };
        self.compared = Some(generation);
        if changed {
            shmem::catalog_changed();
        }
        None
    }
}

fn update() -> SqlResult<bool> {
    if outdated()?.is_empty() {
        return Ok(false);
    }
    spi::execute(
        "LOCK TABLE ha.node_catalog IN SHARE ROW EXCLUSIVE MODE NOWAIT",
        &[],
    )?;
    // ha.node_set changes the group while it holds this lock, so only a comparison under the lock counts.
    for node in outdated()? {
        spi::execute(
            "UPDATE ha.node_catalog SET dsn = $2 WHERE node_id = $1",
            &[node.node_id.into(), node.concealed()?.dsn.into()],
        )?;
    }
    Ok(true)
}

/// The members whose DSN differs, with that of the group.
fn outdated() -> SqlResult<Vec<Node>> {
    let members = request::members()?;
    let with_group_dsn = |node: Node| {
        let member = members.iter().find(|member| member.name == node.node_name)?;
        let dsn = passwords::reveal(Place::Node, &member.dsn);
        let differs = !member.repairing && !dsn.is_empty() && dsn != node.dsn;
        (differs && members.len() > 1).then_some(Node { dsn, ..node })
    };
    Ok(catalog::all()?.into_iter().filter_map(with_group_dsn).collect())
}
