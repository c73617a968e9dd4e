//! The report of a member whose catalog is of `Release::PREVIOUS`, and so lacks `ha.report()`. It is made from the views,
//! and from the markers in their texts.

use pg_ha_model::marker;
use pg_ha_model::report::{Facts, Finding, Kind, Member, Procedure, Role, Stream, StreamStatus, Survey};
use serde_json::Value;

use crate::cluster::connection::Connection;
use crate::cluster::report::faults_in;
use crate::cluster::sites::SiteMode;
use crate::terminal::output::text;

const LEAST_STANDBYS: &str = "SELECT value FROM ha.config WHERE option = 'sync_count' \
    AND EXISTS (SELECT FROM ha.config WHERE option = 'sync_strict' AND value = 'on')";

fn member(row: &Value, mode: SiteMode) -> Member {
    Member {
        name: text(&row["node_name"]),
        role: serde_json::from_value(row["role"].clone()).unwrap_or(Role::Standby),
        state: text(&row["state"]),
        is_local: row["is_local"] == true,
        votes: row["votes"] != false,
        is_awaited: row["sync_state"] == "sync" || row["sync_state"] == "quorum",
        is_reporting: row["reporting"] == true,
        is_remote: mode == SiteMode::HomeVotes && row["votes"] == false,
        faults: faults_in(row["last_error"].as_str().unwrap_or_default()),
        silent_for: row["last_seen_ago"].as_f64(),
    }
}

/// The facts of the `local` row's member, with an empty survey.
pub(super) fn facts(connection: &Connection, nodes: &[Value], local: &Value, mode: SiteMode) -> Facts {
    let value = |sql: &str| connection.value(sql, &[]).ok().flatten();
    let members = nodes
        .iter()
        .filter(|row| row["group_name"] == local["group_name"]);
    // Only a superuser may ask this.
    let restorer = value("SELECT ha.restore_step(NULL) ->> 'restoring_member'");
    Facts {
        group: text(&local["group_name"]),
        members: members.map(|row| member(row, mode)).collect(),
        procedure: restorer.map(|member| Procedure::Restore {
            member: Some(member),
            is_final: false,
        }),
        least_standbys: value(LEAST_STANDBYS)
            .and_then(|count| count.parse().ok())
            .unwrap_or(1),
        is_paused: value("SELECT 1 WHERE ha.failover_is_paused()").is_some(),
        has_home_region: mode == SiteMode::HomeVotes,
        survey: Some(Survey::default()),
        ..Facts::default()
    }
}

/// The primary's survey, from the rows of all groups' subscriptions.
pub(super) fn survey(gate: Option<Finding>, subscriptions: &[Value]) -> Survey {
    let finding = |row: &Value| {
        let stream = Stream {
            subscription: text(&row["subscription_name"]),
            database: row["database"].as_str().map(str::to_owned),
            provider: text(&row["provider_node"]),
            status: StreamStatus::of_view(row["status"].as_str()?),
            has_quarantine: row["exceptions"].as_i64() > Some(0),
        };
        stream.finding(row["node_name"].as_str()?)
    };
    Survey {
        gate,
        findings: subscriptions.iter().filter_map(finding).collect(),
        ..Survey::default()
    }
}

/// The gate that a row of findings describes.
pub(super) fn closed_gate(local: &Value, row: &Value) -> Finding {
    let found = format!("the group {}", text(&row["found"]));
    Finding::new(
        Kind::Closed,
        &text(&local["group_name"]),
        found,
        text(&row["hint"]),
    )
}

/// Why the connected database of the `local` primary cannot get its token, if it is strict.
pub(super) fn token(connection: &Connection, local: &Value, subscriptions: &[Value]) -> Option<Finding> {
    let sql = "SELECT w.holder, w.blocked_by, (SELECT node_name FROM ha.nodes WHERE node_id = s.holder) AS node \
                 FROM ha.status_write_sets w JOIN ha.write_sets s USING (write_set) WHERE s.covers_database";
    let token = connection.objects(sql, &[]).ok()?.pop()?;
    let holder = token["holder"].as_str()?;
    if token["blocked_by"] == marker::FIRST_CONTACT {
        return Some(Finding::of_first_contact(holder));
    }
    let from_holder = subscriptions
        .iter()
        .filter(|row| row["provider_node"] == token["node"]);
    let status = from_holder.filter_map(|row| row["status"].as_str()).min()?;
    Finding::of_token(
        holder,
        local["node_name"].as_str()?,
        StreamStatus::of_view(status),
    )
}
