//! The controller's [roll call](crate::node::peer::roll_call) to each member whose host has greeted it.

use std::collections::BTreeMap;

use pg_ha_model::NodeId;
use pg_ha_model::roll_call::CALL;

use super::View;
use super::transport::Peer;
use crate::node::peer::roll_call::RollCall;

pub(super) fn step(calls: &mut RollCall, view: &View, peers: &BTreeMap<NodeId, Peer>) {
    for peer in peers.values().filter(|peer| peer.was_greeted()) {
        let local = view.local.as_ref();
        if let Some(own) = local.and_then(|local| local.state()?.members.get(&local.me.node)) {
            calls.call(CALL, &own.dsn, &peer.dsn);
        }
    }
}
