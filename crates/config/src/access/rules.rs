//! A list of rules, and its usual changes.

use pg_ha_model::access::LINK_ROLE;

use super::rule::name_of;
use super::{Network, Rule, items, quoted_name};

pub const SCRAM: &str = "scram-sha-256";
/// The command finds a server's first replicated database through this one.
const ENTRANCE: &str = "postgres";

/// The rules as the group stores them.
pub fn text(rules: &[Rule]) -> String {
    rules.iter().map(|rule| format!("{rule}\n")).collect()
}

/// That text without its secrets.
pub fn masked_text(rules: &[Rule]) -> String {
    text(&Vec::from_iter(rules.iter().map(Rule::masked)))
}

/// What members compare of their lists.
pub fn checksum(rules: &[Rule]) -> u32 {
    crc32fast::hash(text(rules).as_bytes())
}

/// Adds a rule unless the list has it. The nodes' rules come first, then those that reject, and then the others.
pub fn add(rules: &mut Vec<Rule>, rule: Rule) {
    if rules.contains(&rule) {
        return;
    }
    let index = match (rule.is_link(), rule.rejects()) {
        (true, true) => 0,
        (false, false) => rules.len(),
        _ => rules.iter().take_while(|rule| rule.is_link()).count(),
    };
    rules.insert(index, rule);
}

fn admits_nodes(rule: &Rule) -> bool {
    rule.is_link() && !rule.rejects()
}

pub(super) fn admits_clients(rule: &Rule) -> bool {
    !rule.is_link() && !rule.rejects() && !rule.is_exception()
}

/// The networks from which the nodes are admitted.
pub fn networks(rules: &[Rule]) -> Vec<Network> {
    let mut networks = Vec::new();
    for network in rules
        .iter()
        .filter(|rule| admits_nodes(rule))
        .filter_map(Rule::network)
    {
        if !networks.contains(&network) {
            networks.push(network);
        }
    }
    networks
}

/// The earlier rule of a list that rejects all whom this one of its rules is to admit.
pub fn overriding<'a>(list: &'a [Rule], rule: &Rule) -> Option<&'a Rule> {
    let mut earlier = list.iter().take_while(|it| *it != rule);
    let first = earlier.find(|it| it.covers(rule));
    first.filter(|it| it.rejects() && !rule.rejects())
}

/// Whether the list has a rule for the nodes in this network, or in a wider one.
pub fn knows(rules: &[Rule], network: Network) -> bool {
    rules.iter().any(|rule| rule.is_link() && rule.spans(network))
}

/// The databases to which the nodes are admitted.
fn databases(rules: &[Rule]) -> Vec<String> {
    let of_nodes = rules.iter().filter(|rule| admits_nodes(rule));
    of_nodes
        .flat_map(|rule| items(&rule.databases).filter_map(name_of))
        .collect()
}

/// What new rules for a cluster need to know of it.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// The replicated ones.
    pub databases: Vec<String>,
    /// Where a present member is.
    pub home: Option<Network>,
    /// Whether the nodes log in as [`LINK_ROLE`].
    pub has_link_role: bool,
    pub has_tls: bool,
}

impl Cluster {
    fn plain_rule(&self, other_database: &str, roles: &str, address: &str) -> Rule {
        let mut databases = Vec::from_iter(self.databases.iter().map(|name| quoted_name(name)));
        if !databases.iter().any(|name| name == other_database) {
            databases.push(other_database.to_owned());
        }
        let mut rule = Rule {
            kind: "host".to_owned(),
            databases: databases.join(","),
            roles: roles.to_owned(),
            address: address.to_owned(),
            method: SCRAM.to_owned(),
            options: String::new(),
        };
        if self.has_tls && (rule.is_link() || !rule.is_for_loopback()) {
            "hostssl".clone_into(&mut rule.kind);
        }
        rule
    }

    pub(super) fn link_rule(&self, address: &str) -> Rule {
        self.plain_rule("replication", LINK_ROLE, address)
    }

    /// The rule for all clients at an address, where no present one is its model.
    pub fn client_rule(&self, address: &str) -> Rule {
        self.plain_rule(ENTRANCE, "all", address)
    }

    /// The rules that the members' own network has for the replicated databases, copied for another network. A method that
    /// checks nothing does not spread, and a role that is rejected there is rejected here too.
    pub fn rules_for(&self, rules: &[Rule], network: Network) -> Vec<Rule> {
        let rank = |rule: &&Rule| {
            (
                self.home.is_some_and(|home| rule.spans(home)),
                !rule.is_for_loopback(),
            )
        };
        let link = rules
            .iter()
            .rev()
            .filter(|rule| admits_nodes(rule))
            .max_by_key(rank);
        let replicated = databases(rules);
        let is_model = |rule: &&Rule| {
            let is_replicated =
                rule.databases == "all" || replicated.iter().any(|name| rule.names_database(name));
            link.is_some_and(|link| link.address == rule.address)
                && (rule.is_link() || rule.rejects() || is_replicated && !rule.is_exception())
        };
        let last_model = rules.iter().rposition(|rule| is_model(&rule) && !rule.rejects());
        let is_wider_reject = |rule: &Rule| {
            let spans_home = link.and_then(Rule::network).is_some_and(|home| rule.spans(home));
            rule.rejects() && spans_home && !rule.spans(network)
        };
        let mut copies = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            if is_model(&rule) || Some(index) < last_model && is_wider_reject(rule) {
                copies.push(rule.clone());
            }
        }
        for copy in &mut copies {
            if let Some(link) =
                link.filter(|_| copy.admits_either_way() && copy.is_for_loopback() && !network.is_loopback())
            {
                copy.kind.clone_from(&link.kind);
            }
            if ["trust", "ident", "password"].contains(&copy.method.as_str()) {
                SCRAM.clone_into(&mut copy.method);
                copy.options =
                    Vec::from_iter(copy.options.split(' ').filter(|it| it.starts_with("client"))).join(" ");
            }
            copy.address = network.to_string();
        }
        if link.is_none() && self.has_link_role {
            copies.push(self.link_rule(&network.to_string()));
        }
        if !copies.iter().any(admits_clients) {
            copies.push(self.client_rule(&network.to_string()));
        }
        copies
    }

    /// Admits the nodes and the clients of a network. Rules that it has already may have been narrowed, and get no others
    /// beside them.
    pub fn admit(&self, rules: &mut Vec<Rule>, network: Network) {
        let present = Vec::from_iter(rules.iter().filter(|rule| rule.network() == Some(network)));
        let has_nodes = present.iter().any(|rule| rule.is_link());
        if has_nodes && present.iter().any(|rule| admits_clients(rule)) {
            return;
        }
        for rule in self.rules_for(rules, network) {
            if !(has_nodes && rule.is_link()) {
                add(rules, rule);
            }
        }
    }

    /// Admits those of the networks that the rules do not know yet.
    pub fn admit_unknown(&self, rules: &mut Vec<Rule>, networks: &[Network]) {
        for &network in networks {
            if !knows(rules, network) {
                self.admit(rules, network);
            }
        }
    }

    /// Admits the nodes alone, from those of the networks that the rules do not know yet.
    pub fn admit_nodes(&self, rules: &mut Vec<Rule>, networks: &[Network]) {
        for &network in networks {
            if !knows(rules, network) {
                let new = self.rules_for(rules, network).into_iter().filter(Rule::is_link);
                new.for_each(|rule| add(rules, rule));
            }
        }
    }

    /// Admits a network's clients, to these databases or as these roles, with the method of the members' own network.
    /// A role that is rejected there stays so, unless the selection names it.
    pub fn admit_clients(&self, rules: &mut Vec<Rule>, network: Network, selection: &Selection) {
        let plain = self.client_rule(&network.to_string());
        let models = self.rules_for(rules, network);
        let is_named = |rule: &Rule| {
            selection
                .roles
                .as_ref()
                .is_some_and(|named| without_items(&rule.roles, named).is_some_and(|rest| rest.is_empty()))
        };
        for earlier in models.iter().take_while(|rule| !admits_clients(rule)) {
            if earlier.rejects() && earlier.roles != "all" && !is_named(earlier) {
                add(rules, earlier.clone());
            }
        }
        let model = models
            .into_iter()
            .find(admits_clients)
            .unwrap_or_else(|| plain.clone());
        let rule = Rule {
            databases: selection.databases.clone().unwrap_or(plain.databases),
            roles: selection.roles.clone().unwrap_or_else(|| model.roles.clone()),
            ..model
        };
        add(rules, rule);
    }
}

/// Makes the nodes' rules require TLS, and if asked those of other hosts' clients. One that rejects goes on rejecting without
/// TLS too.
pub fn require_tls(rules: &mut [Rule], of_clients: bool) {
    for rule in rules.iter_mut().filter(|rule| rule.admits_either_way()) {
        if rule.is_link() || of_clients && !rule.is_for_loopback() {
            "hostssl".clone_into(&mut rule.kind);
        }
    }
}

/// Gives a new replicated database the first one's rules. Those that admit a network to that database alone stay so.
pub fn add_database(rules: &mut [Rule], name: &str) {
    let known = databases(rules);
    let Some(model) = known.first().filter(|_| !known.iter().any(|it| it == name)) else {
        return;
    };
    let of_nodes = Vec::from_iter(
        rules
            .iter()
            .filter(|it| it.is_link())
            .map(|it| it.address.clone()),
    );
    for rule in rules.iter_mut() {
        let is_general = rule.rejects() || rule.names_database(ENTRANCE) || of_nodes.contains(&rule.address);
        if is_general && rule.names_database(model) && !rule.names_database(name) {
            let mut list = Vec::from_iter(items(&rule.databases).map(str::to_owned));
            let is_other = |item: &&String| ["replication", ENTRANCE].contains(&item.as_str());
            let others = list.iter().skip(1).rev().take_while(is_other).count();
            list.insert(list.len() - others, quoted_name(name));
            rule.databases = list.join(",");
        }
    }
}

/// The fields that a user has named. None stands for any.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    pub kind: Option<String>,
    pub databases: Option<String>,
    pub roles: Option<String>,
}

/// A list without the items of another. None if it has none of them.
fn without_items(list: &str, removed: &str) -> Option<String> {
    let is_same =
        |one: &str, other: &str| one == other || name_of(one).is_some() && name_of(one) == name_of(other);
    let kept = Vec::from_iter(items(list).filter(|item| !items(removed).any(|it| is_same(item, it.trim()))));
    (kept.len() < items(list).count()).then(|| kept.join(","))
}

/// Takes the selected databases and roles out of the rules for an address. Returns how many rules have changed or gone.
pub fn remove(rules: &mut Vec<Rule>, address: &str, selection: &Selection) -> usize {
    let mut count = 0;
    for rule in std::mem::take(rules) {
        let rest = |list: &str, named: &Option<String>| match named {
            Some(named) => without_items(list, named),
            None => Some(String::new()),
        };
        let is_meant =
            rule.address == address && selection.kind.as_ref().is_none_or(|kind| *kind == rule.kind);
        let rests = rest(&rule.databases, &selection.databases).zip(rest(&rule.roles, &selection.roles));
        let Some((databases, roles)) = rests.filter(|_| is_meant) else {
            rules.push(rule);
            continue;
        };
        count += 1;
        // The other databases keep all roles, and the selected ones keep the other roles.
        if !databases.is_empty() {
            rules.push(Rule {
                databases: databases.clone(),
                ..rule.clone()
            });
        }
        if !roles.is_empty() {
            let selected = without_items(&rule.databases, &databases);
            rules.push(Rule {
                databases: selected.unwrap_or_else(|| rule.databases.clone()),
                roles,
                ..rule
            });
        }
    }
    count
}

/// [`remove`] for a user who takes a right away: a `reject` stays while a later rule could admit its clients.
pub fn withdraw(rules: &mut Vec<Rule>, address: &str, selection: &Selection) -> usize {
    let mut count = 0;
    let mut kept: Vec<Rule> = Vec::new();
    for rule in std::mem::take(rules).into_iter().rev() {
        let is_needed = rule.rejects()
            && kept
                .iter()
                .any(|later| !later.rejects() && later.may_overlap(&rule));
        let mut rest = vec![rule];
        if !is_needed {
            count += remove(&mut rest, address, selection);
        }
        kept.splice(..0, rest);
    }
    *rules = kept;
    count
}

#[cfg(test)]
mod tests {
    use super::super::clear_text::waive_tls;
    use super::super::file::all_rules;
    use super::*;

    fn network(text: &str) -> Network {
        Network::parse(text).unwrap()
    }

    fn cluster(home: &str) -> Cluster {
        Cluster {
            databases: vec!["shop".to_owned()],
            home: Some(network(home)),
            has_link_role: true,
            has_tls: true,
        }
    }

    fn founded() -> Vec<Rule> {
        let mut rules = Vec::new();
        cluster("127.0.0.1").admit_unknown(
            &mut rules,
            &["127.0.0.0/8", "10.1.0.0/16", "10.1.2.3"].map(network),
        );
        rules
    }

    #[test]
    fn a_rule_behind_a_wider_reject_admits_nobody() {
        let new = "hostssl shop,postgres all 10.2.0.0/16 scram-sha-256";
        for (earlier, is_overridden) in [
            ("host all all all reject", true),
            ("hostssl all all 10.0.0.0/8 reject", true),
            ("hostnossl all all all reject", false),
            ("host all bob all reject", false),
            ("host all all 10.2.3.0/24 reject", false),
            ("host all all all md5\nhost all all all reject", false),
        ] {
            let list = crate::access::file::all_rules(&format!("{earlier}\n{new}"));
            assert_eq!(
                overriding(&list, list.last().unwrap()).is_some(),
                is_overridden,
                "{earlier}"
            );
        }
    }

    #[test]
    fn other_hosts_need_tls_unless_they_are_an_exception() {
        let mut rules = founded();
        waive_tls(&mut rules, "", network("10.1.0.0/16"), &Selection::default()).unwrap();
        add_database(&mut rules, "a b");
        let wanted = all_rules(
            "hostssl shop,\"a b\",replication ha_link 127.0.0.0/8 scram-sha-256
             hostssl shop,\"a b\",replication ha_link 10.1.0.0/16 scram-sha-256
             host shop,\"a b\",postgres all 127.0.0.0/8 scram-sha-256
             hostssl shop,\"a b\",postgres all 10.1.0.0/16 scram-sha-256
             hostnossl shop,\"a b\",postgres all 10.1.0.0/16 scram-sha-256",
        );
        assert_eq!(rules, wanted);
        add_database(&mut rules, "a b");
        cluster("10.1.0.1").admit(&mut rules, network("10.1.0.0/16"));
        require_tls(&mut rules, true);
        assert_eq!(rules, wanted);
    }

    #[test]
    fn a_new_network_is_admitted_as_the_members_own() {
        let mut rules = all_rules(
            "hostssl shop,replication ha_link 10.9.0.0/16 md5
             hostssl shop,replication ha_link 10.1.0.0/16 trust clientcert=verify-full
             host all bob 10.1.0.0/16 reject
             hostssl shop +staff 10.1.0.0/16 cert
             hostssl other carol 10.1.0.0/16 md5
             hostnossl shop +staff 10.1.0.0/16 md5",
        );
        let new = network("10.2.0.0/16");
        cluster("10.1.0.1").admit(&mut rules, new);
        assert!(waive_tls(&mut rules, "", new, &Selection::default()).is_err());
        rules.retain(|rule| rule.network() == Some(new));
        let wanted = "hostssl shop,replication ha_link 10.2.0.0/16 scram-sha-256 clientcert=verify-full
                      host all bob 10.2.0.0/16 reject
                      hostssl shop +staff 10.2.0.0/16 cert";
        assert_eq!(rules, all_rules(wanted));
    }

    #[test]
    fn a_rule_for_one_database_does_not_get_a_new_one() {
        let mut rules = founded();
        let selection = Selection {
            databases: Some("shop".to_owned()),
            ..Selection::default()
        };
        cluster("10.1.0.1").admit_clients(&mut rules, network("10.3.0.1"), &selection);
        add_database(&mut rules, "wiki");
        assert_eq!(
            rules[4..],
            all_rules("hostssl shop all 10.3.0.1/32 scram-sha-256")
        );
    }

    #[test]
    fn a_rejected_role_is_not_admitted_with_a_new_network() {
        let mut rules = founded();
        add(&mut rules, all_rules("host all bob 10.0.0.0/8 reject").remove(0));
        let wiki = Selection {
            databases: Some("wiki".to_owned()),
            ..Selection::default()
        };
        let bob = Selection {
            roles: Some("bob".to_owned()),
            ..Selection::default()
        };
        let cluster = cluster("10.1.0.1");
        cluster.admit(&mut rules, network("10.2.0.0/16"));
        cluster.admit(&mut rules, network("192.0.2.1"));
        cluster.admit_clients(&mut rules, network("192.0.2.2"), &wiki);
        cluster.admit_clients(&mut rules, network("192.0.2.3"), &bob);
        rules.retain(Rule::rejects);
        let wanted = "host all bob 192.0.2.2/32 reject\nhost all bob 192.0.2.1/32 reject\nhost all bob 10.0.0.0/8 reject";
        assert_eq!(rules, all_rules(wanted));
    }

    #[test]
    fn a_withdrawal_admits_nobody() {
        let own = "host all bob 10.2.0.0/16 reject\nhostssl shop all 10.2.0.0/16 md5\n";
        let wider = "hostssl shop all 10.0.0.0/8 md5";
        let mut rules = all_rules(&format!("{own}{wider}"));
        assert_eq!(withdraw(&mut rules, "10.2.0.0/16", &Selection::default()), 1);
        assert_eq!(
            rules,
            all_rules(&format!("host all bob 10.2.0.0/16 reject\n{wider}"))
        );
        let mut rules = all_rules(own);
        assert_eq!(withdraw(&mut rules, "10.2.0.0/16", &Selection::default()), 2);
    }

    #[test]
    fn a_removal_takes_only_what_is_named() {
        let mut rules = all_rules("host a,b x,y ::1/128 md5\nhost a all ::1/128 md5\nhost a x all md5");
        let selection = Selection {
            kind: None,
            databases: Some("\"a\"".to_owned()),
            roles: Some("x".to_owned()),
        };
        assert_eq!(remove(&mut rules, "::1/128", &selection), 1);
        let rest = "host b x,y ::1/128 md5\nhost a y ::1/128 md5\nhost a all ::1/128 md5\nhost a x all md5";
        assert_eq!(rules, all_rules(rest));
        assert_eq!(remove(&mut rules, "::1/128", &Selection::default()), 3);
    }
}
