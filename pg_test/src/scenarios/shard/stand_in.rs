//! Sharded clusters without Citus: a library of that name, and plain tables in place of its catalogs. They prove only
//! pg_ha's half, but run everywhere.

use std::ops::RangeInclusive;
use std::sync::Arc;

use anyhow::{Result, ensure};
use testkit::group::{Member, SYNCHRONOUS};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::run;
use crate::harness::library;
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, template};
use crate::runner::scenario::Stage;

/// The numbers of a group's members.
pub(super) type Members = RangeInclusive<usize>;

/// Groups that could be sharded.
pub(super) struct Groups {
    pub(super) cluster: Arc<Cluster>,
}

impl Groups {
    /// Starts the groups, each with the stand-in.
    pub(super) fn start(
        stage: &Stage,
        groups: &[Members],
        change: impl FnOnce(Plan) -> Plan,
    ) -> Result<Self> {
        let plan = group::plan(groups.iter().cloned().flatten().count())
            .node(1, |spec| spec.later = true)
            .with("max_prepared_transactions", "10");
        let plan = library::preload(stage, plan, "citus", include_str!("late_write.c"))?;
        let all = Self {
            cluster: stage.cluster(change(plan))?,
        };
        let cluster = &all.cluster;
        cluster.on_all(|node| {
            let Some(members) = groups.iter().find(|members| *members.start() == node.number) else {
                return Ok(());
            };
            // Small segments are copied and archived sooner.
            let mut reset = node.install.command("pg_resetwal", None);
            run(reset
                .arg("--wal-segsize=1")
                .arg(node.install.inside(&node.data())))?;
            node.start()?;
            template::use_ready_database(node, &cluster.database)?;
            cluster.create_node(node)?;
            node.exec(include_str!("stand_in.sql"))?;
            for standby in all.members(members).skip(1) {
                group::register(node, standby, &cluster.database)?;
                standby.copy_from(node)?;
                standby.start()?;
            }
            all.await_complete(members)
        })?;
        Ok(all)
    }

    /// Makes node 1's group the coordinator, and that of node `shard` its shard group.
    pub(super) fn shard(&self, shard: usize) -> Result<()> {
        let (coordinator, shard) = (self.cluster.node(1)?, self.cluster.node(shard)?);
        coordinator.exec("SELECT ha.shard_cluster_create()")?;
        coordinator.exec(&format!("SELECT ha.shard_group_add({})", literal(&shard.dsn())))?;
        // Citus would send these itself.
        shard.exec(&format!(
            "UPDATE pg_dist_local_group SET groupid = 1; \
             INSERT INTO pg_dist_node VALUES (1, 0, '127.0.0.1', {}), (2, 1, '127.0.0.1', {})",
            coordinator.port, shard.port
        ))?;
        let seen =
            "SELECT count(*) FROM ha.status_shard_groups WHERE state = 'active' AND last_seen IS NOT NULL";
        [coordinator, shard]
            .iter()
            .try_for_each(|node| node.eventually(seen, "2"))
    }

    pub(super) fn members<'a>(&'a self, members: &'a Members) -> impl Iterator<Item = &'a Node> {
        self.cluster
            .nodes
            .iter()
            .filter(|node| members.contains(&node.number))
    }

    /// Waits for a member that runs and accepts writes.
    pub(super) fn primary<'a>(&'a self, members: &'a Members) -> Result<&'a Node> {
        wait::until(
            &format!("one of nodes {members:?} accepts writes"),
            TIMEOUT,
            || {
                let mut running = self
                    .members(members)
                    .filter(|node| node.is_running() && !node.is_frozen());
                let found = running.find(|node| node.accepts_writes(&node.database).unwrap_or(false));
                Ok(found.map_or_else(|| Probe::NotYet("none does".to_owned()), Probe::Ready))
            },
        )
    }

    /// Waits until all standbys stream, and the group would survive the loss of its primary.
    pub(super) fn await_complete(&self, members: &Members) -> Result<()> {
        let uncovered =
            "SELECT count(*) FROM ha.explain_failover() WHERE reason LIKE '%acknowledged commits may be%'";
        wait::until(
            &format!("nodes {members:?} are a complete group"),
            TIMEOUT,
            || {
                for node in self.members(members) {
                    let status = node.status(&node.database, members.clone().count(), SYNCHRONOUS)?;
                    ensure!(status.complete, "{} shows {}", node.name, status.text);
                    node.expect(uncovered, "0")?;
                }
                Ok(Probe::Ready(()))
            },
        )
    }
}
