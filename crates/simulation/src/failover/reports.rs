//! Reports: long queries on a standby that hold up its WAL replay, and with it a promotion and the start of a stream. A
//! standby that the group needs must not stay without a stream for long.

use pg_ha_model::group::{RaftRole, SyncPolicy};
use pg_ha_model::{Lsn, NodeId};

use super::World;
use super::server::Role;

/// How long a report runs unless it is canceled.
const DURATION: u64 = 25_000;
/// How long the controller lets it hold up what the group waits for.
const CANCEL_AFTER: u64 = 500;
/// For how long the group may lack a vote or a copy of its commits because of it.
const LONGEST_HARM: u64 = 8_000;

/// A running report.
#[derive(Debug, Clone, Copy)]
pub(super) struct Report {
    since: u64,
    /// Where replay stands.
    pub(super) replayed: Lsn,
    harmless_at: u64,
}

impl World {
    pub(super) fn begin_report(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let standby = node.server.as_ref().filter(|server| server.role == Role::Standby);
        node.report = standby.map(|server| Report {
            since: self.now,
            replayed: server.end().lsn,
            harmless_at: self.now,
        });
    }

    /// Ends, cancels and checks a member's report.
    pub(super) fn watch_report(&mut self, id: NodeId) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let (Some(report), Some(server)) = (&mut node.report, &node.server) else {
            return;
        };
        let is_needed = self.checks.global.as_ref().is_some_and(|(_, state)| {
            let is_alone = state.settings.sync_policy != SyncPolicy::Async
                && state.coverage.iter().all(|rule| rule.required == 0);
            let own = state.members.get(&id).filter(|own| state.should_vote(own));
            own.is_some_and(|own| {
                is_alone || own.raft_role == RaftRole::Learner || state.primary() == Some(id)
            })
        });
        if !is_needed || server.connected.is_some() {
            report.harmless_at = now;
        } else if now - report.harmless_at > LONGEST_HARM {
            self.checks
                .violated(format!("a report keeps {id} from the group, which needs it"));
        }
        let is_awaited = node
            .core
            .as_ref()
            .is_some_and(|core| core.rules().awaits_replay().is_some());
        if server.role != Role::Standby
            || now - report.since >= if is_awaited { CANCEL_AFTER } else { DURATION }
        {
            node.report = None;
        }
    }
}
