//! The text of `pg_ha status` and `pg_ha doctor`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::rows::ClusterStatus;
use crate::terminal::output::{self, printable, text};

pub(crate) fn tables(report: &ClusterStatus) -> String {
    let mut tables = nodes(&report.nodes, !report.regions.is_empty());
    if !report.regions.is_empty() {
        tables.push_str(&format!("\n\n{}", regions(&report.regions, &report.nodes)));
    }
    if !report.shards.groups.is_empty() {
        tables.push_str(&format!("\n\n{}", report.shards.text()));
    }
    if !report.subscriptions.is_empty() {
        tables.push_str(&format!("\n\n{}", subscriptions(&report.subscriptions)));
    }
    if !report.lost_writes.is_empty() {
        tables.push_str(&format!("\n\n{}", lost_writes(&report.lost_writes)));
    }
    if !report.slots.is_empty() {
        tables.push_str(&format!("\n\n{}", slots(&report.slots)));
    }
    if !report.imports.is_empty() {
        tables.push_str(&format!("\n\n{}", imports(&report.imports)));
    }
    tables
}

fn lost_writes(tables: &[Value]) -> String {
    let cells = |row: &Value| {
        ["node_name", "database", "table", "writes", "cure"]
            .map(|key| text(&row[key]))
            .to_vec()
    };
    output::table(
        &[
            "Seen on",
            "Database",
            "Table",
            "Writes lost in a day",
            "To lose none",
        ],
        &tables.iter().map(cells).collect::<Vec<_>>(),
    )
}

fn imports(imports: &[Value]) -> String {
    let rows = imports.iter().map(|import| {
        vec![
            output::text(&import["database"]),
            if import["running"] == true {
                "running"
            } else {
                "stopped"
            }
            .to_owned(),
            import["retained_bytes"]
                .as_i64()
                .map_or("unknown".to_owned(), output::bytes),
        ]
    });
    output::table(
        &["Import into", "Subscription", "WAL retained by the source"],
        &rows.collect::<Vec<_>>(),
    )
}

pub(super) fn nodes(nodes: &[Value], has_sites: bool) -> String {
    let several_groups = nodes
        .iter()
        .any(|node| node["group_name"] != nodes[0]["group_name"]);
    let several_versions = |key: &str| {
        let mut known = nodes
            .iter()
            .map(|node| &node[key])
            .filter(|version| !version.is_null());
        known
            .next()
            .is_some_and(|first| known.any(|other| other != first))
    };
    let shows_votes = has_sites || nodes.iter().any(|node| node["votes"] == false);
    let priorities = nodes.iter().filter(|node| node["role"] != "witness");
    let priorities: BTreeSet<i64> = priorities.filter_map(|node| node["priority"].as_i64()).collect();
    let rows = nodes.iter().map(|node| {
        let healthy = matches!(node["state"].as_str(), Some("running" | "streaming" | "delayed"));
        // The findings say what is wrong with it.
        let answers = matches!(node["state"].as_str(), Some("stalled" | "failing"));
        let mut notes = Vec::new();
        if let Some(progress) = node["progress"].as_str() {
            notes.push(printable(progress));
        } else if !healthy && !answers && node["is_local"] != true {
            notes.push(match node["last_seen_ago"].as_f64() {
                Some(ago) => format!("last seen {} ago", output::duration(ago)),
                None => "not seen".to_owned(),
            });
        }
        if node["reporting"] == true {
            notes.push("reporting".to_owned());
        }
        if node["pending_restart"] == true {
            notes.push("restart pending".to_owned());
        }
        for (key, label) in [("pg_version", "PostgreSQL"), ("extension_version", "pg_ha")] {
            if several_versions(key) && !node[key].is_null() {
                notes.push(format!("{label} {}", text(&node[key])));
            }
        }
        let state = text(&node["state"]);
        let shown_if = |is_shown: bool, key: &str| {
            if is_shown {
                yes_or_no(&node[key])
            } else {
                String::new()
            }
        };
        vec![
            text(&node["region"]),
            if several_groups {
                text(&node["group_name"])
            } else {
                String::new()
            },
            text(&node["node_name"]),
            text(&node["address"]),
            text(&node["role"]),
            // Capitals catch the eye without colour.
            if healthy { state } else { state.to_uppercase() },
            text(&node["sync_state"]),
            if node["role"] == "standby" {
                lag(&node["lag_bytes"], &node["replay_lag"])
            } else {
                String::new()
            },
            if node["role"] == "witness" {
                String::new()
            } else {
                text(&node["timeline"])
            },
            shown_if(has_sites, "upstream"),
            shown_if(shows_votes, "votes"),
            shown_if(priorities.len() > 1 && node["role"] != "witness", "priority"),
            notes.join(", "),
        ]
    });
    let headings = [
        "Region", "Group", "Node", "Address", "Role", "State", "Sync", "Lag", "Timeline", "Upstream",
        "Votes", "Priority", "Note",
    ];
    output::table(&headings, &rows.collect::<Vec<_>>())
}

/// A value as text, with words for a boolean.
fn yes_or_no(value: &Value) -> String {
    match value.as_bool() {
        Some(true) => "yes".to_owned(),
        Some(false) => "no".to_owned(),
        None => text(value),
    }
}

fn regions(regions: &[Value], nodes: &[Value]) -> String {
    let several_groups = regions
        .iter()
        .any(|row| row["group_name"] != regions[0]["group_name"]);
    let rows = regions.iter().map(|row| {
        let is_primary = |node: &&Value| node["role"] == "primary" && node["group_name"] == row["group_name"];
        let primary = nodes.iter().find(is_primary);
        let loss = match (primary, row["bytes_behind"].as_i64(), row["time_behind"].as_f64()) {
            (Some(primary), ..) if primary["region"] == row["region"] => String::new(),
            (Some(primary), ..) if primary["state"] == "running" => {
                lag(&row["bytes_behind"], &row["time_behind"])
            }
            // What a silent primary has written since is not known.
            (_, Some(bytes), Some(seconds)) => {
                format!(
                    "the last {} (at least {})",
                    output::duration(seconds),
                    output::bytes(bytes)
                )
            }
            _ => "unknown".to_owned(),
        };
        vec![
            if several_groups {
                text(&row["group_name"])
            } else {
                String::new()
            },
            text(&row["region"]),
            yes_or_no(&row["votes"]),
            text(&row["relay"]),
            loss,
            if row["ready"] == false {
                "NO".to_owned()
            } else {
                yes_or_no(&row["ready"])
            },
            if row["ready"] == false {
                text(&row["reason"])
            } else {
                String::new()
            },
        ]
    });
    let headings = [
        "Group",
        "Region",
        "Votes",
        "Relay",
        "A takeover loses",
        "Ready",
        "Reason",
    ];
    output::table(&headings, &rows.collect::<Vec<_>>())
}

fn subscriptions(subscriptions: &[Value]) -> String {
    let rows = subscriptions.iter().map(|row| {
        let status = match text(&row["status"]) {
            status if status == "replicating" => status,
            status if status == "copying" => {
                format!(
                    "copying {}/{} tables",
                    row["copy_tables_done"], row["copy_tables_total"]
                )
            }
            status => status.to_uppercase(),
        };
        vec![
            text(&row["database"]),
            text(&row["node_name"]),
            text(&row["provider_node"]),
            status,
            // Without a stream it is not known how far the provider has got.
            match row["status"].as_str() {
                Some("down" | "failed" | "disabled") if row["lag_bytes"] == 0 => "unknown".to_owned(),
                _ => lag(&row["lag_bytes"], &row["lag"]),
            },
            text(&row["conflicts"]),
            text(&row["exceptions"]),
            if row["status"] == "replicating" {
                String::new()
            } else {
                text(&row["last_error"])
            },
        ]
    });
    let headings = [
        "Database",
        "Subscriber",
        "Provider",
        "Status",
        "Lag",
        "Conflicts",
        "Quarantined",
        "Error",
    ];
    output::table(&headings, &rows.collect::<Vec<_>>())
}

fn slots(slots: &[Value]) -> String {
    let size = |value: &Value| value.as_i64().map(output::bytes).unwrap_or_default();
    let rows = slots.iter().map(|row| {
        vec![
            text(&row["member"]),
            text(&row["slot_name"]),
            text(&row["subscriber"]),
            if row["wal_status"] == "lost" {
                "LOST".to_owned()
            } else {
                size(&row["retained_bytes"])
            },
            size(&row["bytes_left"]),
            row["time_left"]
                .as_f64()
                .map(output::duration)
                .unwrap_or_default(),
            text(&row["limited_by"]),
        ]
    });
    let headings = [
        "Node",
        "Slot",
        "Subscriber",
        "Retained WAL",
        "Room left",
        "Time left",
        "Limited by",
    ];
    output::table(&headings, &rows.collect::<Vec<_>>())
}

/// A lag in bytes and time. The time is that of the last change, so it means nothing once the node has caught up.
fn lag(bytes: &Value, seconds: &Value) -> String {
    match (bytes.as_i64(), seconds.as_f64()) {
        (None, _) => String::new(),
        (Some(bytes @ 1..), Some(seconds @ 1.0..)) => {
            format!("{} ({})", output::bytes(bytes), output::duration(seconds))
        }
        (Some(bytes), _) => output::bytes(bytes),
    }
}

/// Each piece of advice appears once, and not at all if it has been `given`.
pub(crate) fn findings(findings: &[Value], given: Option<&str>) -> String {
    let mut lines = Vec::new();
    let mut advised: BTreeSet<String> = given.map(str::to_owned).into_iter().collect();
    for finding in findings {
        let passed = finding["ok"] == true;
        let (check, found) = (text(&finding["check_name"]), text(&finding["found"]));
        // The checks of a sharded cluster's groups have the same names.
        let group = finding["group_name"]
            .as_str()
            .map(|group| format!("group {group}, "));
        let group = group.unwrap_or_default();
        lines.push(format!(
            "{} {group}{check}: {found}",
            if passed { "ok" } else { "!!" }
        ));
        if !passed {
            lines.extend(
                finding["wanted"]
                    .as_str()
                    .map(|wanted| format!("   wanted: {wanted}")),
            );
            let hint = text(&finding["hint"]);
            if advised.insert(hint.clone()) {
                lines.extend(hint.lines().map(|line| format!("   {line}")));
            }
        }
    }
    lines
        .iter()
        .map(|line| printable(line))
        .collect::<Vec<_>>()
        .join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_loss_beside_a_silent_primary_is_a_lower_bound() {
        let west = [json!({"region": "west", "bytes_behind": 0, "time_behind": 9.0})];
        let under = |state: &str| {
            regions(
                &west,
                &[json!({"role": "primary", "region": "east", "state": state})],
            )
        };
        assert!(under("running").ends_with("west    0 B"));
        assert!(under("unreachable").ends_with("west    the last 9 s (at least 0 B)"));
    }

    #[test]
    fn trouble_stands_out() {
        let rows = [
            json!({"group_name": "n1", "node_name": "n1", "role": "primary", "state": "fenced", "is_local": true,
                   "lag_bytes": 0, "pg_version": "15.4"}),
            json!({"group_name": "n1", "node_name": "n2", "role": "standby", "state": "unreachable",
                   "lag_bytes": 20480, "replay_lag": 3.2, "last_seen_ago": 300, "pg_version": "15.5"}),
        ];
        assert_eq!(
            nodes(&rows, false),
            "Node  Role     State        Lag          Note\n\
             n1    primary  FENCED                    PostgreSQL 15.4\n\
             n2    standby  UNREACHABLE  20 kB (3 s)  last seen 5 min ago, PostgreSQL 15.5"
        );
    }
}
