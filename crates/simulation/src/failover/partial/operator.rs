//! The operator's planned operations, and the members' part in a planned restart.

use pg_ha_failover::restart::{RestartAction, RestartFacts, restart_action};
use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, RestartPlan};

use super::case::{Activity, Case, Failure};
use crate::failover::server::Role;
use crate::failover::sessions::Call;
use crate::failover::{World, node_id};

/// The time that a shutdown takes, and the most that it waits for a walsender and for any other process.
const SHUTDOWN: u64 = 300;
const SENDER_TIMEOUT: u64 = 3_000;
const STOP_TIMEOUT: u64 = 60_000;

impl World {
    /// Begins the case's activity, on a member that the fault does not affect.
    pub(super) fn begin_activity(&mut self, case: &Case) {
        let affected = case.affected();
        let Some(id) = self.ids().into_iter().find(|id| !affected.contains(id)) else {
            return;
        };
        let Some(primary) = self.nodes.get(&id).and_then(|node| node.state()?.confirmed()) else {
            return;
        };
        match case.activity {
            Activity::Nothing => {}
            Activity::Rebuild => self.rebuild(case.last_standby(), primary),
            Activity::Switchover => self.call(id, Call::Switchover(Some(node_id(1)))),
            Activity::AnySwitchover => self.call(id, Call::Switchover(None)),
            Activity::Restart => self.call(
                id,
                Call::Restart {
                    node: primary,
                    reinit: false,
                },
            ),
        }
    }

    fn rebuild(&mut self, id: NodeId, source: NodeId) {
        if let Some(server) = self.nodes.get_mut(&id).and_then(|node| node.server.as_mut()) {
            server.connected = None;
            server.role = Role::Rejoining {
                until: u64::MAX,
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
                    (node.stopping_since, node.run) = (None, node.run + 1);
                    self.crash(id, false, now + SHUTDOWN);
                }
                continue;
            }
            let facts = RestartFacts {
                run: node.run,
                prepared: Some(Ok(())),
                drained: true,
                ..RestartFacts::default()
            };
            let controller = node.core.as_ref();
            let controller = controller.filter(|_| node.controller_paused_until <= now);
            match controller.and_then(|controller| restart_action(controller.view(), &facts)) {
                Some(RestartAction::Update(plan)) => {
                    let expected = node.state().and_then(|state| state.entries.get(RestartPlan::KEY));
                    node.propose(Command::SetEntry {
                        key: RestartPlan::KEY.to_owned(),
                        expected: expected.map(str::to_owned),
                        value: Some(plan.to_string()),
                    });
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
