//! The layout: what a group is founded with, and where its members are. A plan compares it with the group, and moves nothing.

use core::net::IpAddr;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::access::Network;

pub const DATABASE: &str = "database";
pub const NETWORKS: &str = "networks";
pub const HOST: &str = "host";
pub const PORT: &str = "port";
pub const WITNESS: &str = "witness";
pub const DEFAULT_PORT: u16 = 5432;

/// Whether a text is a host name or an IP address.
pub fn is_host(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_letter = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        !label.is_empty() && !label.starts_with('-') && label.chars().all(is_letter)
    };
    let is_numeric = text.chars().all(|c| c.is_ascii_digit() || c == '.');
    text.parse::<IpAddr>().is_ok()
        || !is_numeric && text.strip_suffix('.').unwrap_or(text).split('.').all(is_label)
}

/// A value with the line of its file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Given<T> {
    pub value: T,
    pub line: Option<usize>,
}

impl<T> From<T> for Given<T> {
    fn from(value: T) -> Given<T> {
        Given { value, line: None }
    }
}

/// Where a member is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The line of its table.
    pub line: Option<usize>,
    /// A host name or an IP address.
    pub host: Option<String>,
    pub port: Option<u16>,
    pub witness: Option<bool>,
}

impl Place {
    pub fn port(&self) -> u16 {
        self.port.unwrap_or(DEFAULT_PORT)
    }

    pub fn is_witness(&self) -> bool {
        self.witness == Some(true)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The first replicated database.
    pub database: Option<Given<String>>,
    /// Those of the members.
    pub networks: Option<Given<Vec<Network>>>,
    /// Each member that has a table, by name.
    pub members: BTreeMap<String, Place>,
}

impl Layout {
    /// Whether it says where the members are, and so describes the whole group.
    pub fn has_hosts(&self) -> bool {
        self.members.values().any(|place| place.host.is_some())
    }

    /// Sentences about where a group differs from this layout. `is_same_host` compares two hosts.
    pub fn differences(&self, present: &Layout, is_same_host: impl Fn(&str, &str) -> bool) -> Vec<String> {
        let mut found = Vec::new();
        for (name, is) in &present.members {
            let Some(said) = self.members.get(name) else {
                let hint =
                    format!("members.{name}: is not in the file; to remove it, run: pg_ha part {name}");
                found.extend(self.has_hosts().then_some(hint));
                continue;
            };
            let hosts = said.host.as_ref().zip(is.host.as_ref());
            let has_port = said.host.is_some() || said.port.is_some();
            if hosts.is_some_and(|(said, is)| !is_same_host(said, is)) || has_port && said.port() != is.port()
            {
                found.push(format!(
                    "members.{name}: is at host {} and port {}, and a file moves no member",
                    is.host.as_deref().unwrap_or("(unknown)"),
                    is.port()
                ));
            }
            if said.witness.is_some_and(|said| said != is.is_witness()) {
                let kind = if is.is_witness() {
                    "is a witness"
                } else {
                    "has data"
                };
                found.push(format!(
                    "members.{name}: {kind}; to change that, part it and add it again"
                ));
            }
        }
        found
    }

    /// Whether it has no key. The tables of members alone say nothing.
    pub fn is_empty(&self) -> bool {
        let is_bare = |place: &Place| place.host.is_none() && place.port.is_none() && place.witness.is_none();
        self.database.is_none() && self.networks.is_none() && self.members.values().all(is_bare)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(members: &[(&str, &str, Option<bool>)]) -> Layout {
        let member = |&(name, host, witness): &(&str, &str, Option<bool>)| {
            let host = Some(host.to_owned()).filter(|host| !host.is_empty());
            (
                name.to_owned(),
                Place {
                    host,
                    witness,
                    ..Place::default()
                },
            )
        };
        Layout {
            members: members.iter().map(member).collect(),
            ..Layout::default()
        }
    }

    #[test]
    fn only_what_a_file_says_can_differ() {
        let present = layout(&[("n1", "a", Some(false)), ("w", "b", Some(true))]);
        let found = |members| layout(members).differences(&present, |one, other| one == other);
        assert_eq!(found(&[("n1", "", None)]), [""; 0]);
        assert_eq!(
            found(&[("n1", "a", None), ("w", "b", None), ("n9", "c", None)]),
            [""; 0]
        );
        assert!(found(&[("n1", "a", None)])[0].ends_with("pg_ha part w"));
        assert_eq!(found(&[("n1", "c", None), ("w", "b", Some(false))]).len(), 2);
    }
}
