//! The supervisor's [roll call](crate::node::peer::roll_call) to the members of each group from which no stream arrives.

use std::collections::HashMap;
use std::time::Duration;

use pg_ha_model::roll_call::CALL_OF_OTHER_GROUP;

use super::Supervised;
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::node::catalog::{self, Node};
use crate::node::identity::Identity;
use crate::node::peer::roll_call::{INTERVAL, RollCall};
use crate::pg::bgworker;
use crate::shmem::{Status, layout};

#[derive(Default)]
pub(super) struct AbsentGroups {
    calls: RollCall,
    /// All nodes, and the generation of the catalogs in which they were read.
    nodes: Vec<Node>,
    generation: Option<u64>,
}

impl AbsentGroups {
    /// Calls the groups whose subscriptions are down. Returns when to do so again.
    pub(super) fn maintain(
        &mut self,
        database: &layout::Database,
        identity: &Identity,
        generation: u64,
        planned: &[PlannedSubscription],
        supervised: &HashMap<i32, Supervised>,
    ) -> Option<Duration> {
        let is_down = |it: &Supervised| database.subscriptions[it.shmem_index].status() == Status::Down;
        let down = planned
            .iter()
            .filter(|it| supervised.get(&it.id).is_some_and(is_down));
        let providers = Vec::from_iter(down.map(|subscription| subscription.provider_node));
        if providers.is_empty() {
            return None;
        }
        if self.generation != Some(generation) {
            // The supervisor reports catalogs that it cannot read.
            self.nodes = bgworker::read(catalog::all).ok()?;
            self.generation = Some(generation);
        }
        let own = self
            .nodes
            .iter()
            .find(|node| node.node_uid == identity.node_uid)?;
        for provider in self.nodes.iter().filter(|node| providers.contains(&node.node_id)) {
            for member in self
                .nodes
                .iter()
                .filter(|node| node.group_name == provider.group_name)
            {
                self.calls.call(CALL_OF_OTHER_GROUP, &own.dsn, &member.dsn);
            }
        }
        Some(INTERVAL)
    }
}
