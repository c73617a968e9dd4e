//! One group on two sites: regions `east` (e1, e2, ...) and `west` (w1, w2, ...), and perhaps a witness `x1` in region
//! `elsewhere`. Each member has a network namespace, and a delayed link that can be cut joins the sites.

pub(crate) mod relays;
pub(crate) mod switch;
pub(crate) mod takeover;
pub(crate) mod votes;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use testkit::wide_link::WideLink;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::run;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, template};
use crate::runner::scenario::Stage;
use crate::workload::client;

pub(crate) const EAST: &str = "east";
pub(crate) const WEST: &str = "west";

/// What a group consists of. Begin with [`Layout::new`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) east: usize,
    pub(crate) west: usize,
    /// A cut link does not separate the witness from either site.
    pub(crate) witness: bool,
    pub(crate) routers: bool,
    /// WAL segments of 1 MB, of which many can cross the link.
    pub(crate) small_segments: bool,
    /// The round trip between the sites.
    pub(crate) round_trip: Duration,
    /// Group settings. They are set before the members of the west are added.
    pub(crate) settings: &'static [(&'static str, &'static str)],
}

impl Layout {
    /// So many members with data under `failover_scope = region`, 80 ms apart, without routers.
    pub(crate) const fn new(east: usize, west: usize) -> Self {
        Self {
            east,
            west,
            witness: false,
            routers: false,
            small_segments: false,
            round_trip: Duration::from_millis(80),
            settings: &[("failover_scope", "region")],
        }
    }

    fn plan(self) -> Plan {
        let with_data = self.east + self.west;
        let mut plan = group::plan(with_data + usize::from(self.witness)).in_namespaces();
        if self.routers {
            plan = plan.with("ha.router", "transaction");
        }
        for number in 1..=with_data {
            let name = if number <= self.east {
                format!("e{number}")
            } else {
                format!("w{}", number - self.east)
            };
            plan = plan.node(number, |spec| {
                spec.settings.push(("ha.node_name".to_owned(), name.clone()));
                spec.name = Some(name);
                spec.has_own_session = true;
            });
        }
        plan.node(with_data + 1, |spec| {
            spec.name = Some("x1".to_owned());
            spec.later = false;
            spec.settings
                .retain(|(name, _)| name != "ha.node_name" && name != "ha.router");
        })
    }
}

/// The group. The nodes of its cluster are numbered through: east, west, witness.
#[derive(Debug)]
pub(crate) struct Sites {
    link: WideLink,
    pub(crate) cluster: Arc<Cluster>,
    layout: Layout,
}

impl Sites {
    /// Starts the group with e1 as its primary and the table of [`client::Writer`], and waits until it is steady.
    pub(crate) fn start(stage: &Stage, layout: Layout) -> Result<Self> {
        Self::start_with(stage, layout, |plan| plan)
    }

    /// The same with changes to the servers' plan.
    pub(crate) fn start_with(
        stage: &Stage,
        layout: Layout,
        change: impl FnOnce(Plan) -> Plan,
    ) -> Result<Self> {
        let sites = Self::start_east(stage, layout, change)?;
        sites.add_site(WEST)?;
        sites.wait_steady()?;
        Ok(sites)
    }

    /// Starts all but the west, whose servers are neither registered nor running.
    pub(crate) fn start_east(
        stage: &Stage,
        layout: Layout,
        change: impl FnOnce(Plan) -> Plan,
    ) -> Result<Self> {
        let plan = layout.plan().node(1, |spec| spec.later = layout.small_segments);
        let cluster = stage.cluster(change(plan))?;
        let with_data = layout.east + layout.west;
        let far: Vec<usize> = (layout.east + 1..=with_data).collect();
        // 254 is the address of `Network::add_clients`, which is in the east.
        let link = cluster
            .network()?
            .split(&far, &[with_data + 1, 254], layout.round_trip / 2)?;
        let sites = Self {
            link,
            cluster,
            layout,
        };
        let first = sites.node("e1")?;
        if layout.small_segments {
            let mut reset = first.install.command("pg_resetwal", None);
            run(reset
                .arg("--wal-segsize=1")
                .arg(first.install.inside(&first.data())))?;
            first.start()?;
        }
        template::use_ready_database(first, &sites.cluster.database)?;
        let dsn = literal(&first.dsn());
        first.exec(&format!("SELECT ha.node_create('e1', {dsn}, region => 'east')"))?;
        first.exec(client::TABLE)?;
        sites.add_site(EAST)?;
        if layout.witness {
            let witness = sites.node("x1")?.on("postgres");
            witness.exec("CREATE EXTENSION pg_ha")?;
            let dsn = literal(&witness.dsn());
            first.exec(&format!("SELECT ha.witness_create('x1', {dsn}, 'elsewhere')"))?;
        }
        let voters = layout.east + usize::from(layout.witness);
        if voters > 1 {
            first.eventually("SELECT count(*) FROM ha.status WHERE votes", &voters.to_string())?;
        }
        for (name, value) in layout.settings {
            first.exec(&format!("SELECT ha.config_set('{name}', '{value}')"))?;
        }
        Ok(sites)
    }

    /// Registers the standbys of a region on e1, and starts them as base backups of it. These do not cross the link.
    pub(crate) fn add_site(&self, region: &str) -> Result<()> {
        let first = self.node("e1")?;
        let is_new = |node: &Node| node.number != 1 && self.region_of(node) == Some(region);
        for node in self.cluster.nodes.iter().filter(|node| is_new(node)) {
            let (name, dsn) = (&node.name, literal(&node.dsn()));
            first.exec(&format!(
                "SELECT ha.standby_create('{name}', {dsn}, region => '{region}')"
            ))?;
        }
        self.cluster.on_all(|node| {
            if is_new(node) {
                node.copy_from(first).and_then(|()| node.start())
            } else {
                Ok(())
            }
        })
    }

    pub(crate) fn node(&self, name: &str) -> Result<&Node> {
        let found = self.cluster.nodes.iter().find(|node| node.name == name);
        found.with_context(|| format!("this group has no member {name}"))
    }

    /// None for the witness.
    pub(crate) fn region_of(&self, node: &Node) -> Option<&'static str> {
        match node.number {
            number if number <= self.layout.east => Some(EAST),
            number if number <= self.layout.east + self.layout.west => Some(WEST),
            _ => None,
        }
    }

    pub(crate) fn site(&self, region: &str) -> Vec<&Node> {
        let nodes = self.cluster.nodes.iter();
        nodes
            .filter(|node| self.region_of(node) == Some(region))
            .collect()
    }

    /// All members but the witness, as for [`client::Writer::check_on`].
    pub(crate) fn with_data(&self) -> Vec<&Node> {
        [self.site(EAST), self.site(WEST)].concat()
    }

    /// The first member that accepts writes; waits for it.
    pub(crate) fn primary(&self) -> Result<&Node> {
        group::primary(&self.cluster)
    }

    /// The relay of a region, as the primary knows it; waits for it.
    pub(crate) fn relay(&self, region: &str) -> Result<&Node> {
        let query = format!("SELECT relay FROM ha.status_regions WHERE region = '{region}'");
        wait::until(&format!("region {region} has a relay"), TIMEOUT, || {
            Ok(Probe::Ready(self.node(&self.primary()?.text(&query)?)?))
        })
    }

    pub(crate) fn cut(&self) {
        self.link.set_cut(true);
    }

    pub(crate) fn heal(&self) {
        self.link.set_cut(false);
    }

    /// The bytes that have crossed the link so far, in both directions.
    pub(crate) fn crossed(&self) -> u64 {
        self.link.carried()
    }

    /// Kills the running servers of a site. They are frozen first, so that none outlives the others.
    pub(crate) fn kill(&self, region: &str) -> Result<()> {
        let mut running = self.site(region);
        running.retain(|node| node.is_running());
        running.iter().try_for_each(|node| node.freeze())?;
        running.iter().try_for_each(|node| node.kill_server())
    }

    /// Starts the stopped servers of a site, and waits until they accept sessions.
    pub(crate) fn restart(&self, region: &str) -> Result<()> {
        let mut stopped = self.site(region);
        stopped.retain(|node| !node.is_running());
        stopped.iter().try_for_each(|node| node.launch())?;
        stopped.iter().try_for_each(|node| node.wait_accepting())
    }

    /// Waits until all standbys stream, the right members vote, and commits wait for a standby if one votes. Under
    /// `failover_scope = region` the primary's region votes, and otherwise all. Returns the primary.
    pub(crate) fn wait_steady(&self) -> Result<&Node> {
        let query = "WITH scope AS (SELECT EXISTS (SELECT FROM ha.config c \
                                                    WHERE c.option = 'failover_scope' AND c.value = 'region') AS is_region), \
                          members AS (SELECT * FROM ha.status \
                                       WHERE group_name = (SELECT group_name FROM ha.status WHERE is_local)) \
                     SELECT bool_and(state = CASE role WHEN 'standby' THEN 'streaming' ELSE 'running' END \
                                     AND votes = (NOT is_region OR role = 'witness' \
                                                  OR region = (SELECT region FROM members WHERE is_local))) \
                            AND bool_or(sync_state IN ('quorum', 'sync') IS TRUE) = bool_or(role = 'standby' AND votes), \
                            string_agg(concat_ws(' ', node_name, state, sync_state, upstream, votes), ', ') \
                       FROM members, scope";
        wait::until("the group is steady", TIMEOUT, || {
            let primary = self.primary()?;
            let seen = sql::show(&primary.rows(query)?);
            Ok(if seen.starts_with("t | ") {
                Probe::Ready(primary)
            } else {
                Probe::NotYet(seen)
            })
        })
    }
}
