//! The connections of a comparison to the primaries of all groups, and the barrier between two reads.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use crate::api::{reject_in_recovery, require_local_node, require_origin};
use crate::node::catalog;
use crate::node::peer::connection::{Peer, Purpose, literal};
use crate::node::peer::groups;
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::{InterruptMode, Rows};

/// The number of the local group.
pub(super) const LOCAL: usize = 0;
/// A scan takes as long as it takes; the caller can cancel it.
const QUERY_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// How far replication may lag.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(30);

struct Group {
    /// The id of the node that created it.
    id: i32,
    name: String,
    peer: Peer,
}

/// The groups, by number.
pub(super) struct Cluster {
    groups: Vec<Group>,
    /// Why no barrier is possible. Then no difference can be confirmed.
    obstacle: Option<String>,
    warned: bool,
}

fn no_such_node(name: &str) -> Report {
    Report::new(
        Code::ERRCODE_UNDEFINED_OBJECT,
        format!("node \"{name}\" does not exist"),
    )
    .detail("This node knows no node of that name.")
    .hint("See ha.nodes.")
}

/// The only value of a result.
pub(super) fn single_value(rows: Rows) -> Option<String> {
    rows.into_iter().flatten().next().flatten()
}

impl Cluster {
    /// Connects to all groups. If `only` names a node, the groups of others may be unreachable.
    pub(super) fn connect(only: Option<&str>) -> SqlResult<Cluster> {
        reject_in_recovery("compare tables")?;
        let local = require_local_node()?;
        let needed = only.map(|name| catalog::by_name(name)?.ok_or_else(|| no_such_node(name)));
        let needed = needed.transpose()?.map(|node| node.group_name);
        let mut cluster = Cluster {
            groups: vec![Group {
                id: require_origin()?.node_id,
                peer: Peer::connect(&local.dsn, Purpose::Sql, InterruptMode::Interruptible)?,
                name: local.group_name,
            }],
            obstacle: None,
            warned: false,
        };
        for node in groups::others()? {
            match groups::connect(&node) {
                Ok(groups::OtherGroup { id, name, peer }) => cluster.groups.push(Group { id, name, peer }),
                Err(report) if needed.as_ref().is_none_or(|name| *name == node.group_name) => {
                    return Err(report);
                }
                Err(_) => cluster.obstacle = Some(format!("Group \"{}\" is unreachable.", node.group_name)),
            }
        }
        if cluster.groups.len() == 1 {
            return Err(Report::new(
                Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "there is no other node to compare with",
            )
            .detail("This node knows no other group.")
            .hint("See ha.nodes. The standbys of a group are physical copies, and are not compared."));
        }
        for group in 0..cluster.groups.len() {
            // A scan ends when the caller is canceled, and fails rather than skip hidden rows.
            cluster.query(
                group,
                "SET statement_timeout = 0; SET client_connection_check_interval = 1000; SET row_security = off; \
                 SET work_mem = '32MB'; SET cursor_tuple_fraction = 1",
            )?;
        }
        Ok(cluster)
    }

    /// Runs statements on a group's primary.
    pub(super) fn query(&mut self, group: usize, sql: &str) -> SqlResult<Rows> {
        Ok(self.groups[group].peer.simple_within(sql, QUERY_TIMEOUT)?)
    }

    pub(super) fn name(&self, group: usize) -> &str {
        &self.groups[group].name
    }

    /// The origin of a group's own changes.
    pub(super) fn origin(&self, group: usize) -> i32 {
        self.groups[group].id
    }

    /// The group of a node.
    pub(super) fn group_of(&self, node_name: &str) -> SqlResult<usize> {
        let node = catalog::by_name(node_name)?;
        node.and_then(|node| self.groups.iter().position(|group| group.name == node.group_name))
            .ok_or_else(|| no_such_node(node_name))
    }

    /// Like [`Cluster::group_of`], but not the local group.
    pub(super) fn other_group(&self, node_name: &str) -> SqlResult<usize> {
        match self.group_of(node_name)? {
            LOCAL => Err(Report::new(
                Code::ERRCODE_INVALID_PARAMETER_VALUE,
                format!("cannot compare with node \"{node_name}\""),
            )
            .detail("It is this node, or a member of its group.")
            .hint("Name a node of another group.")),
            other => Ok(other),
        }
    }

    pub(super) fn all_except(&self, group: usize) -> Vec<usize> {
        (0..self.groups.len()).filter(|other| *other != group).collect()
    }

    /// The qualified names of the tables that are in a replication set of either group.
    pub(super) fn replicated_tables(&mut self, groups: [usize; 2]) -> SqlResult<BTreeSet<String>> {
        const TABLES: &str = "SELECT m.relation::text FROM ha.replication_set_tables m JOIN pg_class c ON c.oid = m.relation \
                               WHERE c.relnamespace <> 'ha'::regnamespace";
        let mut tables = BTreeSet::new();
        for group in groups {
            tables.extend(self.query(group, TABLES)?.into_iter().flatten().flatten());
        }
        Ok(tables)
    }

    /// Waits until these groups have applied everything that any group has committed so far. Returns false, with a
    /// warning the first time, if that is not possible.
    pub(super) fn barrier(&mut self, receivers: &[usize]) -> SqlResult<bool> {
        if self.obstacle.is_none() {
            self.obstacle = self.pass_markers(receivers)?;
        }
        let Some(obstacle) = &self.obstacle else {
            return Ok(true);
        };
        if !std::mem::replace(&mut self.warned, true) {
            Report::new(
                Code::ERRCODE_WARNING,
                "could not tell differences from changes in flight",
            )
            .detail(obstacle.clone())
            .hint("See ha.status_subscriptions on each node, and try again when replication has caught up.")
            .warn();
        }
        Ok(false)
    }

    /// Returns the obstacle, if there is one.
    fn pass_markers(&mut self, receivers: &[usize]) -> SqlResult<Option<String>> {
        let deadline = Instant::now() + BARRIER_TIMEOUT;
        let mut markers = Vec::new();
        for origin in 0..self.groups.len() {
            markers.push(single_value(self.query(origin, "SELECT ha.sync_event()")?).unwrap_or_default());
        }
        for &receiver in receivers {
            for origin in self.all_except(receiver) {
                // It returns at once on a node that does not receive this origin's changes.
                let wait = format!(
                    "SELECT ha.pass_sync_event({}, {}, '1s', '{{}}')",
                    literal(self.name(origin)),
                    literal(&markers[origin])
                );
                while single_value(self.query(receiver, &wait)?).is_none() {
                    if Instant::now() > deadline {
                        return Ok(Some(format!(
                            "\"{}\" has not applied the changes of \"{}\" within {} s.",
                            self.name(receiver),
                            self.name(origin),
                            BARRIER_TIMEOUT.as_secs()
                        )));
                    }
                }
            }
        }
        Ok(None)
    }
}
