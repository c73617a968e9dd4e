//! A mesh: nodes that replicate all their tables. With pg_ha, subscriptions run both ways. Native replication cannot
//! filter by origin before PostgreSQL 16, so its nodes subscribe only to the first.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::instance::Instance;
use testkit::process::signal;

use super::kind::Kind;
use super::session::Session;
use super::{DATABASE, MARKER, Site};

/// Short, so that a broken measurement leaves time for the others.
pub(super) const LIMIT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(5);

const TABLES: &str = "(SELECT array_agg(oid::regclass) FROM pg_class \
                       WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace)";

/// A subscription, by the places of its nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    pub(super) provider: usize,
    pub(super) subscriber: usize,
}

impl Link {
    fn from_first(subscriber: usize) -> Self {
        Self {
            provider: 0,
            subscriber,
        }
    }

    /// The subscription's name, which is also part of its slot's.
    fn name(self) -> String {
        format!("n{}_from_n{}_sub", self.subscriber + 1, self.provider + 1)
    }
}

pub(super) struct Mesh {
    pub(super) kind: Kind,
    pub(super) nodes: Vec<Instance>,
    links: Vec<Link>,
    last_marker: Cell<u32>,
}

impl Mesh {
    /// `schema` runs on each node before the subscriptions exist, so nothing is copied.
    pub(super) fn start(
        site: &Site<'_>,
        kind: Kind,
        purpose: &str,
        nodes: usize,
        settings: &str,
        schema: &str,
    ) -> Result<Self> {
        let mut mesh = Self::unlinked(site, kind, purpose, nodes, settings, schema)?;
        mesh.subscribe(|link| kind == Kind::PgHa || link.provider == 0)?;
        mesh.settle()?;
        Ok(mesh)
    }

    /// Nodes with native replication that all subscribe to each other. It needs PostgreSQL 16.
    pub(super) fn native_both_ways(
        site: &Site<'_>,
        purpose: &str,
        nodes: usize,
        schema: &str,
    ) -> Result<Self> {
        let mut mesh = Self::unlinked(site, Kind::Native, purpose, nodes, "", schema)?;
        mesh.subscribe(|_| true)?;
        for link in &mesh.links {
            let filter = format!("ALTER SUBSCRIPTION {} SET (origin = none)", link.name());
            mesh.nodes[link.subscriber].sql(DATABASE, &filter)?;
        }
        // A worker restarts for the option. Until then it would send changes back.
        for link in &mesh.links {
            for on in [false, true] {
                mesh.enable_link(*link, on)?;
            }
        }
        mesh.settle()?;
        Ok(mesh)
    }

    fn unlinked(
        site: &Site<'_>,
        kind: Kind,
        purpose: &str,
        nodes: usize,
        settings: &str,
        schema: &str,
    ) -> Result<Self> {
        let start = |number: usize| {
            let node = site.start(kind, &format!("{}_{purpose}_{number}", kind.name()), settings)?;
            node.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
            node.sql(
                DATABASE,
                &format!("CREATE TABLE {MARKER} (id integer PRIMARY KEY)"),
            )?;
            node.sql(DATABASE, schema)?;
            kind.join(&node, DATABASE)?;
            kind.publish(&node, DATABASE, "bench", TABLES)?;
            Ok(node)
        };
        Ok(Self {
            kind,
            nodes: (1..=nodes).map(start).collect::<Result<_>>()?,
            links: Vec::new(),
            last_marker: Cell::new(0),
        })
    }

    fn subscribe(&mut self, wanted: impl Fn(Link) -> bool) -> Result<()> {
        for provider in 0..self.nodes.len() {
            for subscriber in (0..self.nodes.len()).filter(|node| *node != provider) {
                let link = Link { provider, subscriber };
                if wanted(link) {
                    let dsn = self.nodes[provider].dsn(DATABASE);
                    self.kind
                        .subscribe(&self.nodes[subscriber], &link.name(), &dsn, "bench")?;
                    self.links.push(link);
                }
            }
        }
        Ok(())
    }

    /// Starts or stops a node's subscription to the first node, and waits until the stream runs or has ended.
    pub(super) fn enable(&self, node: usize, on: bool) -> Result<()> {
        self.enable_link(Link::from_first(node), on)
    }

    fn enable_link(&self, link: Link, on: bool) -> Result<()> {
        self.nodes[link.subscriber].sql(DATABASE, &self.kind.enable(&link.name(), on))?;
        self.wait_for_stream(link, on)
    }

    /// Runs `work` while no walsender runs. Unlike disabled subscriptions, this costs no new connections afterwards.
    pub(super) fn with_senders_stopped(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        // A receiver would take the silence for a fault, and probe its provider with a new connection each second.
        let conditions = [
            "wait_event ~* '^WalSenderWait'",
            "backend_type = 'pg_ha receiver'",
        ];
        let mut stopped = Vec::new();
        for condition in conditions {
            for node in &self.nodes {
                let pids = node.sql(
                    DATABASE,
                    &format!("SELECT pid FROM pg_stat_activity WHERE {condition}"),
                )?;
                stopped.extend(pids.lines().filter_map(|pid| pid.parse::<u32>().ok()));
            }
        }
        stopped.iter().for_each(|pid| signal(*pid, Signal::SIGSTOP));
        let outcome = work();
        stopped.iter().for_each(|pid| signal(*pid, Signal::SIGCONT));
        outcome
    }

    fn stream(link: Link) -> String {
        format!(
            "pg_stat_replication JOIN pg_replication_slots ON active_pid = pid WHERE slot_name LIKE '%{}%'",
            link.name()
        )
    }

    pub(super) fn wait_for_stream(&self, link: Link, flowing: bool) -> Result<()> {
        let query = format!("SELECT EXISTS (SELECT FROM {}) = {flowing}", Self::stream(link));
        Session::open(&self.nodes[link.provider], DATABASE)?.wait_for(&query, POLL, LIMIT)
    }

    /// Seconds since the walsender for a node's subscription to the first node started.
    pub(super) fn stream_age(&self, node: usize) -> Result<f64> {
        let query = format!(
            "SELECT extract(epoch FROM clock_timestamp() - backend_start) FROM {}",
            Self::stream(Link::from_first(node))
        );
        let age = self.nodes[0].sql(DATABASE, &query)?;
        age.parse().context("the stream has ended")
    }

    /// Commits a row that follows all earlier changes of a node, and returns its key.
    pub(super) fn mark(&self, provider: usize) -> Result<u32> {
        let marker = self.last_marker.get() + 1;
        self.last_marker.set(marker);
        self.nodes[provider].sql(DATABASE, &format!("INSERT INTO {MARKER} VALUES ({marker})"))?;
        Ok(marker)
    }

    pub(super) fn wait_for_markers(&self, node: usize, markers: &[u32]) -> Result<()> {
        let mut session = Session::open(&self.nodes[node], DATABASE)?;
        markers.iter().try_for_each(|marker| {
            let query = format!("SELECT EXISTS (SELECT FROM {MARKER} WHERE id = {marker})");
            session.wait_for(&query, POLL, LIMIT).with_context(|| {
                format!(
                    "{} is behind:\n{}",
                    self.nodes[node].name,
                    self.nodes[node].log_tail(10)
                )
            })
        })
    }

    /// Waits until a node has everything that the first node has committed.
    pub(super) fn catch_up(&self, node: usize) -> Result<()> {
        self.wait_for_markers(node, &[self.mark(0)?])
    }

    /// Waits until every subscription has applied everything.
    pub(super) fn settle(&self) -> Result<()> {
        self.links
            .iter()
            .try_for_each(|link| self.wait_for_markers(link.subscriber, &[self.mark(link.provider)?]))
    }

    /// Fails unless a node answers as the first does: fast replication that loses rows is no result.
    pub(super) fn check(&self, node: usize, query: &str) -> Result<()> {
        let (expected, found) = (
            self.nodes[0].sql(DATABASE, query)?,
            self.nodes[node].sql(DATABASE, query)?,
        );
        ensure!(
            expected == found,
            "{} has {found}, but {} has {expected} ({query})",
            self.nodes[node].name,
            self.nodes[0].name
        );
        Ok(())
    }

    pub(super) fn check_all(&self, query: &str) -> Result<()> {
        (1..self.nodes.len()).try_for_each(|node| self.check(node, query))
    }
}
