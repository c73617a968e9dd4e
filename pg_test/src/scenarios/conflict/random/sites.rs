//! The sites that accept writes: single nodes, of which the first may be a group.

use std::sync::Arc;

use anyhow::{Result, anyhow, ensure};

use super::{Setup, TOLERATE_SKEW, Topology, work};
use crate::faults::Clock;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::region::Region;
use crate::harness::sql::literal;
use crate::harness::template;
use crate::runner::scenario::Stage;

/// Sites are numbered from 1, like their first nodes. Standbys have the following numbers.
pub(super) struct Sites {
    pub(super) cluster: Arc<Cluster>,
    /// The clock of the second site.
    pub(super) clock: Clock,
    regions: Vec<Region>,
    setup: Setup,
}

impl Topology {
    pub(super) fn sites(self) -> usize {
        match self {
            Topology::Mesh(count) => count,
            Topology::Forwarded(_) => 3,
        }
    }

    /// (provider, subscriber)
    pub(super) fn links(self) -> Vec<(usize, usize)> {
        match self {
            Topology::Mesh(count) => (1..=count)
                .flat_map(|from| (1..=count).map(move |to| (from, to)))
                .filter(|(from, to)| from != to)
                .collect(),
            Topology::Forwarded(links) => links.to_vec(),
        }
    }
}

impl Sites {
    pub(super) fn start(stage: &Stage, setup: Setup) -> Result<Sites> {
        let count = setup.topology.sites();
        let standbys = if setup.standbys {
            vec![count + 1, count + 2]
        } else {
            Vec::new()
        };
        let clock = Clock::new(&stage.install)?;
        let cluster = stage.cluster(plan(setup, &standbys, &clock))?;
        let schema = schema(setup);
        cluster.on_all(|node| {
            if node.number > count {
                return Ok(());
            }
            template::use_ready_database(node, &cluster.database)?;
            cluster.create_node(node)?;
            schema.iter().try_for_each(|sql| node.exec(sql))
        })?;
        for standby in &standbys {
            group::join(&cluster, cluster.node(*standby)?)?;
        }
        let members = |site| match site {
            1 => [&[1], standbys.as_slice()].concat(),
            _ => vec![site],
        };
        let sites = Sites {
            regions: (1..=count)
                .map(|site| Region::of(&cluster, members(site)))
                .collect(),
            cluster,
            clock,
            setup,
        };
        sites.region(1)?.wait_complete()?;
        let mut links = setup.topology.links();
        links.retain(|(from, to)| !setup.joins || *from != count && *to != count);
        for (from, to) in links {
            sites.subscribe(from, to, "")?;
        }
        if !setup.joins {
            sites.wait_replicated()?;
        }
        Ok(sites)
    }

    /// `more`: further arguments, each behind a comma.
    fn subscribe(&self, from: usize, to: usize, more: &str) -> Result<()> {
        let name = Cluster::subscription_between(from, to);
        let dsn = literal(&self.primary(from)?.dsn());
        let forwarded = match self.setup.topology {
            Topology::Mesh(_) => "{}",
            Topology::Forwarded(_) => "{all}",
        };
        let mut session = self.primary(to)?.session()?;
        session.exec(TOLERATE_SKEW)?;
        session.exec(&format!(
            "SELECT ha.sub_create('{name}', {dsn}, forward_origins => '{forwarded}'{more})"
        ))?;
        if self.setup.unfinished {
            session.exec(&format!(
                r#"SELECT ha.sub_alter_options('{name}', '{{"two_phase": true}}')"#
            ))?;
        }
        Ok(())
    }

    /// The last site joins as docs/guides/subscriptions.md describes, with a copy from the first. `copy_is_due` is called
    /// before waiting for the copy.
    pub(super) fn join(&self, copy_is_due: impl FnOnce() -> Result<()>) -> Result<()> {
        let new = self.setup.topology.sites();
        (2..new).try_for_each(|from| self.subscribe(from, new, ", enabled => false"))?;
        self.subscribe(1, new, ", synchronize_data => true")?;
        copy_is_due()?;
        let mut session = self.primary(new)?.session()?;
        session.exec(TOLERATE_SKEW)?;
        let copied = format!(
            "SELECT ha.sub_wait_for_sync('{}', '60 s')",
            Cluster::subscription_between(1, new)
        );
        ensure!(
            session.value(&copied)?.as_deref() == Some("t"),
            "the copy does not end"
        );
        session.exec("SELECT ha.sub_enable(subscription_name) FROM ha.subscriptions WHERE NOT enabled")?;
        // It takes writes once it has caught up.
        (1..new).try_for_each(|from| self.region(new)?.sync(self.region(from)?))?;
        (1..new).try_for_each(|to| self.subscribe(new, to, ""))
    }

    pub(super) fn region(&self, site: usize) -> Result<&Region> {
        let region = site.checked_sub(1).and_then(|index| self.regions.get(index));
        region.ok_or_else(|| anyhow!("there is no site {site}"))
    }

    /// Waits for the node that accepts the site's writes, and returns it.
    pub(super) fn primary(&self, site: usize) -> Result<&Node> {
        self.region(site)?.primary()
    }

    pub(super) fn primaries(&self) -> Result<Vec<&Node>> {
        self.regions.iter().map(Region::primary).collect()
    }

    pub(super) fn everywhere(&self, sql: &str) -> Result<()> {
        let primaries = self.primaries()?;
        primaries.iter().try_for_each(|node| node.exec(sql))
    }

    /// Waits until all that was written is everywhere, and any standby could take over.
    pub(super) fn wait_replicated(&self) -> Result<()> {
        for node in self.primaries()? {
            self.cluster.wait_replicating_on(node)?;
        }
        // No path is longer than two hops.
        let passes = if matches!(self.setup.topology, Topology::Mesh(_)) {
            1
        } else {
            2
        };
        for (from, to) in self.setup.topology.links().repeat(passes) {
            self.region(to)?.sync(self.region(from)?)?;
        }
        let first = self.region(1)?;
        if first.nodes()?.len() > 1 {
            first.wait_complete()?;
            first.wait_copied()?;
        }
        Ok(())
    }
}

fn plan(setup: Setup, standbys: &[usize], clock: &Clock) -> Plan {
    let setting = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let mut plan = Plan::nodes(setup.topology.sites() + standbys.len())
        .in_namespaces()
        .with("wal_receiver_timeout", "3s")
        .with("wal_sender_timeout", "3s")
        .with("ha.settle_interval", "200ms")
        .with("max_prepared_transactions", "20")
        // Sessions often deadlock with each other and with appliers.
        .with("deadlock_timeout", "100ms")
        .node(setup.topology.sites(), |spec| {
            spec.settings
                .push(setting("ha.exception_behaviour", "quarantine_row"));
        })
        .node(2, |spec| spec.environment = clock.environment());
    if setup.unfinished {
        plan = plan.with("logical_decoding_work_mem", "64kB");
    }
    if setup.short_retention {
        plan = plan.with("ha.conflict_horizon", "0");
    }
    if setup.standbys {
        plan = plan
            .with("wal_log_hints", "on")
            .with("hot_standby_feedback", "on");
        for &member in [1].iter().chain(standbys) {
            plan = plan.node(member, |spec| {
                spec.settings.push(setting("ha.node_name", &format!("n{member}")));
                spec.later = member != 1;
            });
        }
    }
    plan
}

fn schema(setup: Setup) -> Vec<String> {
    let tables = if setup.partitioned {
        work::PARTITIONED
    } else {
        work::TABLES
    };
    let mut schema = vec![tables.to_owned(), work::PUBLISHED.to_owned()];
    if setup.whole_rows {
        schema.extend(work::KEYED.map(|table| format!("ALTER TABLE {table} REPLICA IDENTITY FULL")));
    }
    if setup.rejections {
        schema.push(work::REFUSING.to_owned());
    }
    if setup.triggers {
        schema.push(work::HISTORY.to_owned());
    }
    schema
}
