//! A group of containers on several sites: its settings about regions, and the members that are no peers of this one.

use std::collections::BTreeSet;

use super::log::log;
use super::member::{Address, Member};
use super::record::Record;
use crate::cluster::connection::Connection;
use crate::cluster::node::Node;
use crate::cluster::session::Session;
use crate::cluster::sites::{GroupView, SiteMode};
use crate::terminal::error::Result;

/// A group setting that a variable declares.
pub(super) struct SiteSetting {
    pub(super) variable: &'static str,
    /// Also its key in the record.
    pub(super) name: &'static str,
    /// The default, and the value that makes sites of the regions.
    pub(super) values: [&'static str; 2],
}

pub(super) const SETTINGS: [SiteSetting; 2] = [
    SiteSetting {
        variable: "PG_HA_FAILOVER_SCOPE",
        name: "failover_scope",
        values: ["group", "region"],
    },
    SiteSetting {
        variable: "PG_HA_SYNC_REGION",
        name: "sync_region",
        values: ["any", "other"],
    },
];

impl SiteSetting {
    /// Sets it, but only after a change of its variable, so that a value from `ha.config_set()` stays.
    pub(super) fn apply(
        &self,
        declared: Option<&str>,
        record: &Record,
        primary: impl FnOnce() -> Result<Session>,
    ) -> Result<()> {
        if record.get(self.name).as_deref() == declared {
            return Ok(());
        }
        let (primary, name) = (primary()?.connection, self.name);
        let value = declared.unwrap_or(self.values[0]);
        if !primary.exists(
            "SELECT FROM ha.config WHERE (option, value) = ($1, $2)",
            &[&name, &value],
        )? {
            primary.execute("SELECT ha.config_set($1, $2)", &[&name, &value])?;
            log(&format!("the group's {name} is now {value}"));
        }
        record.set(name, declared)
    }
}

/// The member of another site through which an empty volume joins: the first that answers.
pub(super) fn contact(member: &Member) -> Option<&Address> {
    let answers = |address: &&Address| member.superuser.session(address).is_ok();
    member
        .standby_of
        .iter()
        .find(answers)
        .or(member.standby_of.first())
}

/// The names of the members of other sites. In a group with sites, they are those in whose region no peer is.
pub(super) fn elsewhere(
    connection: &Connection,
    nodes: &[Node],
    peers: &[Address],
) -> Result<BTreeSet<String>> {
    if SiteMode::read(connection)? == SiteMode::None {
        return Ok(BTreeSet::new());
    }
    let members = GroupView::read(connection)?.members;
    let is_peer = |name: &str| {
        let mut addresses = nodes
            .iter()
            .filter(|node| node.name == name)
            .filter_map(|node| Address::of(&node.dsn));
        addresses.any(|address| peers.contains(&address))
    };
    let peers = members.iter().filter(|member| is_peer(&member.name));
    let regions: BTreeSet<&str> = peers.map(|member| member.region.as_str()).collect();
    let others = members
        .iter()
        .filter(|member| !regions.contains(member.region.as_str()));
    Ok(others.map(|member| member.name.clone()).collect())
}
