//! The layout: what a group is founded with, and where its members are. A plan compares it with the group, and moves nothing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::access::Network;

pub const DATABASE: &str = "database";
pub const NETWORKS: &str = "networks";
pub const HOST: &str = "host";
pub const PORT: &str = "port";
pub const WITNESS: &str = "witness";
pub const DEFAULT_PORT: u16 = 5432;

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

    /// Whether it has no key. The tables of members alone say nothing.
    pub fn is_empty(&self) -> bool {
        let is_bare = |place: &Place| place.host.is_none() && place.port.is_none() && place.witness.is_none();
        self.database.is_none() && self.networks.is_none() && self.members.values().all(is_bare)
    }
}
