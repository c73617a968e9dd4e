//! The application names and connection strings with which standbys stream from other members.

use pg_ha_model::group::{GroupState, Member, MemberId, MemberKind, SyncRule};
pub(super) use pg_ha_model::slot_name::of_standby as slot_name;
use pg_ha_model::{Conninfo, NodeId};

use crate::group::rejoin::journal::Source;
use crate::node::peer;

/// The application name of a standby's stream. PostgreSQL counts any client with this name as a synchronous standby, so
/// it must be hard to guess: it depends on the group's random id, which only members know.
pub(super) fn application_name(group: u64, member: MemberId) -> String {
    format!(
        "pg_ha_{}_{:016x}",
        member.node,
        mixed(group ^ mixed(member.to_u64()))
    )
}

/// splitmix64's finalizer: every bit of the result depends on every bit of the number.
fn mixed(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// `primary_conninfo` with which the member `me` follows `source`; None if the source's DSN cannot be parsed.
pub(super) fn upstream_conninfo(state: &GroupState, me: MemberId, source: &Member) -> Option<String> {
    let mut conninfo = Conninfo::parse(&source.dsn).ok()?;
    conninfo
        .set("application_name", &application_name(state.group, me))
        .ok()?;
    peer::set_keepalives(&mut conninfo).ok()?;
    crate::pg::pinned_settings::accept_any_server(&mut conninfo).ok()?;
    crate::pg::root_certificate::add_to(&mut conninfo).ok()?;
    Some(conninfo.to_conninfo())
}

/// How the member `me` copies from the member `node` and then follows it; None if that has no valid DSN.
pub(super) fn rejoin_source(state: &GroupState, me: MemberId, node: NodeId) -> Option<Source> {
    let source = state.members.get(&node).filter(|source| !source.dsn.is_empty())?;
    let is_other = |member: &&Member| {
        ![me.node, node].contains(&member.id.node)
            && member.kind == MemberKind::Data
            && !member.dsn.is_empty()
    };
    let others = state.members.values().filter(is_other);
    let region = state.members.get(&me.node).map(|own| &own.region);
    let remote = state
        .members
        .values()
        .filter(|member| Some(&member.region) != region);
    Some(Source {
        remote: remote.map(|member| member.name.clone()).collect(),
        name: source.name.clone(),
        dsn: source.dsn.clone(),
        others: others
            .map(|member| (member.name.clone(), member.dsn.clone()))
            .collect(),
        settings: vec![
            (
                "primary_conninfo".to_owned(),
                Some(upstream_conninfo(state, me, source)?),
            ),
            ("primary_slot_name".to_owned(), Some(slot_name(me.node))),
        ],
    })
}

/// The value of `synchronous_standby_names` for a rule.
pub(super) fn synchronous_names(state: &GroupState, rule: &SyncRule) -> String {
    rule.names(|node| {
        let id = state
            .members
            .get(&node)
            .map_or(MemberId { node, incarnation: 1 }, |member| member.id);
        application_name(state.group, id)
    })
}

/// A member's name and address, for messages.
pub(super) fn address(member: &Member) -> String {
    let conninfo = Conninfo::parse(&member.dsn).unwrap_or_default();
    let mut text = format!("node \"{}\"", member.name);
    if let Some(host) = conninfo.get("host").or(conninfo.get("hostaddr")) {
        text.push_str(&format!(
            " (host {host}, port {})",
            conninfo.get("port").unwrap_or("5432")
        ));
    }
    text
}
