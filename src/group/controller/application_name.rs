//! The names by which members follow each other.

use pg_ha_model::Conninfo;
use pg_ha_model::group::{GroupState, Member, MemberId, SyncRule};
pub(super) use pg_ha_model::slot_name::of_standby as slot_name;

use crate::node::peer;

/// The application name of a standby's stream. Commits wait for whoever bears it, so that other clients must not be able
/// to guess it: it depends on the group's number, which only members know.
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

/// `primary_conninfo` of the member `me` for following `source`; None where the source's DSN cannot be read.
pub(super) fn upstream_conninfo(state: &GroupState, me: MemberId, source: &Member) -> Option<String> {
    let mut conninfo = Conninfo::parse(&source.dsn).ok()?;
    conninfo
        .set("application_name", &application_name(state.group, me))
        .ok()?;
    peer::notice_silence(&mut conninfo).ok()?;
    crate::pg::pinned_settings::accept_any_server(&mut conninfo).ok()?;
    Some(conninfo.to_conninfo())
}

/// What `synchronous_standby_names` says under a rule.
pub(super) fn synchronous_names(state: &GroupState, rule: &SyncRule) -> String {
    rule.names(|node| {
        let id = state
            .members
            .get(&node)
            .map_or(MemberId { node, incarnation: 1 }, |member| member.id);
        application_name(state.group, id)
    })
}

/// For people: name and address of a member.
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
