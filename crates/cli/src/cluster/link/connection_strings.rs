//! The connection strings by which nodes reach each other: in each group, in each of its replicated databases.

use std::time::Duration;

use pg_ha_model::Conninfo;
use pg_ha_model::conninfo::MASK;

use super::members::Cluster;
use crate::cluster::connection;
use crate::cluster::node::Node;
use crate::cluster::session::Session;
use crate::terminal::error::{Error, Result};
use crate::terminal::poll::Poll;

/// How long a group gets to reconnect after a change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long groups get to tell each other of their members' new strings.
const NEWS_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection string that a node uses, and the node that it leads to.
struct StoredDsn {
    node: String,
    dsn: Conninfo,
    /// A second string that follows the first, and must be up to date too.
    other: Option<Conninfo>,
}

#[derive(Clone, Copy)]
enum Place {
    /// The catalog's rows for the members of this group.
    OwnGroup,
    Subscriptions,
    /// Its rows for other groups' members with data.
    OtherGroups,
}

fn read(primary: &Session, is_first: bool, place: Place) -> Result<Vec<StoredDsn>> {
    let nodes = "SELECT node_name, dsn, NULL AS other FROM ha.node_catalog WHERE kind <> 'former'";
    let sql = match place {
        // A witness has only the first database.
        Place::OwnGroup => format!("{nodes} AND group_name = $1 AND (kind <> 'witness' OR {is_first}) ORDER BY 1"),
        Place::OtherGroups => format!("{nodes} AND group_name <> $1 AND kind <> 'witness' ORDER BY 1"),
        Place::Subscriptions => "SELECT coalesce(present_node, node_name) AS node_name, \
                    coalesce(present_dsn, provider_dsn) AS dsn, provider_dsn AS other \
               FROM ha.subscription_catalog JOIN ha.node_catalog ON node_id = provider_node_id WHERE group_name <> $1"
            .to_owned(),
    };
    let rows = primary.connection.query(&sql, &[&primary.group])?;
    let stored = rows.iter().map(|row| {
        let dsn = connection::parse(row.text("dsn"))?;
        // A subscription's string may lead to any member of its provider's group.
        let address = |dsn: &Conninfo| Conninfo::default().with_address_of(dsn).to_conninfo();
        let at_address = primary
            .nodes
            .iter()
            .find(|node| address(&node.dsn) == address(&dsn));
        let at_address = at_address.filter(|_| matches!(place, Place::Subscriptions));
        Ok(StoredDsn {
            node: at_address
                .map_or(row.text("node_name"), |node| &node.name)
                .to_owned(),
            other: row.get("other").map(connection::parse).transpose()?,
            dsn,
        })
    });
    stored.collect()
}

/// Each session with whether it is in the first database.
fn sessions(cluster: &Cluster) -> impl Iterator<Item = (&Session, bool)> {
    let groups = cluster.primaries.iter();
    groups.flat_map(|sessions| {
        sessions
            .iter()
            .enumerate()
            .map(|(index, session)| (session, index == 0))
    })
}

/// All strings that are in use, as they are stored.
pub(super) fn all(cluster: &Cluster) -> Result<Vec<Conninfo>> {
    let mut all = Vec::new();
    for (primary, is_first) in sessions(cluster) {
        for place in [Place::OwnGroup, Place::Subscriptions, Place::OtherGroups] {
            for stored in read(primary, is_first, place)? {
                all.extend([stored.dsn].into_iter().chain(stored.other));
            }
        }
    }
    Ok(all)
}

/// A masked password passes for any. It changes only together with the role.
fn has_options(dsn: &Conninfo, options: &[(&str, Option<&str>)]) -> bool {
    options
        .iter()
        .all(|(keyword, value)| [*value, Some(MASK)].contains(&dsn.get(keyword)))
}

/// Sets these options in every string, and removes those without a value. The server tests each string first.
pub(super) fn change(cluster: &Cluster, options: &[(&str, Option<&str>)]) -> Result<()> {
    change_where(cluster, options, |_| true)
}

/// The same for the strings that fulfil a condition.
pub(super) fn change_where(
    cluster: &Cluster,
    options: &[(&str, Option<&str>)],
    condition: fn(&Conninfo) -> bool,
) -> Result<()> {
    let is_current = |dsn: &Conninfo| !condition(dsn) || has_options(dsn, options);
    let outdated = |place| -> Result<Vec<(&Session, StoredDsn)>> {
        let mut outdated = Vec::new();
        for (primary, is_first) in sessions(cluster) {
            let mut stored = read(primary, is_first, place)?;
            stored.retain(|stored| {
                !cluster.left_out.contains(&stored.node) || matches!(place, Place::Subscriptions)
            });
            stored.retain(|stored| !is_current(&stored.dsn) || !stored.other.iter().all(is_current));
            outdated.extend(stored.into_iter().map(|stored| (primary, stored)));
        }
        Ok(outdated)
    };
    for place in [Place::OwnGroup, Place::Subscriptions, Place::OtherGroups] {
        // Setting another group's row by hand makes the subscription to that group reconnect once more.
        let timeout = match place {
            Place::OtherGroups => NEWS_TIMEOUT,
            _ => Duration::ZERO,
        };
        for (primary, mut stored) in Poll::within(timeout).until_empty(|| outdated(place))? {
            for (keyword, value) in options {
                stored.dsn.remove(keyword);
                stored.dsn = connection::with(&stored.dsn, value.map(|value| (*keyword, value)).as_slice())?;
            }
            set(primary, &stored).map_err(|error| {
                error.within(&format!(
                    "node \"{}\" on the way to \"{}\"",
                    primary.name, stored.node
                ))
            })?;
        }
        // A group that had lost its quorum for a moment adopts a string only afterwards.
        if let Some((primary, stored)) = Poll::within(SETTLE_TIMEOUT)
            .until_empty(|| outdated(place))?
            .first()
        {
            return Err(Error::new(format!(
                "node \"{}\" has not adopted the new connection string of \"{}\"",
                primary.name, stored.node
            ))
            .hint("See \"pg_ha doctor\", and run this command again."));
        }
    }
    Ok(())
}

/// Waits until every standby has its primary's strings, in each replicated database. Returns those that do not.
pub(super) fn await_standbys(cluster: &Cluster, timeout: Duration) -> Result<Vec<&str>> {
    let sql = "SELECT array_agg(dsn ORDER BY node_name) FROM ha.node_catalog";
    let mut pairs = Vec::new();
    for (primary, _) in sessions(cluster) {
        let is_standby =
            |node: &Node| node.group == primary.group && node.name != primary.name && !node.is_witness;
        for standby in cluster.members.iter().filter(|member| is_standby(&member.node)) {
            let connection = standby.with(|first| first.in_database(&primary.connection.database()))?;
            pairs.push((primary, standby, connection));
        }
    }
    Poll::within(timeout).until_empty(|| {
        let mut behind = Vec::new();
        for (primary, standby, connection) in &pairs {
            if standby.with(|_| connection.value(sql, &[]))? != primary.connection.value(sql, &[])? {
                behind.push(standby.node.name.as_str());
            }
        }
        Ok(behind)
    })
}

/// Stores one string and waits for its member, so that the group keeps its quorum while members reconnect.
fn set(primary: &Session, stored: &StoredDsn) -> Result<()> {
    let sql = "SELECT ha.node_set($1, 'dsn', $2)";
    primary
        .connection
        .execute(sql, &[&stored.node, &stored.dsn.to_conninfo()])?;
    let sql = "SELECT node_name FROM ha.status WHERE node_name = $1 AND group_name = $2 \
                  AND state IN ('unknown', 'unreachable')";
    let silent = Poll::within(SETTLE_TIMEOUT).until_empty(|| {
        Ok(Vec::from_iter(
            primary.connection.value(sql, &[&stored.node, &primary.group])?,
        ))
    })?;
    if silent.is_empty() {
        Ok(())
    } else {
        Err(Error::new("the member does not answer")
            .hint("See \"pg_ha doctor\", and run this command again."))
    }
}
