//! The facts for the [verdict](pg_ha_model::verdict), from the rows of a status.

use pg_ha_model::marker;
use pg_ha_model::verdict::{self, Concern, Facts, Member, Verdict};
use serde_json::Value;

use super::rows::ClusterStatus;
use crate::cluster::connection::Connection;
use crate::terminal::output::text;

pub(super) const LEAST_STANDBYS: &str = "SELECT value FROM ha.config WHERE option = 'sync_count' \
    AND EXISTS (SELECT FROM ha.config WHERE option = 'sync_strict' AND value = 'on')";

fn has_marker(node: &Value, marker: &str) -> bool {
    node["last_error"]
        .as_str()
        .is_some_and(|error| error.contains(marker))
}

pub(super) fn is_left_behind(local: &Value) -> bool {
    has_marker(local, marker::LEFT_BEHIND)
}

fn member(node: &Value) -> Member {
    Member {
        name: text(&node["node_name"]),
        state: text(&node["state"]),
        is_primary: node["role"] == "primary",
        is_local: node["is_local"] == true,
        votes: node["votes"] != false,
        is_awaited: node["sync_state"] == "sync" || node["sync_state"] == "quorum",
        is_flush_stalled: has_marker(node, marker::NOT_FLUSHING),
        is_damaged: has_marker(node, marker::DAMAGED),
        is_full: has_marker(node, marker::DISK_FULL),
        silent_for: node["last_seen_ago"].as_f64(),
    }
}

fn of_subscription(row: &Value) -> Option<Concern> {
    let [node, provider, status] = ["node_name", "provider_node", "status"].map(|key| text(&row[key]));
    Concern::of_subscription(&node, &provider, &status, row["exceptions"].as_i64() > Some(0))
}

/// Why the connected database of a primary cannot get its token, if it is strict.
pub(super) fn of_token(connection: &Connection, subscriptions: &[Value]) -> Option<Concern> {
    let sql = "SELECT w.holder, w.blocked_by, (SELECT node_name FROM ha.nodes WHERE node_id = s.holder) AS node \
                 FROM ha.status_write_sets w JOIN ha.write_sets s USING (write_set) WHERE s.covers_database";
    let token = connection.objects(sql, &[]).ok()?.pop()?;
    if token["blocked_by"] == marker::FIRST_CONTACT {
        return Some(Concern::of_first_contact());
    }
    let from_holder = subscriptions
        .iter()
        .filter(|row| row["provider_node"] == token["node"]);
    let status = from_holder.filter_map(|row| row["status"].as_str()).min()?;
    Concern::of_token(token["holder"].as_str()?, status)
}

/// The verdict on the connected member's group.
pub(crate) fn judge(report: &ClusterStatus) -> Verdict {
    let local = report.nodes.iter().find(|node| node["is_local"] == true);
    let local = local.unwrap_or(&Value::Null);
    let members = report
        .nodes
        .iter()
        .filter(|node| node["group_name"] == local["group_name"]);
    verdict::judge(&Facts {
        members: members.map(member).collect(),
        least_standbys: report.least_standbys,
        is_paused: report.is_paused,
        is_left_behind: is_left_behind(local),
        closed_gate: report.closed_gate.clone(),
        other: report.subscriptions.iter().find_map(of_subscription),
    })
}
