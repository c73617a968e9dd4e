//! `PG_HA_ALLOW`, which changes the group's access rules, and `PG_HA_HBA`, which has the member's own lines of `pg_hba.conf`.

use std::net::IpAddr;

use pg_ha_config::access::ENTRY;
use pg_ha_config::access::rules::{self, Cluster};
use pg_ha_model::access::{self, RULES_BEGIN, RULES_END};
use pg_ha_model::raw_text;

use super::member::{self, Member, Role};
use super::record::Record;
use super::volume::Volume;
use crate::cluster::access_rules;
use crate::cluster::connection::Connection;
use crate::host::hba::{self, Network, Rule, file};
use crate::host::{directory, machine, raft_log};
use crate::terminal::error::{Error, Result};

/// The record's key for `PG_HA_ALLOW`.
const ALLOWED: &str = "allow";

/// The line by which the founder admits a network to all databases. `pg_ha init` makes it one of the group's rules.
pub(super) fn founder_line(network: Network) -> String {
    access::founder_line("host", &network.to_string()) + "\n"
}

pub(super) fn parse_rule(line: &str) -> std::result::Result<String, String> {
    if line.starts_with("host") && !line.ends_with('\\') {
        Ok(line.to_owned())
    } else {
        Err("each rule must be one line, and begin with host, hostssl or hostnossl".to_owned())
    }
}

fn declared(member: &Member) -> Option<String> {
    member.allowed.as_deref().map(hba::list)
}

/// The networks that the variable had, if it has changed since it last took effect.
fn former_networks(member: &Member, record: &Record) -> Option<Vec<Network>> {
    let recorded = record.get(ALLOWED);
    let former = recorded
        .as_ref()
        .map(|list| list.split(", ").flat_map(Network::parse).collect());
    let has_changed = recorded != declared(member) && !member.has_in_file("PG_HA_ALLOW");
    has_changed.then(|| former.unwrap_or_else(member::all_networks))
}

/// Prepares the file for a start. A group that has rules gets new networks only once the server runs, and until then the
/// members must be able to reach each other from them.
pub(super) fn apply(member: &Member, volume: &Volume) -> Result<()> {
    let path = volume.data.join("pg_hba.conf");
    let has_rules = raft_log::read(&volume.state).is_ok_and(|state| state.entries.get(ENTRY).is_some());
    let mut text = with_rules(&raw_text::decode(&std::fs::read(&path).unwrap_or_default()), &[]);
    if !has_rules {
        text = hba::with_founders_lines_marked(&text);
    }
    if let Some(former) = former_networks(member, &volume.record) {
        let old = file::marked(&text);
        let mut new = old.clone();
        replace_networks(&mut new, &member.database, &former, &member.networks());
        if admits_own_address(member, &old) && !admits_own_address(member, &new) {
            return Err(Error::new("PG_HA_ALLOW would shut the members out")
                .detail(format!(
                    "No address of this member is in {}.",
                    hba::list(&member.networks())
                ))
                .hint("Add the members' network."));
        }
        let edits = if has_rules {
            file::repairs(&text, &new)
        } else {
            file::edits(&text, &new)
        };
        text = edits.applied_to(&text);
    }
    directory::edit_file(&path, |_| with_rules(&text, &member.hba_rules))
}

/// Changes the group's rules, but only after a change of the variable, so that those from `pg_ha allow` stay.
pub(super) fn reconcile(member: &Member, record: &Record, own: &Connection) -> Result<()> {
    if let Some(former) = former_networks(member, record).filter(|_| member.role != Role::Witness) {
        access_rules::change_shared(own, &|list| {
            replace_networks(list, &member.database, &former, &member.networks());
            Ok(())
        })?;
    }
    record.set(ALLOWED, declared(member).as_deref())
}

fn admits_own_address(member: &Member, list: &[Rule]) -> bool {
    // A pod's own name does not resolve yet when it starts.
    let addresses = if machine::is_loopback(&member.address.host) {
        machine::resolve(&member.address.host).unwrap_or_default()
    } else {
        let is_local = |address: &IpAddr| {
            address.is_loopback() || matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
        };
        let addresses = machine::interfaces().into_iter().map(|(address, _)| address);
        addresses.filter(|address| !is_local(address)).collect()
    };
    addresses
        .into_iter()
        .any(|address| rules::knows(list, Network::only(address)))
}

/// Admits the `wanted` networks as the `former` ones are, and those no longer.
fn replace_networks(list: &mut Vec<Rule>, database: &str, former: &[Network], wanted: &[Network]) {
    let present = rules::networks(list);
    if present.is_empty() {
        return;
    }
    let cluster = Cluster {
        databases: vec![database.to_owned()],
        home: former.iter().copied().find(|network| present.contains(network)),
        ..Cluster::default()
    };
    wanted.iter().for_each(|network| cluster.admit(list, *network));
    let is_dropped = |network: Network| {
        former.contains(&network)
            && present.contains(&network)
            && !wanted.contains(&network)
            && !network.is_loopback()
    };
    list.retain(|rule| rule.rejects() || !rule.network().is_some_and(is_dropped));
}

/// The text with these rules in place of earlier ones. Only the lines by which the members connect come before them.
fn with_rules(text: &str, rules: &[String]) -> String {
    let mut lines: Vec<&str> = text.lines().collect();
    let position = |wanted| lines.iter().position(|line| *line == wanted);
    if let Some((begin, end)) = position(RULES_BEGIN)
        .zip(position(RULES_END))
        .filter(|(begin, end)| begin < end)
    {
        lines.drain(begin..=end);
    }
    if !rules.is_empty() {
        let is_of_members = |line: &&&str| {
            line.starts_with("local")
                || line.contains(access::MARK) && Rule::of_line(line).is_some_and(|it| it.is_link())
        };
        let top = lines.iter().take_while(is_of_members).count();
        let block = [RULES_BEGIN]
            .into_iter()
            .chain(rules.iter().map(String::as_str))
            .chain([RULES_END]);
        lines.splice(top..top, block);
    }
    lines.into_iter().flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn founded() -> String {
        let all = member::all_networks();
        let own: String = all.iter().copied().map(founder_line).collect();
        let text = format!("# initdb's\nhost all report 0.0.0.0/0 md5\n{own}");
        let networks = hba::first_networks("127.0.0.1", &all).unwrap();
        hba::of_first_member(&hba::with_founders_lines_marked(&text), "shop", &networks, true)
    }

    #[test]
    fn a_new_network_takes_the_place_of_the_former_ones() {
        let narrow = [Network::parse("10.0.0.0/8").unwrap()];
        let mut list = file::marked(&founded());
        replace_networks(&mut list, "shop", &member::all_networks(), &narrow);
        let text = file::with_rules(&founded(), &list);
        let open: Vec<&str> = text.lines().filter(|line| line.contains("/0 ")).collect();
        assert_eq!(open, ["host all report 0.0.0.0/0 md5"]);
        list.retain(|rule| !rule.is_for_loopback());
        let wanted = "hostssl shop,replication ha_link 10.0.0.0/8 scram-sha-256
                      hostssl all all 10.0.0.0/8 scram-sha-256
                      hostssl shop,postgres all 10.0.0.0/8 scram-sha-256";
        assert_eq!(list, file::all_rules(wanted));
    }

    #[test]
    fn rules_follow_the_members_lines_and_leave_no_trace() {
        let ruled = with_rules(&founded(), &["host all all all reject".to_owned()]);
        let (above, below) = ruled.split_once("host all all all reject").unwrap();
        assert!(
            !below.contains(hba::LINK_ROLE) && !above.contains("  all  "),
            "{ruled}"
        );
        assert_eq!(with_rules(&ruled, &[]), founded());
    }
}
