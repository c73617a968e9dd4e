//! The members' part in a planned restart or rebuild.

use pg_ha_failover::restart::{RestartAction, RestartFacts, restart_action};
use pg_ha_failover::{ServerRole, Upstream};
use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, GroupState, RestartPlan};

use super::World;
use super::partial::Failure;
use super::server::Role;

/// The time that a shutdown takes, and the most that it waits for a walsender and for any other process.
const SHUTDOWN: u64 = 300;
const SENDER_TIMEOUT: u64 = 3_000;
const STOP_TIMEOUT: u64 = 60_000;

impl World {
    /// The member begins a base backup, which takes until this time.
    pub(super) fn rebuild(&mut self, id: NodeId, source: NodeId, until: u64) {
        if let Some(server) = self.nodes.get_mut(&id).and_then(|node| node.server.as_mut()) {
            (server.connected, server.upstream) = (None, Upstream::Detached);
            server.role = Role::Rejoining {
                until,
                source,
                clone: true,
            };
        }
    }

    /// Lets each member do its part of a planned restart.
    pub(super) fn restart_as_planned(&mut self) {
        let now = self.now;
        for id in self.ids() {
            let senders_hang = self.ids().into_iter().any(|other| self.stream_hangs(other));
            let Some(node) = self.nodes.get_mut(&id).filter(|node| node.runs(now)) else {
                continue;
            };
            if let Some(since) = node.stopping_since {
                let takes = match (node.blocks_shutdown(), senders_hang) {
                    // The process that watches the shutdown lets a stopped one continue.
                    (true, _) if node.fails(&[Failure::Checkpointer]) => SENDER_TIMEOUT,
                    (true, _) => STOP_TIMEOUT,
                    (false, true) => SENDER_TIMEOUT,
                    (false, false) => SHUTDOWN,
                };
                if now - since >= takes {
                    self.crash(id, false, now + SHUTDOWN);
                }
                continue;
            }
            let facts = RestartFacts {
                run: node.run,
                data: node.server.as_ref().map_or(0, |server| server.clones),
                prepared: Some(Ok(())),
                drained: true,
                ..RestartFacts::default()
            };
            let controller = node.core.as_ref();
            let controller = controller
                .filter(|core| node.is_responsive(now) && core.view().server_role() != ServerRole::Rejoining);
            match controller.and_then(|controller| restart_action(controller.view(), &facts)) {
                Some(RestartAction::Update(plan)) => {
                    let expected = node.state().and_then(|state| state.entries.get(RestartPlan::KEY));
                    node.propose(Command::SetEntry {
                        key: RestartPlan::KEY.to_owned(),
                        expected: expected.map(str::to_owned),
                        value: Some(plan.to_string()),
                    });
                }
                Some(RestartAction::Stop)
                    if node
                        .state()
                        .and_then(GroupState::restart_plan)
                        .is_some_and(|plan| plan.reinit) =>
                {
                    if let Some(source) = node.state().and_then(GroupState::confirmed) {
                        let until = now + 200 + self.random.below(4_000) as u64;
                        self.rebuild(id, source, until);
                    }
                }
                Some(RestartAction::Stop) => {
                    node.end_controller();
                    (node.fence, node.stopping_since) = (None, Some(now));
                }
                _ => {}
            }
        }
    }
}
