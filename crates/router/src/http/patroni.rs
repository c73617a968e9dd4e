//! The JSON documents of Patroni's REST API: the member's status, the cluster, its history and its settings.

use pg_ha_router_api::config::Config;
use pg_ha_router_api::topology::{Member, Role};
use serde_json::{Map, Value, json};

use super::format;
use super::observed::Snapshot;

/// PostgreSQL counts time from 2000-01-01.
const MICROSECONDS_TO_2000: i64 = 946_684_800_000_000;

pub(super) fn role(snapshot: &Snapshot) -> &'static str {
    match snapshot.local.role {
        Role::Witness => "witness",
        _ if snapshot.server.in_recovery => "replica",
        _ => "primary",
    }
}

/// The server's state, and Patroni's number for it.
pub(super) fn state(snapshot: &Snapshot) -> (&'static str, u8) {
    match snapshot.age {
        _ if snapshot.is_up() => ("running", 5),
        Some(_) if snapshot.server.stopping => ("stopping", 11),
        _ => ("restarting", 9),
    }
}

pub(super) fn tags(member: &Member) -> Map<String, Value> {
    let flags = [
        ("nofailover", member.nofailover),
        ("noloadbalance", member.noloadbalance),
        ("nosync", member.nosync),
    ];
    let flags = flags
        .into_iter()
        .filter(|(_, on)| *on)
        .map(|(name, on)| (name, json!(on)));
    let region = (!member.region.is_empty()).then(|| ("region", json!(member.region)));
    flags
        .chain(region)
        .chain([("failover_priority", json!(member.priority))])
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// How much of the primary's WAL a standby has not received.
pub(super) fn receive_lag(member: &Member) -> Option<u64> {
    let unreplayed = member.lsn.saturating_sub(member.replay_lsn);
    Some(member.lag_bytes?.saturating_sub(unreplayed))
}

/// Sets the keys that Patroni sends only when they are true.
fn set_flags<const N: usize>(document: &mut Value, flags: [(&str, bool); N]) {
    for (name, _) in flags.into_iter().filter(|(_, on)| *on) {
        document[name] = json!(true);
    }
}

pub(super) fn status(snapshot: &Snapshot) -> Value {
    let Snapshot {
        local,
        server,
        topology,
        ..
    } = snapshot;
    let mut document = json!({
        "state": state(snapshot).0,
        "role": role(snapshot),
        "dcs_last_seen": server.controller_seen_at / 1_000_000,
        "database_system_identifier": server.system_identifier,
        "tags": tags(local),
        "patroni": {"version": env!("CARGO_PKG_VERSION"), "scope": topology.group, "name": local.name},
    });
    set_flags(
        &mut document,
        [
            ("pause", topology.paused),
            ("cluster_unlocked", topology.primary.is_none()),
            ("pending_restart", snapshot.pending_restart()),
            (
                "sync_standby",
                snapshot.is_replica() && local.sync_state == "sync",
            ),
            (
                "quorum_standby",
                snapshot.is_replica() && local.sync_state == "quorum",
            ),
        ],
    );
    if !snapshot.is_up() {
        return document;
    }
    document["postmaster_start_time"] = json!(format::time(server.started_at, ' '));
    document["server_version"] = json!(server.version);
    document["timeline"] = json!(local.timeline);
    document["xlog"] = if !server.in_recovery {
        json!({"location": local.lsn})
    } else {
        json!({
            "received_location": local.lsn,
            "replayed_location": local.replay_lsn,
            "replayed_timestamp": server.replayed_at.map(|at| format::time(at, ' ')),
            "paused": server.replay_paused,
        })
    };
    if snapshot.is_streaming() {
        document["replication_state"] = json!("streaming");
    }
    let senders: Vec<Value> = snapshot
        .rows("senders")
        .iter()
        .map(|row| sender(row, snapshot))
        .collect();
    if !senders.is_empty() {
        document["replication"] = json!(senders);
    }
    document
}

/// A row of `pg_stat_replication`. A member's `application_name` must stay hard to guess, so its name stands in.
fn sender(row: &Value, snapshot: &Snapshot) -> Value {
    let mut row = row.clone();
    let id = row["application_name"].as_str().and_then(|name| {
        let (id, secret) = name.strip_prefix("pg_ha_")?.split_once('_')?;
        id.parse::<u32>().ok().filter(|_| secret.len() == 16)
    });
    if let Some(id) = id {
        let name = snapshot.topology.member(id).map(|member| member.name.clone());
        row["application_name"] = json!(name.unwrap_or_else(|| format!("node {id}")));
    }
    row
}

pub(super) fn cluster(snapshot: &Snapshot, config: &Config) -> Value {
    let topology = &snapshot.topology;
    let mut members: Vec<&Member> = topology.members.iter().collect();
    members.sort_by_key(|member| &member.name);
    let members: Vec<Value> = members
        .into_iter()
        .map(|one| member(one, snapshot, config))
        .collect();
    let mut document = json!({"scope": topology.group, "members": members});
    set_flags(&mut document, [("pause", topology.paused)]);
    if let Some((at, target)) = &snapshot.schedule {
        let from = topology.primary.and_then(|id| topology.member(id));
        document["scheduled_switchover"] =
            json!({"at": format::time(*at, 'T'), "from": from.map(|from| &from.name), "to": target});
    }
    document
}

fn member(member: &Member, snapshot: &Snapshot, config: &Config) -> Value {
    let is_leader = snapshot.topology.primary == Some(member.id);
    let host = match member.host.as_str() {
        host if host.is_empty() || host.starts_with('/') => "localhost",
        host => host,
    };
    let mut document = json!({
        "name": member.name,
        "role": match (member.role, member.sync_state.as_str()) {
            _ if is_leader => "leader",
            (Role::Witness, _) => "witness",
            (_, "sync") => "sync_standby",
            (_, "quorum") => "quorum_standby",
            _ => "replica",
        },
        "state": match member.state.as_str() {
            "detached" | "isolated" | "stalled" => "running",
            "catching up" | "rewinding" => "starting",
            "cloning" => "creating replica",
            "unreachable" => "stopped",
            state => state,
        },
        "host": host,
        "port": member.port,
        "tags": tags(member),
    });
    if member.timeline != 0 {
        document["timeline"] = json!(member.timeline);
    }
    if let Some(port) = member.http_port {
        let scheme = if config.http.as_ref().is_some_and(|http| http.ssl) {
            "https"
        } else {
            "http"
        };
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host.to_owned()
        };
        document["api_url"] = json!(format!("{scheme}://{host}:{port}/patroni"));
    }
    let mut rows = snapshot.rows("nodes").iter();
    let pending = rows.any(|row| row["node_name"] == member.name && row["pending_restart"] == true);
    set_flags(&mut document, [("pending_restart", pending)]);
    if !is_leader && member.role != Role::Witness {
        let position = |lsn: u64| member.lag_bytes.map(|_| json!(format::lsn(lsn)));
        for (key, value) in [
            ("lag", receive_lag(member).map(Value::from)),
            ("receive_lag", receive_lag(member).map(Value::from)),
            ("replay_lag", member.lag_bytes.map(Value::from)),
            ("lsn", position(member.lsn)),
            ("receive_lsn", position(member.lsn)),
            ("replay_lsn", position(member.replay_lsn)),
        ] {
            document[key] = value.unwrap_or_else(|| json!("unknown"));
        }
    }
    document
}

/// One entry for each change of primary: the timeline that ended, where, why, when, and who took over.
pub(super) fn history(snapshot: &Snapshot) -> Value {
    let epochs = snapshot.rows("history");
    let changes = epochs.iter().zip(epochs.iter().skip(1));
    changes
        .map(|(old, new)| {
            let at = new["started_at"]
                .as_i64()
                .map(|at| at.saturating_add(MICROSECONDS_TO_2000));
            let at = at.map(|at| format::time(at, 'T'));
            json!([
                old["timeline"],
                new["start_lsn"],
                new["reason"],
                at,
                new["node_name"]
            ])
        })
        .collect()
}

/// The group's settings, as in `ha.config`. None without a group.
pub(super) fn config(snapshot: &Snapshot) -> Option<Value> {
    let settings = snapshot.rows("settings").iter();
    let settings: Map<String, Value> = settings
        .filter_map(|row| Some((row[0].as_str()?.to_owned(), row[1].clone())))
        .collect();
    (!settings.is_empty()).then_some(Value::Object(settings))
}
