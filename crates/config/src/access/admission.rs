//! Admission: whether a change of rules would cut off a login that must go on working.

use core::net::IpAddr;

use super::rule::name_of;
use super::{Network, Rule, items};

/// Rules can name files, patterns and the machine's networks, which only the server knows. Ordered by likelihood.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Answer {
    No,
    Maybe,
    Yes,
}

impl From<bool> for Answer {
    fn from(is_true: bool) -> Answer {
        if is_true { Answer::Yes } else { Answer::No }
    }
}

/// A connection with its means to authenticate. It has the role's password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    pub address: IpAddr,
    /// The name that the address resolves to, if that leads back to it. The server matches no alias.
    pub host_names: Vec<String>,
    pub role: String,
    /// The roles that it is a member of, with itself.
    pub memberships: Vec<String>,
    /// None for physical replication.
    pub database: Option<String>,
    /// For each way in which it can connect, whether that has TLS.
    pub encryptions: Vec<bool>,
    pub has_certificate: bool,
    /// It requires channel binding.
    pub needs_scram: bool,
}

impl Login {
    fn has_database(&self, item: &str) -> Answer {
        match (item, &self.database) {
            _ if item.starts_with('@') => Answer::Maybe,
            (_, None) => (item == "replication").into(),
            ("all", _) => Answer::Yes,
            ("replication", _) => Answer::No,
            ("sameuser", Some(own)) => (*own == self.role).into(),
            ("samerole" | "samegroup", Some(own)) => self.memberships.contains(own).into(),
            (_, Some(own)) => name_of(item).map_or(Answer::Maybe, |name| (name == *own).into()),
        }
    }

    fn has_role(&self, item: &str) -> Answer {
        match item.strip_prefix('+') {
            Some(group) => self.memberships.contains(&group.replace('"', "")).into(),
            None if item == "all" => Answer::Yes,
            None => name_of(item).map_or(Answer::Maybe, |name| (name == self.role).into()),
        }
    }

    fn has_address(&self, rule: &Rule) -> Answer {
        let address = rule.address.as_str();
        let has_suffix = |name: &String| name.to_ascii_lowercase().ends_with(&address.to_ascii_lowercase());
        if address.starts_with('.') && self.host_names.iter().any(has_suffix) {
            return Answer::Yes;
        }
        if ["samehost", "samenet"].contains(&address) || address.starts_with('.') || address.contains(' ') {
            return Answer::Maybe;
        }
        let is_named = self
            .host_names
            .iter()
            .any(|name| name.eq_ignore_ascii_case(address));
        (rule.spans(Network::only(self.address)) || is_named).into()
    }

    fn matches(&self, rule: &Rule, has_tls: bool) -> Answer {
        let has_kind = match rule.kind.as_str() {
            "host" | "hostnogssenc" => true,
            "hostssl" => has_tls,
            "hostnossl" => !has_tls,
            _ => false,
        };
        let database = items(&rule.databases).map(|item| self.has_database(item)).max();
        let role = items(&rule.roles).map(|item| self.has_role(item)).max();
        let names = database.min(role).unwrap_or(Answer::No);
        names.min(has_kind.into()).min(self.has_address(rule))
    }

    /// `proven` is the rule that admits it now.
    fn satisfies(&self, rule: &Rule, proven: Option<&Rule>) -> bool {
        let knows_method = match rule.method.as_str() {
            "reject" => return false,
            "scram-sha-256" | "md5" => true,
            "password" | "trust" | "cert" => !self.needs_scram,
            _ => false,
        };
        knows_method && (self.has_certificate || !rule.needs_certificate())
            || proven.is_some_and(|proven| (&proven.method, &proven.options) == (&rule.method, &rule.options))
    }

    fn admission(&self, rules: &[Rule], has_tls: bool, present: &[Rule]) -> Answer {
        let proven = present
            .iter()
            .find(|rule| self.matches(rule, has_tls) != Answer::No);
        let mut possible = Vec::new();
        for rule in rules {
            let answer = self.matches(rule, has_tls);
            if answer != Answer::No {
                possible.push(self.satisfies(rule, proven));
            }
            if answer == Answer::Yes && !possible.contains(&false) {
                return Answer::Yes;
            } else if answer == Answer::Yes {
                break;
            }
        }
        if possible.contains(&true) {
            Answer::Maybe
        } else {
            Answer::No
        }
    }

    /// Whether it is less certainly admitted after a change than before.
    pub fn is_cut_off(&self, before: &[Rule], after: &[Rule]) -> bool {
        let best = |rules: &[Rule]| {
            let ways = self.encryptions.iter();
            ways.map(|has_tls| self.admission(rules, *has_tls, before)).max()
        };
        best(after) < best(before)
    }
}

#[cfg(test)]
mod tests {
    use super::super::file::all_rules;
    use super::*;

    #[test]
    fn a_change_cuts_a_login_off_unless_it_is_known_to_admit_it() {
        let login = Login {
            address: "10.1.0.1".parse().unwrap(),
            host_names: vec!["db1".to_owned()],
            role: "ha_link".to_owned(),
            memberships: vec!["ha_link".to_owned(), "nodes".to_owned()],
            database: None,
            encryptions: vec![true],
            has_certificate: false,
            needs_scram: true,
        };
        let present = "hostssl shop,replication ha_link 10.1.0.0/16 scram-sha-256";
        for (after, is_cut_off) in [
            (String::new(), true),
            ("host all all all md5".to_owned(), true),
            ("host replication +nodes db1 md5".to_owned(), false),
            (present.replace("hostssl", "hostnossl"), true),
            (present.replace("0.0/16", "0.0/24"), false),
            (present.replace("0.0/16", "1.0/24"), true),
            (present.replace("scram-sha-256", "trust"), true),
            (present.replace("scram-sha-256", "ldap"), true),
            (format!("{present} clientcert=verify-ca"), true),
            (
                format!("host replication all 10.1.0.1/32 reject\n{present}"),
                true,
            ),
            (format!("host replication @file all reject\n{present}"), true),
            (
                format!("host replication bob all reject\nhostnossl replication all all reject\n{present}"),
                false,
            ),
        ] {
            assert_eq!(
                login.is_cut_off(&all_rules(present), &all_rules(&after)),
                is_cut_off,
                "{after}"
            );
        }
        let by_ldap = all_rules("host replication all all ldap ldapserver=a");
        assert!(!login.is_cut_off(
            &by_ldap,
            &all_rules("hostssl replication all db1 ldap ldapserver=a")
        ));
        assert!(!login.is_cut_off(&[], &[]));
    }
}
