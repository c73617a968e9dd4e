//! The member's `pg_hba.conf`, in step with `PG_HA_ALLOW` and `PG_HA_HBA`. Other lines of the file stay as they are.

use std::net::IpAddr;

use pg_ha_model::access::{self, RULES_BEGIN, RULES_END};
use pg_ha_model::raw_text;

use super::member::{self, Member};
use super::volume::Volume;
use crate::host::hba::{self, Network};
use crate::host::{directory, machine};
use crate::terminal::error::{Error, Result};

/// The record's key for `PG_HA_ALLOW`.
const ALLOWED: &str = "allow";

/// The line by which the founder admits a network to all databases. `pg_ha init` makes it `hostssl` in a group with TLS.
pub(super) fn founder_line(network: Network) -> String {
    access::founder_line("host", &network.to_string()) + "\n"
}

/// The type and the network of such a line.
fn parse_founder_line(line: &str) -> Option<(&str, Network)> {
    let mut words = line.split_whitespace();
    let kind = words.next().filter(|kind| ["host", "hostssl"].contains(kind))?;
    let network = Network::parse(words.nth(2)?).ok()?;
    (access::founder_line(kind, &network.to_string()) == line).then_some((kind, network))
}

pub(super) fn parse_rule(line: &str) -> std::result::Result<String, String> {
    match line.starts_with("host") && !line.ends_with('\\') {
        true => Ok(line.to_owned()),
        false => Err("each rule must be one line, and begin with host, hostssl or hostnossl".to_owned()),
    }
}

pub(super) fn apply(member: &Member, volume: &Volume) -> Result<()> {
    let file = volume.data.join("pg_hba.conf");
    let old = raw_text::decode(&std::fs::read(&file).unwrap_or_default());
    let mut text = with_rules(&old, &[]);
    let (recorded, declared) = (
        volume.record.get(ALLOWED),
        member.allowed.as_deref().map(hba::list),
    );
    if recorded != declared {
        let former = recorded.map(|list| list.split(", ").flat_map(Network::parse).collect());
        let former = former.unwrap_or_else(member::all_networks);
        text = with_networks(&text, &member.database, &former, &member.networks());
        if admits_own_address(member, &old) && !admits_own_address(member, &text) {
            return Err(Error::new("PG_HA_ALLOW would shut the members out")
                .detail(format!(
                    "No address of this member is in {}.",
                    hba::list(&member.networks())
                ))
                .hint("Add the members' network."));
        }
    }
    directory::edit_file(&file, |_| with_rules(&text, &member.hba_rules))?;
    volume.record.set(ALLOWED, declared.as_deref())
}

fn admits_own_address(member: &Member, text: &str) -> bool {
    // A pod's own name does not resolve yet when it starts.
    let addresses = match machine::is_loopback(&member.address.host) {
        true => machine::resolve(&member.address.host).unwrap_or_default(),
        false => {
            let is_local = |address: &IpAddr| {
                address.is_loopback()
                    || matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
            };
            let addresses = machine::interfaces().into_iter().map(|(address, _)| address);
            addresses.filter(|address| !is_local(address)).collect()
        }
    };
    let admitted = hba::networks_in(text);
    addresses
        .into_iter()
        .any(|address| hba::missing(&admitted, &[Network::only(address)]).is_empty())
}

/// The text without pg_ha's lines for those networks of `former` and of the founder that are not `wanted`, and with those
/// for the new ones.
fn with_networks(text: &str, database: &str, former: &[Network], wanted: &[Network]) -> String {
    let of_founder = |line: &str| parse_founder_line(line).map(|(_, network)| network);
    let present: Vec<Network> = text.lines().filter_map(of_founder).collect();
    let is_dropped = |network: &Network| {
        !wanted.contains(network) && (former.contains(network) || present.contains(network))
    };
    let is_kept = |line: &&str| {
        !hba::networks_in(line)
            .iter()
            .chain(&of_founder(line))
            .any(is_dropped)
    };
    let mut kept: String = text
        .lines()
        .filter(is_kept)
        .flat_map(|line| [line, "\n"])
        .collect();
    // An adopted server has no such lines, and its other databases stay closed.
    if !present.is_empty() {
        let new = wanted.iter().filter(|network| !present.contains(network));
        let remote_kind = hba::remote_client_kind(text);
        for network in new.map(Network::to_string) {
            let kind = if access::is_loopback(&network) {
                "host"
            } else {
                &remote_kind
            };
            kept.extend([&access::founder_line(kind, &network), "\n"]);
        }
    }
    match hba::networks_in(text).is_empty() {
        true => kept,
        false => hba::with_networks_like(&kept, database, wanted, text),
    }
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
            line.starts_with("local") || !hba::networks_in(line).is_empty() && line.contains(hba::LINK_ROLE)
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
    use crate::host::hba::TlsScope;

    fn founded() -> String {
        let all = member::all_networks();
        let own: String = all.iter().copied().map(founder_line).collect();
        let text = format!("# initdb's\nhost all report 0.0.0.0/0 md5\n{own}");
        hba::with_networks(&text, "shop", &hba::first_networks("127.0.0.1", &all).unwrap())
    }

    #[test]
    fn networks_are_replaced_and_the_administrators_lines_stay() {
        let (all, narrow) = (member::all_networks(), [Network::parse("10.0.0.0/8").unwrap()]);
        let narrowed = with_networks(&founded(), "shop", &all, &narrow);
        assert_eq!(
            hba::list(&hba::networks_in(&narrowed)),
            "127.0.0.0/8, ::1/128, 10.0.0.0/8"
        );
        let open: Vec<&str> = narrowed.lines().filter(|line| line.contains("/0 ")).collect();
        assert_eq!(open, ["host all report 0.0.0.0/0 md5"]);
        assert!(narrowed.contains(&founder_line(narrow[0])));

        let sorted = |text: &str| {
            text.lines()
                .map(str::to_owned)
                .collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!(
            sorted(&with_networks(&narrowed, "shop", &narrow, &all)),
            sorted(&founded())
        );
    }

    #[test]
    fn a_new_network_needs_tls_if_the_former_did() {
        let narrow = [Network::parse("10.0.0.0/8").unwrap()];
        for (scope, kinds) in [
            (
                TlsScope::All { is_container: true },
                ["hostssl", "hostssl", "hostssl"],
            ),
            (TlsScope::Nodes, ["hostssl", "host", "host"]),
        ] {
            let text = with_networks(
                &hba::with_tls(&founded(), scope),
                "shop",
                &member::all_networks(),
                &narrow,
            );
            let lines = text.lines().filter(|line| line.contains("10.0.0.0/8"));
            assert_eq!(
                Vec::from_iter(lines.filter_map(|line| line.split(' ').next())),
                kinds
            );
            assert_eq!(text.matches("/0 ").count(), 1, "{text}");
        }
    }

    #[test]
    fn a_replaced_network_passes_its_options_on() {
        let [old, new] = ["10.1.0.0/16", "10.2.0.0/16"].map(|text| [Network::parse(text).unwrap()]);
        let text = hba::with_tls(&hba::with_networks("", "shop", &old), TlsScope::Nodes);
        let text = text.replacen("  # pg_ha", " clientcert=verify-full  # pg_ha", 1);
        assert_eq!(
            with_networks(&text, "shop", &old, &new),
            text.replace("10.1.", "10.2.")
        );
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
