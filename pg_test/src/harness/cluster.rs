//! A cluster of test nodes, with their databases, extension, node definitions and subscriptions.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result, anyhow, bail};

use crate::faults::Network;
use crate::harness::install::Install;
use crate::harness::node::{Node, NodeSpec};
use crate::harness::sql::{self, literal};
use crate::harness::template;
use crate::harness::wait::{self, Probe, TIMEOUT};

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) network: Option<Network>,
    pub(crate) database: String,
    _directory: PathBuf,
}

/// The specification of a cluster. Nodes are numbered from 1.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) on_disk: bool,
    nodes: Vec<NodeSpec>,
    namespaces: bool,
    private_copies: bool,
    extension_files: Option<Vec<PathBuf>>,
    database: Option<&'static str>,
}

impl Plan {
    pub(crate) fn nodes(count: usize) -> Self {
        let node = NodeSpec {
            address: "127.0.0.1".to_owned(),
            ..NodeSpec::default()
        };
        Self {
            nodes: vec![node; count],
            ..Self::default()
        }
    }

    /// Each node in a network namespace of its own, plugged into one switch.
    pub(crate) fn in_namespaces(mut self) -> Self {
        self.namespaces = true;
        self
    }

    /// Data on a real disk, where others may have theirs in memory.
    pub(crate) fn on_disk(mut self) -> Self {
        self.on_disk = true;
        self
    }

    /// Each node with its own copy of the server's files, and with these files of pg_ha instead of the current ones.
    pub(crate) fn private_copies(mut self, extension_files: Option<Vec<PathBuf>>) -> Self {
        self.private_copies = true;
        self.extension_files = extension_files;
        self
    }

    /// Another name than `demo` for the cluster's database.
    pub(crate) fn database(mut self, name: &'static str) -> Self {
        self.database = Some(name);
        self
    }

    /// Settings for all nodes.
    pub(crate) fn with(mut self, name: &str, value: &str) -> Self {
        for node in &mut self.nodes {
            node.settings.push((name.to_owned(), value.to_owned()));
        }
        self
    }

    /// Changes one node's plan.
    pub(crate) fn node(mut self, number: usize, change: impl FnOnce(&mut NodeSpec)) -> Self {
        if let Some(node) = number.checked_sub(1).and_then(|index| self.nodes.get_mut(index)) {
            change(node);
        }
        self
    }
}

impl Cluster {
    /// Creates the nodes and starts them, all at once.
    pub(crate) fn start(
        install: &Arc<Install>,
        scenario: &str,
        directory: PathBuf,
        plan: Plan,
    ) -> Result<Self> {
        std::fs::create_dir_all(&directory).with_context(|| format!("creating {}", directory.display()))?;
        let network = if plan.namespaces {
            Some(Network::create(plan.nodes.len())?)
        } else {
            None
        };
        let mut nodes = Vec::new();
        let later: Vec<bool> = plan.nodes.iter().map(|spec| spec.later).collect();
        for (number, mut spec) in (1..).zip(plan.nodes) {
            spec.database = plan.database;
            if let Some(network) = &network {
                spec.namespace = Some(network.namespace(number)?.to_owned());
                spec.address = Network::address(number);
                spec.settings
                    .insert(0, ("ha.allow_clear_text".to_owned(), "on".to_owned()));
            }
            let mut install = Arc::clone(install);
            if plan.private_copies {
                install = Arc::new(install.scratch_copy(scenario)?);
            }
            if let Some(files) = &plan.extension_files {
                install.replace_extension(files)?;
            }
            nodes.push(Node::create(
                &install,
                scenario,
                &directory.join(format!("n{number}")),
                number,
                spec,
            )?);
        }
        let cluster = Self {
            nodes,
            network,
            database: plan.database.unwrap_or(crate::harness::node::DATABASE).to_owned(),
            _directory: directory,
        };
        cluster.on_all(|node| {
            if later.get(node.number - 1) == Some(&true) {
                return Ok(());
            }
            node.start()
        })?;
        Ok(cluster)
    }

    pub(crate) fn node(&self, number: usize) -> Result<&Node> {
        let node = number.checked_sub(1).and_then(|index| self.nodes.get(index));
        node.ok_or_else(|| anyhow!("this cluster has no node {number}"))
    }

    pub(crate) fn network(&self) -> Result<&Network> {
        self.network
            .as_ref()
            .ok_or_else(|| anyhow!("this cluster was not planned with namespaces"))
    }

    /// Runs something on all nodes at once; the first error wins.
    pub(crate) fn on_all(&self, work: impl Fn(&Node) -> Result<()> + Sync) -> Result<()> {
        let outcomes: Vec<Result<()>> = thread::scope(|scope| {
            let running: Vec<_> = self.nodes.iter().map(|node| scope.spawn(|| work(node))).collect();
            let ended = running.into_iter().map(|thread| thread.join());
            ended
                .map(|outcome| outcome.unwrap_or_else(|_| Err(anyhow!("a thread of the harness panicked"))))
                .collect()
        });
        outcomes.into_iter().collect()
    }

    /// Runs SQL in the cluster's database on every node.
    pub(crate) fn everywhere(&self, sql: &str) -> Result<()> {
        self.on_all(|node| node.exec(sql))
    }

    /// The query must give these rows on every node.
    pub(crate) fn expect_all(&self, query: &str, wanted: &str) -> Result<()> {
        self.on_all(|node| node.expect(query, wanted))
    }

    pub(crate) fn create_database(&self) -> Result<()> {
        self.on_all(|node| {
            node.on("postgres")
                .exec(&format!("CREATE DATABASE {}", self.database))
        })
    }

    /// Database, extension and node, on every server.
    pub(crate) fn create_nodes(&self) -> Result<()> {
        self.on_all(|node| {
            template::use_ready_database(node, &self.database)?;
            self.create_node(node)
        })
    }

    pub(crate) fn create_node(&self, node: &Node) -> Result<()> {
        let dsn = literal(&node.dsn());
        let id = node.number(&format!("SELECT ha.node_create({}, {dsn})", literal(&node.name)))?;
        if usize::try_from(id) != Ok(node.number) {
            bail!(
                "ha.node_create({}) gave id {id}; the number its name ends in was free",
                node.name
            );
        }
        Ok(())
    }

    /// The name of the subscription by which `to` receives what happens on `from`.
    pub(crate) fn subscription_name(from: &Node, to: &Node) -> String {
        Self::subscription_between(from.number, to.number)
    }

    /// The name of the subscription between the nodes with these numbers.
    pub(crate) fn subscription_between(from: usize, to: usize) -> String {
        format!("sub_n{to}_n{from}")
    }

    pub(crate) fn subscribe(&self, from: usize, to: usize) -> Result<String> {
        let dsn = self.node(from)?.dsn();
        self.subscribe_through(&dsn, from, to)
    }

    /// With a connection string of the scenario's own.
    pub(crate) fn subscribe_through(&self, dsn: &str, from: usize, to: usize) -> Result<String> {
        let (from, to) = (self.node(from)?, self.node(to)?);
        let name = Self::subscription_name(from, to);
        to.rows(&format!(
            "SELECT ha.sub_create({}, {})",
            literal(&name),
            literal(dsn)
        ))?;
        Ok(name)
    }

    /// Every node subscribes to every other.
    pub(crate) fn mesh(&self) -> Result<()> {
        for (from, to) in self.pairs() {
            self.subscribe(from.number, to.number)?;
        }
        self.wait_replicating()
    }

    /// All ordered pairs (provider, subscriber).
    pub(crate) fn pairs(&self) -> Vec<(&Node, &Node)> {
        let all = self
            .nodes
            .iter()
            .flat_map(|from| self.nodes.iter().map(move |to| (from, to)));
        all.filter(|(from, to)| from.number != to.number).collect()
    }

    /// Every subscription that exists, on every node, says that it replicates.
    pub(crate) fn wait_replicating(&self) -> Result<()> {
        self.nodes
            .iter()
            .try_for_each(|node| self.wait_replicating_on(node))
    }

    /// Waits until every subscription of one node says that it replicates.
    pub(crate) fn wait_replicating_on(&self, node: &Node) -> Result<()> {
        let others =
            "SELECT subscription_name, status FROM ha.sub_show_status() WHERE status <> 'replicating'";
        wait::until(
            &format!("all subscriptions of {} replicate", node.name),
            TIMEOUT,
            || {
                let rows = node.rows(others)?;
                Ok(Probe::when(rows.is_empty(), sql::show(&rows)))
            },
        )
    }

    /// Everything that was committed on `from` before this call is applied on `to` after it.
    pub(crate) fn sync(&self, from: usize, to: usize) -> Result<()> {
        let (from, to) = (self.node(from)?, self.node(to)?);
        let lsn = from.text("SELECT ha.sync_event()")?;
        let waiting = format!(
            "SELECT ha.wait_for_sync_event({}, '{lsn}', '{} s')",
            literal(&from.name),
            TIMEOUT.as_secs()
        );
        if to.text(&waiting)? == "t" {
            return Ok(());
        }
        let why = format!(
            "SELECT subscription_name, status, applied_lsn, last_error FROM ha.status_subscriptions WHERE provider_node = {}",
            literal(&from.name)
        );
        bail!(
            "{} had not applied what {} sent before {lsn} within {} s; its subscription: {}",
            to.name,
            from.name,
            TIMEOUT.as_secs(),
            sql::show(&to.rows(&why)?)
        )
    }

    /// `sync` over all pairs.
    pub(crate) fn sync_all(&self) -> Result<()> {
        self.pairs()
            .into_iter()
            .try_for_each(|(from, to)| self.sync(from.number, to.number))
    }

    /// One column of one subscription's row in ha.status_subscriptions.
    pub(crate) fn status_of(&self, node: &Node, subscription: &str, column: &str) -> Result<Option<String>> {
        let sql = format!(
            "SELECT {column} FROM ha.status_subscriptions WHERE subscription_name = {}",
            literal(subscription)
        );
        node.value(&sql)
    }

    /// Waits until the subscription has failed with an error that contains all `words`. Other errors may come first.
    pub(crate) fn wait_failed(&self, node: &Node, subscription: &str, words: &[&str]) -> Result<()> {
        let what = format!(
            "subscription {subscription} on {} fails with {words:?}",
            node.name
        );
        wait::until(&what, TIMEOUT, || {
            let seen = self
                .status_of(node, subscription, "concat(status, ': ', last_error)")?
                .unwrap_or_default();
            let failed = seen.starts_with("failed: ") && words.iter().all(|word| seen.contains(word));
            Ok(Probe::when(failed, seen))
        })
    }

    pub(crate) fn wait_status(&self, node: &Node, subscription: &str, wanted: &str) -> Result<()> {
        let what = format!("subscription {subscription} on {} has status {wanted}", node.name);
        let sql = format!(
            "SELECT status FROM ha.status_subscriptions WHERE subscription_name = {}",
            literal(subscription)
        );
        wait::until(&what, TIMEOUT, || {
            let seen = sql::show(&node.rows(&sql)?);
            Ok(Probe::when(seen == wanted, seen))
        })
    }
}
