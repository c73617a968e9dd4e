//! The primary's [`Survey`], from shared memory. Taking it needs no transaction and waits for nothing.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed};

use pg_ha_model::report::{Finding, Group, Kind, LostWrites, Stream, Survey};
use pg_ha_model::slot_name;
use serde::Deserialize;

use super::sharded;
use crate::pg::slot::holders;
use crate::shmem::layout::{Database, NodeView, Subscription};
use crate::shmem::{self, databases, stalls, survey};

/// The streams that are listed of one group, and of all. The survey must fit into a packet.
const MAX_STREAMS: usize = 24;
const MAX_STREAMS_OF_ALL: usize = 48;
const MAX_TABLES: usize = 3;
const MAX_GROUPS: usize = 32;
const MAX_FINDINGS: usize = 16;
const MAX_STALLS: usize = 4;
/// A pool is a finding after a client has waited for so many seconds.
const STALL_SECONDS: u64 = 10;

/// Takes the survey. This server is a primary.
pub(crate) fn take(group: &str, primary: &str) -> Survey {
    let mut groups = vec![own_group(group, primary)];
    add_providers(&mut groups);
    let mut room = MAX_STREAMS_OF_ALL;
    for group in &mut groups {
        room = group.limit_streams(room);
    }
    let (backups, of_backups) = survey::backups().unzip();
    let doctor = survey::doctor();
    let doctor_ran_at = doctor.as_ref().map(|run| run.at);
    let of_streams = groups
        .iter()
        .flat_map(Group::findings)
        .chain(of_idle_slots(&groups));
    let findings = (of_streams.take(MAX_FINDINGS))
        .chain(of_shards(group, primary))
        .chain(of_stalls())
        .chain(of_backups.unwrap_or_else(|| vec![of_unknown_backups(primary)]))
        .chain(doctor.into_iter().flat_map(|run| run.findings))
        .collect();
    Survey {
        gate: of_gate(group, primary)
            .or_else(|| databases::all().find_map(|database| of_token(database, group, primary))),
        findings,
        groups,
        backups,
        doctor_ran_at,
    }
}

/// The supervisor has not looked yet, or does not run.
fn of_unknown_backups(primary: &str) -> Finding {
    Finding::new(
        Kind::Unknown,
        primary,
        format!("the primary {primary} has not looked at its archive and backups yet"),
        format!("If this lasts, run pg_ha doctor on {primary}."),
    )
}

/// This primary's group, with the subscriptions of all databases.
pub(crate) fn own_group(name: &str, primary: &str) -> Group {
    let mut streams = Vec::new();
    let mut lost_writes = Vec::new();
    for (index, database) in databases::all().enumerate() {
        let node = database.local_node().filter(|_| index > 0);
        let further = node.map(|node| node.database.as_str().to_owned());
        let entries = database.subscriptions.iter().zip(&database.held_back);
        for (entry, held) in entries.filter(|(entry, _)| entry.id.load(Acquire) != 0) {
            streams.push(describe(entry, further.clone(), held.load(Relaxed) != 0));
        }
        let lost: Vec<LostWrites> = database.lost_writes.get().unwrap_or_default();
        lost_writes.extend(lost.into_iter().map(|table| LostWrites {
            database: further.clone(),
            ..table
        }));
    }
    lost_writes.sort_by_key(|table| -table.writes);
    lost_writes.truncate(MAX_TABLES);
    let mut group = Group {
        name: name.to_owned(),
        primary: primary.to_owned(),
        streams: Some(streams),
        lost_writes,
    };
    group.limit_streams(MAX_STREAMS);
    group
}

fn describe(entry: &Subscription, database: Option<String>, has_quarantine: bool) -> Stream {
    let (name, provider) = entry.text.read(|text| (text.name, text.provider));
    Stream {
        subscription: name.as_str().to_owned(),
        database,
        provider: provider.as_str().to_owned(),
        status: entry.status(),
        has_quarantine,
    }
}

fn known_node(database: &Database, node_id: u32) -> Option<NodeView> {
    let is_wanted = |node: &&NodeView| node.node_id == node_id && node_id != 0;
    database.nodes.read(|nodes| nodes.iter().find(is_wanted).copied())
}

/// Adds the groups that the first database subscribes to. What one has said holds only while its stream runs.
fn add_providers(groups: &mut Vec<Group>) {
    let Some(first) = databases::first() else { return };
    let entries = first.subscriptions.iter().enumerate();
    for (index, entry) in entries.filter(|(_, entry)| entry.id.load(Acquire) != 0) {
        let said = survey::provider(index, entry.id.load(Acquire)).filter(|_| !entry.status().is_stopped());
        let group = said.or_else(|| {
            let node = known_node(first, entry.provider_node.load(Relaxed))?;
            Some(Group {
                name: node.group_name.as_str().to_owned(),
                primary: node.node_name.as_str().to_owned(),
                ..Group::default()
            })
        });
        let is_new = |group: &Group| groups.iter().all(|known| known.name != group.name);
        let group = group.filter(|group| groups.len() < MAX_GROUPS && is_new(group));
        groups.extend(group);
    }
}

/// A finding for each group that does not read its slot here, unless that group has said why.
fn of_idle_slots(groups: &[Group]) -> Vec<Finding> {
    let slots = holders::all().into_iter();
    let idle = slots.filter(|slot| slot.has_subscriber && !slot.temporary && slot.reader.is_none());
    let mut findings: Vec<Finding> = idle.filter_map(|slot| of_idle_slot(&slot.name, groups)).collect();
    findings.sort_by(|one, other| one.subject.cmp(&other.subject));
    findings.dedup();
    findings
}

fn of_idle_slot(slot: &str, groups: &[Group]) -> Option<Finding> {
    let id = slot_name::subscriber_of(slot).map(|id| u32::from(id.get()));
    let Some(node) = id.and_then(|id| databases::all().find_map(|database| known_node(database, id))) else {
        let found = format!("the subscriber of slot {slot} is not connected");
        let advice = format!("Run pg_ha doctor on {}.", groups.first()?.primary);
        return Some(Finding::new(Kind::SubscriberAbsent, slot, found, advice));
    };
    let name = node.group_name.as_str();
    let group = groups.iter().find(|group| group.name == name);
    let mut streams = group.into_iter().flat_map(|group| group.streams.iter().flatten());
    if streams.any(|stream| stream.status.is_stopped()) {
        return None;
    }
    let member = group.map_or(node.node_name.as_str(), |group| group.primary.as_str());
    let found = format!("group {name} does not fetch this group's changes");
    let advice = format!("Run pg_ha status on {member}, which says why. If that server is down, start it.");
    Some(Finding::new(Kind::SubscriberAbsent, name, found, advice))
}

/// A further database that joins does not take the whole group out of service.
fn of_gate(group: &str, primary: &str) -> Option<Finding> {
    let first = databases::first()?;
    if first.is_closed.load(Acquire) {
        return Some(Finding::of_closed_gate(group, primary));
    }
    let found = "the group has joined for a major upgrade";
    let advice = "\"pg_ha upgrade\" moves the clients to it.";
    (first.awaits_clients.load(Acquire)).then(|| Finding::new(Kind::Upgrade, group, found, advice))
}

fn of_token(database: &Database, group: &str, primary: &str) -> Option<Finding> {
    let holder = u32::try_from(database.tokens.database_holder.load(Acquire))
        .ok()
        .filter(|id| *id != 0)?;
    if holder == database.local_node()?.origin_id {
        return (!database.tokens.has_contact.load(Acquire)).then(|| Finding::of_first_contact(group));
    }
    let status = database.subscription_from(holder)?.status();
    let node = status.is_stopped().then(|| known_node(database, holder))??;
    Finding::of_token(node.group_name.as_str(), primary, status)
}

/// Any role can pose as a router. So a finding has only what this server knows of the session that has reported.
fn of_stalls() -> impl Iterator<Item = Finding> {
    let long = stalls::all()
        .into_iter()
        .filter(|it| it.stall.max_wait_us >= STALL_SECONDS * 1_000_000);
    long.take(MAX_STALLS).map(|reported| {
        let (role, database) = (reported.role_name, reported.database);
        let place = reported.address.unwrap_or_else(|| "the primary's host".to_owned());
        let found = format!(
            "a router on {place} says that clients of role {role} in database {database} have waited for a backend for \
             {STALL_SECONDS} s or more"
        );
        let advice = "Run pg_ha clients, which shows who holds the backends.";
        Finding::new(Kind::ClientsWait, &format!("{role}@{database}"), found, advice)
    })
}

/// The part of the shard worker's view of a group that matters here.
#[derive(Deserialize)]
struct ShardGroup {
    is_reachable: bool,
}

fn of_shards(group: &str, primary: &str) -> Option<Finding> {
    let found = if sharded::is_isolated() {
        "the group is isolated from the other shard groups"
    } else {
        let state = shmem::shard::state().filter(|state| state.worker_pid.load(Acquire) != 0)?;
        let groups: BTreeMap<String, ShardGroup> = state.groups.get()?;
        (groups.values().any(|group| !group.is_reachable)).then_some("a shard group is unreachable")?
    };
    Some(Finding::new(
        Kind::Shards,
        group,
        found,
        format!("Run pg_ha doctor on {primary}."),
    ))
}
