//! pg_ha's own rules, which a file with `networks` does not repeat: the nodes' come first, and the superuser's last.

use super::rules::{self, Cluster, SCRAM};
use super::{Network, Rule, items, quoted_name};
use crate::layout::Given;
use crate::plan::{Problem, Wanted};

/// Rules, each with the line of its file.
pub type Numbered = Vec<(Option<usize>, Rule)>;

/// What those rules follow from.
#[derive(Debug, Clone, Default)]
pub struct Nodes {
    pub cluster: Cluster,
    pub superuser: String,
    /// From where the nodes connect, and will connect.
    pub addresses: Vec<Network>,
}

/// What a file's rules come to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resolved {
    /// The group's list stays.
    Same,
    /// It stays, because the file has it together with the lines that all members have of their own.
    SameWithOwnLines,
    List(Numbered),
}

fn bare(rules: &Numbered) -> Vec<Rule> {
    rules.iter().map(|(_, rule)| rule.clone()).collect()
}

impl Nodes {
    /// Whether it admits the nodes as the set-up does. A rule that the owner has tightened is the owner's.
    fn is_usual_link(&self, rule: &Rule) -> bool {
        rule.is_link()
            && ["host", "hostssl"].contains(&rule.kind.as_str())
            && (rule.method.as_str(), rule.options.as_str()) == (SCRAM, "")
            && rule.network().is_some()
            && items(&rule.databases).any(|item| item == "replication")
            && (self.cluster.databases.iter())
                .all(|name| items(&rule.databases).any(|it| it == "all") || rule.names_database(name))
    }

    fn superuser_rule(&self, network: Network) -> Rule {
        Rule {
            roles: quoted_name(&self.superuser),
            ..self.cluster.client_rule(&network.to_string())
        }
    }

    /// The nodes' networks, and the owner's rules.
    pub fn split(&self, list: &[Rule]) -> (Vec<Network>, Vec<Rule>) {
        let (links, mut owners): (Vec<Rule>, Vec<Rule>) =
            list.iter().cloned().partition(|rule| self.is_usual_link(rule));
        let networks = rules::networks(&links);
        let is_own = |rule: &Rule| {
            networks
                .iter()
                .any(|network| self.superuser_rule(*network) == *rule)
        };
        for index in (0..owners.len()).rev() {
            // In the last place it would no longer come before a rule that it overrides.
            let is_last = !owners[index + 1..]
                .iter()
                .any(|later| later.may_overlap(&owners[index]));
            if is_own(&owners[index]) && is_last {
                owners.remove(index);
            }
        }
        (networks, owners)
    }

    /// The networks that a document names. Loopback goes without saying, unless there is no other.
    pub fn named(mut networks: Vec<Network>) -> Vec<Network> {
        if !networks.iter().all(|network| network.is_loopback()) {
            networks.retain(|network| !network.is_loopback());
        }
        networks
    }

    /// The given networks, with loopback and the nodes outside them. `owners` may admit the nodes in their own way.
    fn networks(&self, present: &[Rule], given: &[Network], owners: &[Rule]) -> Vec<Network> {
        let mut all = self.split(present).0;
        let before = all.clone();
        all.retain(|network| network.is_loopback() || given.contains(network));
        for &network in given.iter().chain(&self.addresses) {
            let is_owners = owners
                .iter()
                .any(|rule| rule.is_link() && !rule.rejects() && rule.spans(network));
            let is_new = !all.iter().any(|known| known.contains(network));
            if is_new && (!is_owners || before.contains(&network)) {
                all.push(network);
            }
        }
        all
    }

    fn compose(&self, present: &[Rule], networks: &[Network], owners: Numbered) -> Numbered {
        let link = |network: &Network| {
            let known = present
                .iter()
                .find(|it| self.is_usual_link(it) && it.network() == Some(*network));
            let rule = known
                .cloned()
                .unwrap_or_else(|| self.cluster.link_rule(&network.to_string()));
            (None, rule)
        };
        let mut list = owners;
        let first = list.iter().take_while(|(_, rule)| rule.is_link()).count();
        list.splice(first..first, networks.iter().map(link));
        for rule in networks.iter().map(|network| self.superuser_rule(*network)) {
            if !list.iter().any(|(_, earlier)| earlier.covers(&rule)) {
                list.push((None, rule));
            }
        }
        list
    }

    /// The whole list for a file. `present` is the group's, if it has one, and `in_effect` that with the members' own
    /// lines. Neither has secrets.
    pub fn resolve(
        &self,
        wanted: &Wanted,
        present: Option<&[Rule]>,
        in_effect: &[Rule],
    ) -> Result<Resolved, Problem> {
        let check = |(line, rule): &(Option<usize>, Rule)| match rule.checked() {
            Ok(rule) => Ok((*line, rule)),
            Err(message) => Err(Problem { line: *line, message }),
        };
        let given = wanted
            .rules
            .as_ref()
            .map(|rules| rules.iter().map(check).collect::<Result<Numbered, Problem>>());
        let given = given.transpose()?;
        let Some(Given { value: named, line }) = &wanted.layout.networks else {
            let Some(given) = given else {
                return Ok(Resolved::Same);
            };
            let mut list = bare(&given);
            for database in &self.cluster.databases {
                rules::add_database(&mut list, database);
            }
            if present.is_some_and(|present| present != in_effect) && list == in_effect {
                return Ok(Resolved::SameWithOwnLines);
            }
            return Ok(Resolved::List(
                given.iter().map(|(line, _)| *line).zip(list).collect(),
            ));
        };
        if !self.cluster.has_link_role {
            let message =
                "cannot set group.networks, because the members do not log in as ha_link".to_owned();
            return Err(Problem { line: *line, message });
        }
        let known = present.unwrap_or(in_effect);
        let owners = given.unwrap_or_else(|| {
            let kept = self.split(known).1.into_iter().filter(|_| !wanted.prunes);
            kept.map(|rule| (None, rule)).collect()
        });
        let networks = self.networks(known, named, &bare(&owners));
        let is_said = |list: &[Rule]| {
            let (has, rules) = self.split(list);
            let has_same_networks = has.len() == networks.len() && has.iter().all(|it| networks.contains(it));
            has_same_networks && rules == bare(&owners)
        };
        Ok(match present {
            Some(present) if is_said(present) => Resolved::Same,
            Some(_) if is_said(in_effect) => Resolved::SameWithOwnLines,
            _ => Resolved::List(self.compose(known, &networks, owners)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::file::all_rules;

    const FOUNDED: &str = "host shop,replication ha_link 127.0.0.0/8 scram-sha-256
                           host shop,replication ha_link 10.1.0.0/24 scram-sha-256
                           host shop,postgres all 127.0.0.0/8 scram-sha-256
                           host shop,postgres all 10.1.0.0/24 scram-sha-256";
    const APPLICATION: &str = "host shop shop 10.2.0.0/16 scram-sha-256";

    fn networks(list: &str) -> Vec<Network> {
        list.split(' ').map(|it| Network::parse(it).unwrap()).collect()
    }

    fn nodes(databases: &str, addresses: &str) -> Nodes {
        Nodes {
            cluster: Cluster {
                databases: databases.split(' ').map(str::to_owned).collect(),
                has_link_role: true,
                ..Cluster::default()
            },
            superuser: "postgres".to_owned(),
            addresses: networks(addresses),
        }
    }

    /// The group's list after a file.
    fn applied(nodes: &Nodes, present: &[Rule], named: Option<Vec<Network>>, rules: &[Rule]) -> Vec<Rule> {
        let mut wanted = Wanted::default();
        wanted.layout.networks = named.map(Given::from);
        wanted.rules = Some(rules.iter().map(|rule| (None, rule.clone())).collect());
        match nodes.resolve(&wanted, Some(present), present).unwrap() {
            Resolved::List(list) => bare(&list),
            _ => present.to_vec(),
        }
    }

    #[test]
    fn the_nodes_come_first_and_the_superuser_last() {
        let nodes = nodes("shop", "10.1.0.1 10.9.0.4");
        let (named, owners) = (networks("10.1.0.0/24"), all_rules(APPLICATION));
        let list = applied(&nodes, &all_rules(FOUNDED), Some(named.clone()), &owners);
        let wanted = format!(
            "host shop,replication ha_link 127.0.0.0/8 scram-sha-256
             host shop,replication ha_link 10.1.0.0/24 scram-sha-256
             host shop,replication ha_link 10.9.0.4/32 scram-sha-256
             {APPLICATION}
             host shop,postgres postgres 127.0.0.0/8 scram-sha-256
             host shop,postgres postgres 10.1.0.0/24 scram-sha-256
             host shop,postgres postgres 10.9.0.4/32 scram-sha-256"
        );
        assert_eq!(list, all_rules(&wanted));
        assert_eq!(applied(&nodes, &list, Some(named), &owners), list);
        assert_eq!(nodes.split(&list).1, owners);
    }

    #[test]
    fn a_shown_list_makes_the_same_list() {
        let nodes = nodes("shop", "10.1.0.1");
        let tightened = "hostssl shop,replication ha_link 10.1.0.0/24 scram-sha-256 clientcert=verify-ca";
        let founded = all_rules(FOUNDED);
        for text in [
            FOUNDED.to_owned(),
            format!("host all ha_link 10.1.0.9/32 reject\n{FOUNDED}"),
        ] {
            let list = all_rules(&text);
            let (has, owners) = nodes.split(&list);
            assert_eq!(applied(&nodes, &founded, Some(Nodes::named(has)), &owners), list);
        }
        let list = applied(
            &nodes,
            &all_rules(tightened),
            Some(networks("10.1.0.0/24")),
            &all_rules(tightened),
        );
        assert_eq!(list, all_rules(tightened));
    }

    #[test]
    fn a_saved_file_still_applies_after_a_further_database() {
        let (nodes, saved) = (nodes("shop wiki", "10.1.0.1"), all_rules(FOUNDED));
        let mut present = saved.clone();
        rules::add_database(&mut present, "wiki");
        assert_eq!(applied(&nodes, &present, None, &saved), present);
        let list = applied(
            &nodes,
            &present,
            Some(networks("10.1.0.0/24")),
            &all_rules(APPLICATION),
        );
        assert_eq!(list[..2], present[..2]);
    }
}
