//! The operator's planned operations.

use super::case::{Activity, Case};
use crate::failover::sessions::Call;
use crate::failover::{World, node_id};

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
            Activity::Rebuild => self.rebuild(case.last_standby(), primary, u64::MAX),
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
}
