//! The connections of a comparison to the primaries of all groups, and the barrier between two reads.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use pg_ha_model::sql::quote_literal;

use super::progress::{self, Progress};
use crate::node::catalog;
use crate::node::local::{require_local_node, require_origin, require_updated_primary};
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::groups;
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::{FirstValue, InterruptMode, Rows};

/// The number of the local group.
pub(super) const LOCAL: usize = 0;

/// The DETAIL of the error that names an obstacle to replication.
pub(super) const IN_FLIGHT: &str = "The comparison cannot tell differences from changes in flight.";
/// A scan takes as long as it takes; the caller can cancel it.
const QUERY_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// How far replication may lag.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(30);

struct Group {
    /// The id and name of the node that created it.
    id: i32,
    founder: String,
    name: String,
    peer: Peer,
}

/// The groups that must be reachable.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reach<'a> {
    All,
    /// Without the others, no difference can be confirmed.
    Group(&'a str),
    /// This group was parted, and sends no more changes.
    AllExcept(&'a str),
}

/// The groups, by number.
pub(super) struct Cluster {
    groups: Vec<Group>,
    /// Why no barrier is possible. It is kept, so that a retry does not wait again.
    obstacle: Option<String>,
    pub(super) progress: Progress,
}

/// The name of a node's group.
pub(super) fn group_name(node_name: &str) -> SqlResult<String> {
    let node = catalog::by_name(node_name)?.ok_or_else(|| no_such_node(node_name))?;
    Ok(node.group_name)
}

fn no_such_node(name: &str) -> Report {
    report!(ERRCODE_UNDEFINED_OBJECT, "node \"{name}\" does not exist")
        .detail("This node knows no node of that name.")
        .hint("See ha.nodes.")
}

impl Cluster {
    /// Connects to all groups. Only this needs a transaction.
    pub(super) fn connect(reach: Reach<'_>, purpose: progress::Purpose) -> SqlResult<Cluster> {
        require_updated_primary("compare tables")?;
        let (local, founder) = (require_local_node()?, require_origin()?);
        let mut cluster = Cluster {
            groups: vec![Group {
                id: founder.node_id,
                founder: founder.node_name,
                peer: Peer::connect(&local.dsn, Purpose::Sql, InterruptMode::Interruptible)?,
                name: local.group_name,
            }],
            obstacle: None,
            progress: Progress::begin(purpose),
        };
        for node in groups::others()? {
            if matches!(reach, Reach::AllExcept(parted) if parted == node.group_name) {
                continue;
            }
            match (groups::connect(&node), reach) {
                (Ok(groups::OtherGroup { id, name, peer }), _) => cluster.groups.push(Group {
                    id,
                    founder: node.node_name,
                    name,
                    peer,
                }),
                (Err(_), Reach::Group(needed)) if needed != node.group_name => {
                    cluster.obstacle = Some(format!("group \"{}\" is unreachable", node.group_name));
                }
                (Err(report), _) => return Err(report),
            }
        }
        if cluster.groups.len() == 1 {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "there is no other node to compare with"
            )
            .detail("This node knows no other group.")
            .hint("See ha.nodes. The standbys of a group are physical copies, and are not compared."));
        }
        for group in 0..cluster.groups.len() {
            // A scan ends when the caller is canceled, fails rather than skip hidden rows, and starts at the first block.
            cluster.query(
                group,
                "SET statement_timeout = 0; SET client_connection_check_interval = 1000; SET row_security = off; \
                 SET work_mem = '32MB'; SET cursor_tuple_fraction = 1; SET synchronize_seqscans = off",
            )?;
        }
        Ok(cluster)
    }

    /// Runs statements on a group's primary.
    pub(super) fn query(&mut self, group: usize, sql: &str) -> SqlResult<Rows> {
        Ok(self.groups[group].peer.simple_within(sql, QUERY_TIMEOUT)?)
    }

    /// Runs a statement on each of two groups at the same time.
    pub(super) fn query_both(&mut self, groups: [usize; 2], sql: [String; 2]) -> SqlResult<[Rows; 2]> {
        for (group, sql) in groups.into_iter().zip(&sql) {
            self.groups[group].peer.send(sql)?;
        }
        let [one, other] = groups.map(|group| self.groups[group].peer.finish(QUERY_TIMEOUT));
        Ok([one?, other?])
    }

    /// Ends what an unfinished comparison or repair has left open. Fails if a connection is lost.
    pub(super) fn reset(&mut self) -> SqlResult<()> {
        (0..self.groups.len()).try_for_each(|group| self.query(group, "ROLLBACK; CLOSE ALL").map(drop))
    }

    pub(super) fn name(&self, group: usize) -> &str {
        &self.groups[group].name
    }

    /// The origin of a group's own changes.
    pub(super) fn origin(&self, group: usize) -> i32 {
        self.groups[group].id
    }

    pub(super) fn number_of(&self, group_name: &str) -> SqlResult<usize> {
        let found = self.groups.iter().position(|group| group.name == group_name);
        found.ok_or_else(|| no_such_node(group_name))
    }

    /// The group of a node.
    pub(super) fn group_of(&self, node_name: &str) -> SqlResult<usize> {
        self.number_of(&group_name(node_name)?)
    }

    /// Like [`Cluster::group_of`], but not the local group.
    pub(super) fn other_group(&self, node_name: &str) -> SqlResult<usize> {
        match self.group_of(node_name)? {
            LOCAL => Err(report!(
                ERRCODE_INVALID_PARAMETER_VALUE,
                "cannot compare with node \"{node_name}\""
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
                               WHERE m.include_partitions OR c.relkind <> 'p'";
        let mut tables = BTreeSet::new();
        for group in groups {
            tables.extend(self.query(group, TABLES)?.into_iter().flatten().flatten());
        }
        Ok(tables)
    }

    /// The qualified names of the tables whose rows a group sends in these sets.
    pub(super) fn tables_of_sets(&mut self, group: usize, sets: &[String]) -> SqlResult<Vec<String>> {
        let sets: Vec<String> = sets.iter().map(|set| quote_literal(set)).collect();
        let query = format!(
            "SELECT DISTINCT m.relation::text \
               FROM ha.replication_set_tables m JOIN ha.replication_sets s USING (set_id) JOIN pg_class c ON c.oid = m.relation \
              WHERE s.replicate_insert AND s.set_name = ANY (ARRAY[{}]::name[]) \
                AND (m.include_partitions OR c.relkind <> 'p') \
              ORDER BY 1",
            sets.join(", ")
        );
        Ok(self
            .query(group, &query)?
            .into_iter()
            .flatten()
            .flatten()
            .collect())
    }

    /// Waits until these groups have applied everything that any group has committed so far. If that is not possible, the
    /// comparison fails: a result without confirmed differences would read as "equal".
    pub(super) fn barrier(&mut self, receivers: &[usize]) -> SqlResult<()> {
        if self.obstacle.is_none() {
            self.obstacle = self.pass_markers(receivers)?;
        }
        let Some(obstacle) = &self.obstacle else {
            return Ok(());
        };
        Err(
            report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, obstacle.clone())
                .detail(IN_FLIGHT)
                .hint(
                    "See ha.status_subscriptions on each node, and try again when replication has caught up.",
                ),
        )
    }

    /// Returns the obstacle, if there is one.
    fn pass_markers(&mut self, receivers: &[usize]) -> SqlResult<Option<String>> {
        let deadline = Instant::now() + BARRIER_TIMEOUT;
        let mut markers = Vec::new();
        for origin in 0..self.groups.len() {
            markers.push(
                self.query(origin, "SELECT ha.sync_event()")?
                    .value()
                    .unwrap_or_default(),
            );
        }
        for &receiver in receivers {
            for origin in self.all_except(receiver) {
                // It returns at once on a node that does not receive this origin's changes.
                let wait = format!(
                    "SELECT ha.pass_sync_event({}, {}, '1s', '{{}}')",
                    quote_literal(&self.groups[origin].founder),
                    quote_literal(&markers[origin])
                );
                while self.query(receiver, &wait)?.value().is_none() {
                    if Instant::now() > deadline {
                        return Ok(Some(format!(
                            "group \"{}\" has not applied the changes of group \"{}\" within {} s",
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
