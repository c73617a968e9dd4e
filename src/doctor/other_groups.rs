//! Findings that concern another group as a whole: members that share an id or name with a known node, and a group of which
//! no member answers.

use std::collections::BTreeSet;

use pg_ha_model::text::count;

use super::{replication, slots};
use crate::logical::catalog::subscriptions;
use crate::node::catalog::{self, Node};
use crate::node::peer::groups;
use crate::node::peer::handshake::{self, Response};
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;

pub(super) fn check_name(node: &Node, what: &str) -> String {
    format!("node {}: {what}", node.node_name)
}

/// A finding for each member of the responding group that cannot be stored here, because its id or name is taken.
pub(super) fn duplicates(answer: &Response, known: &[Node]) -> Vec<Check> {
    let describe = |node: &Node| {
        let (name, id, group) = (&node.node_name, node.node_id, &node.group_name);
        format!("node \"{name}\" with id {id} in group \"{group}\"")
    };
    let finding = |node: &Node| {
        let rival = handshake::rival(known, node)?;
        let what = if rival.node_id == node.node_id {
            "id"
        } else {
            "name"
        };
        Some(Check::new(
            check_name(node, what),
            false,
            format!("duplicate {what}: {}, and {}", describe(node), describe(rival)),
            "ids and names that are unique in the cluster",
            "The groups cannot store each other's member, so a stream may not follow a failover to it. Remove one of \
             the two that is not a primary with \"pg_ha part\" or ha.node_drop() in its own group, and add it again \
             under a name that is free. It then gets a free id.",
        ))
    };
    answer.members().iter().filter_map(finding).collect()
}

/// Leaves one finding for each fault of another group, which several checks may have met.
pub(super) fn merge_findings(checks: &mut Vec<Check>) -> SqlResult<()> {
    // Every member of a group reports its duplicates.
    let mut seen = BTreeSet::new();
    checks.retain(|check| check.ok || seen.insert((check.name.clone(), check.found.clone())));
    // The checks have reported a node whose identity cannot be read.
    for origin in groups::others().unwrap_or_default() {
        merge_if_unreachable(checks, &origin)?;
    }
    Ok(())
}

/// If no member of the group answers, merges the consequences into one finding: the status of the subscription to it, or
/// else the first connection.
fn merge_if_unreachable(checks: &mut Vec<Check>, origin: &Node) -> SqlResult<()> {
    let members = catalog::group_of(|node| node.node_id == origin.node_id)?;
    let failed = |name: &String| checks.iter().find(|check| !check.ok && check.name == *name);
    let mut names: Vec<String> = members
        .iter()
        .map(|node| check_name(node, "connection"))
        .collect();
    let connections: Option<Vec<&Check>> = names.iter().map(failed).collect();
    let Some(&connection) = connections.as_ref().and_then(|all| all.first()) else {
        return Ok(());
    };
    let mut merged = connection.clone();
    let subscriptions = subscriptions::all()?;
    if let Some(subscription) = subscriptions
        .iter()
        .find(|known| known.provider_node_id == origin.node_id)
    {
        names.push(replication::check_name(&subscription.name, "slot"));
        let status = failed(&replication::check_name(&subscription.name, "status"));
        if let Some(status) = status.filter(|status| replication::is_down(status)) {
            merged = status.clone();
            names.push(merged.name.clone());
        }
    }
    let group = &origin.group_name;
    let mut advice = format!(
        "It catches up by itself when it is back. If it is gone for good: SELECT ha.node_part({}, force => true)",
        pgrx::spi::quote_literal(group)
    );
    let prefix = slots::name_prefix(origin);
    let is_its_slot = |check: &&Check| {
        prefix
            .as_ref()
            .is_some_and(|prefix| check.name.starts_with(prefix))
    };
    for slot in checks.iter().filter(is_its_slot) {
        merged.found = format!(
            "{}. Its slot here {}",
            merged.found.trim_end_matches('.'),
            slot.found
        );
        if slots::is_lost(slot) {
            advice.clone_from(&slot.hint);
        }
        names.push(slot.name.clone());
    }
    merged.hint = format!(
        "No member of group \"{group}\" can be reached ({} tried). {} {advice}",
        count(members.len(), "address", "addresses"),
        connection.hint,
    );
    checks.retain(|check| check.ok || !names.contains(&check.name));
    checks.push(merged);
    Ok(())
}
