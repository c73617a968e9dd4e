//! The controller's part in the [superusers of a witness](crate::group::superusers): it wakes the processes that act.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_model::group::{GroupState, MemberKind};

use super::View;
use super::exchange::LocalMember;
use crate::group::superusers::ENTRY;
use crate::node::entries;
use crate::pg::access_changes;
use crate::pg::standby_worker::StandbyWorker;
use crate::shmem::{self, databases};

/// Between two attempts at the same entry.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct SuperuserTask {
    /// On the primary: the count of changes to roles, and that of the members that need them, when the supervisor was last woken.
    noticed: Option<(u64, usize)>,
    /// On a witness: the last start of its worker.
    attempt: Option<Attempt>,
}

struct Attempt {
    entry: String,
    worker: StandbyWorker,
    at: Instant,
    /// The count of the worker's successes before it.
    successes: u32,
}

impl SuperuserTask {
    pub(super) fn step(&mut self, view: &View) {
        let Some(area) = shmem::area() else { return };
        let is_current = match (&view.local, view.state()) {
            (Some(local), Some(state)) if local.is_witness() => {
                // A new member replays the log from its beginning, whose passwords are older than its own.
                let is_added = state
                    .members
                    .get(&local.me.node)
                    .is_some_and(|own| own.id == local.me);
                let entry = state.entries.get(ENTRY).filter(|_| is_added);
                entry.is_none_or(|entry| self.follow(entry, area.superusers_followed.load(Relaxed)))
                    && has_caught_up(view, local)
            }
            (_, Some(state)) if view.status.role == ServerRole::Primary => {
                self.wake_supervisor(state);
                true
            }
            _ => true,
        };
        if is_current {
            area.awaits_superusers.store(false, Relaxed);
        }
    }

    fn wake_supervisor(&mut self, state: &GroupState) {
        let followers = state
            .members
            .values()
            .filter(|member| member.kind == MemberKind::Witness || state.is_delayed(member.id.node));
        let present = (access_changes::count(), followers.count());
        if self.noticed.replace(present) != Some(present)
            && present.1 > 0
            && let Some(database) = databases::first()
        {
            database.wake_supervisor();
        }
    }

    /// Starts the worker if that is due. Returns whether the witness has applied this entry.
    fn follow(&mut self, entry: &str, successes: u32) -> bool {
        if let Some(last) = &self.attempt {
            if last.entry == entry && last.successes != successes {
                return true;
            }
            if last.worker.is_alive() || last.entry == entry && last.at.elapsed() < RETRY_INTERVAL {
                return false;
            }
        }
        // The worker reads the mirror.
        if entries::get(ENTRY).as_deref() == Some(entry) {
            let worker = StandbyWorker::start("pg_ha superusers", "pg_ha_superusers_main", 0);
            self.attempt = worker.map(|worker| Attempt {
                entry: entry.to_owned(),
                worker,
                at: Instant::now(),
                successes,
            });
        }
        false
    }
}

/// Whether some member with data answers, and none of those has applied more of the group's log than this one.
fn has_caught_up(view: &View, local: &LocalMember) -> bool {
    let answering = view
        .peer_status
        .iter()
        .filter(|(node, _)| view.is_responsive(**node));
    let furthest = answering
        .filter_map(|(_, peer)| Some(peer.member_status.limits.as_ref()?.applied))
        .max();
    furthest.is_some_and(|index| index <= local.core.consensus().applied())
}
