//! The operator's planned operations, made as the extension makes them.

use pg_ha_failover::SwitchoverStart;
use pg_ha_failover::restart::can_spare;
use pg_ha_failover::restart::restart_action;
use pg_ha_failover::restart::{RestartAction, RestartFacts};
use pg_ha_failover::switchover::switchover_start;
use pg_ha_model::group::{Command, RestartPlan};
use pg_ha_model::{Millis, NodeId, PgTimestamp};

use super::case::{Activity, Case};
use crate::failover::server::Role;
use crate::failover::{World, node_id};

/// The time that a shutdown takes, and the most that it waits for a walsender and for any other process.
const SHUTDOWN: u64 = 300;
const SENDER_TIMEOUT: u64 = 3_000;
const STOP_TIMEOUT: u64 = 60_000;

/// How far the operator's request has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Pending,
    Accepted,
    Refused,
}

impl World {
    /// Makes the request, which has been pending for `waited`, on a member whose controller answers.
    pub(super) fn request(&mut self, case: &Case, waited: Millis) -> Request {
        let affected = case.affected();
        let id = self.ids().into_iter().find(|id| !affected.contains(id));
        let Some(node) = id.and_then(|id| self.nodes.get_mut(&id)) else {
            return Request::Refused;
        };
        let (Some(state), Some(controller)) = (node.state(), &node.controller) else {
            return Request::Pending;
        };
        let Some(primary) = state.confirmed() else {
            return Request::Refused;
        };
        let command = match case.activity {
            Activity::Nothing => return Request::Accepted,
            Activity::Rebuild => {
                self.rebuild(case.last_standby(), primary);
                return Request::Accepted;
            }
            Activity::Switchover | Activity::AnySwitchover => {
                let target = (case.activity == Activity::Switchover).then(|| node_id(1));
                match switchover_start(controller.view(), target, waited) {
                    SwitchoverStart::Now => Command::BeginSwitchover {
                        epoch: state.epoch,
                        target,
                    },
                    SwitchoverStart::Later => return Request::Pending,
                    _ => return Request::Refused,
                }
            }
            Activity::Restart if can_spare(controller.view(), primary, false).is_err() => {
                return Request::Refused;
            }
            Activity::Restart => Command::SetEntry {
                key: RestartPlan::KEY.to_owned(),
                expected: None,
                value: Some(
                    RestartPlan::new(PgTimestamp(1), state.epoch.number, false, &[primary]).to_string(),
                ),
            },
        };
        node.propose(command);
        Request::Accepted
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
            let controller = node.controller.as_ref();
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
