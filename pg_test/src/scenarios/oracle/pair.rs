//! The pair: two nodes in schema mode automatic beside a plain server, and the checks that the nodes are in step.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;

use anyhow::{Result, anyhow};

use super::decoding::{self, Decoded};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare::differing_rows;
use crate::harness::contents::{self, Contents, differing};
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::template;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::scenarios::membership::support::join;

/// PostgreSQL's regression suite mentions this name.
pub(super) const DATABASE: &str = "regression";

/// A way in which the cluster is unlike a plain server.
#[derive(Debug, Clone)]
pub(super) struct Finding {
    pub(super) kind: &'static str,
    pub(super) text: String,
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "[{}] {}",
            self.kind,
            self.text.trim_end().replace('\n', "\n    ")
        )
    }
}

/// The tables that a comparison reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tables {
    /// The tables that look changed since the last comparison.
    Changed,
    All,
}

#[derive(Debug)]
pub(super) struct Pair {
    pub(super) cluster: Arc<Cluster>,
    /// One server that has not loaded pg_ha.
    pub(super) plain: Arc<Cluster>,
    findings: Vec<Finding>,
    /// The subjects of all findings so far. A difference that remains is reported once.
    reported: BTreeSet<String>,
    change_marks: [Contents; 2],
}

impl Pair {
    /// Starts the three servers with the same settings.
    pub(super) fn start(stage: &Stage, settings: &[(&str, &str)]) -> Result<Self> {
        Self::start_with(stage, settings, |plan| plan)
    }

    /// `change` edits the plan of the two nodes.
    pub(super) fn start_with(
        stage: &Stage,
        settings: &[(&str, &str)],
        change: impl FnOnce(Plan) -> Plan,
    ) -> Result<Self> {
        let plan = |count| {
            let usual = [("fsync", "off"), ("autovacuum", "off"), ("ha.retry_min", "100ms")];
            let plan = Plan::nodes(count).database(DATABASE);
            let all = usual.iter().chain(settings);
            all.fold(plan, |plan, (name, value)| plan.with(name, value))
        };
        let plain = stage.cluster(plan(1).with("shared_preload_libraries", ""))?;
        plain.create_database()?;
        let cluster = stage.cluster(change(plan(2)))?;
        let first = cluster.node(1)?;
        template::use_ready_database(first, DATABASE)?;
        let dsn = literal(&first.dsn());
        first.exec(&format!("SELECT ha.cluster_create('n1', {dsn})"))?;
        join(&cluster, 2, 1)?;
        plain.on_all(decoding::create_slot)?;
        cluster.on_all(decoding::create_slot)?;
        Ok(Self {
            cluster,
            plain,
            findings: Vec::new(),
            reported: BTreeSet::new(),
            change_marks: Default::default(),
        })
    }

    /// Lets the servers stop.
    pub(super) fn release(&self, stage: &Stage) {
        stage.release(&self.cluster);
        stage.release(&self.plain);
    }

    /// The findings since the last call.
    pub(super) fn take_findings(&mut self) -> Vec<Finding> {
        std::mem::take(&mut self.findings)
    }

    fn report(&mut self, kind: &'static str, subject: &str, text: impl FnOnce() -> String) -> bool {
        let is_new = self.reported.insert(format!("{kind} {subject}"));
        if is_new {
            self.findings.push(Finding { kind, text: text() });
        }
        is_new
    }

    /// Reports a stream to this node that has stopped, and skips the transaction so that the run can go on. Returns
    /// false if that is not possible.
    pub(super) fn unblock(&mut self, number: usize) -> Result<bool> {
        let cluster = Arc::clone(&self.cluster);
        let node = cluster.node(number)?;
        let stopped = "SELECT last_error, substring(last_error FROM 'SELECT ha.sub_skip_lsn[^)]*[)]')
                         FROM ha.status_subscriptions
                        WHERE status = 'failed' OR status = 'down' AND last_error LIKE '%output plugin%'";
        let rows = node.rows(stopped)?;
        let Some([Some(error), skip]) = rows.first().map(Vec::as_slice) else {
            return Ok(true);
        };
        let subject = skip.as_ref().unwrap_or(error);
        self.report("stream stopped", subject, || format!("{}: {error}", node.name));
        match skip {
            Some(skip) => node.exec(skip).map(|()| true),
            None => Ok(false),
        }
    }

    /// Waits until `to` has applied all that `from` has committed.
    pub(super) fn sync(&mut self, from: usize, to: usize) -> Result<()> {
        let cluster = Arc::clone(&self.cluster);
        let (origin, node) = (cluster.node(from)?, cluster.node(to)?);
        let lsn = wait::until(&format!("n{from} answers"), TIMEOUT, || {
            origin.text("SELECT ha.sync_event()").map(Probe::Ready)
        })?;
        let arrived = format!("SELECT ha.wait_for_sync_event('n{from}', '{lsn}', '200 ms')");
        wait::until(&format!("n{to} has caught up with n{from}"), 3 * TIMEOUT, || {
            if node.text(&arrived)? == "t" {
                return Ok(Probe::Ready(Ok(())));
            }
            if !self.unblock(to)? {
                return Ok(Probe::Ready(Err(anyhow!("the stream to n{to} cannot go on"))));
            }
            let status = "SELECT status, current_action, last_error FROM ha.status_subscriptions";
            Ok(Probe::NotYet(sql::show(&node.rows(status)?)))
        })?
    }

    /// Waits for both streams, and reports what is new: crashes, quarantined changes, conflicts and differences.
    pub(super) fn compare(&mut self, tables: Tables) -> Result<()> {
        self.sync(1, 2)?;
        self.sync(2, 1)?;
        let cluster = Arc::clone(&self.cluster);
        for node in &cluster.nodes {
            self.check_records(node)?;
        }
        let definitions = self.on_both(|node| {
            let mut all = contents::definitions(node, DATABASE).unwrap_or_else(|error| {
                Contents::from([("pg_dump".to_owned(), format!("{}: {error:#}", node.name))])
            });
            all.extend(contents::large_objects(node)?);
            Ok(all)
        })?;
        for name in differing(&definitions[0], &definitions[1]) {
            let [one, two] = definitions
                .each_ref()
                .map(|all| all.get(name).map_or("(none)", |text| text.trim()));
            self.report("schemas differ", name, || format!("{name}\nn1: {one}\nn2: {two}"));
        }
        self.compare_rows(tables)
    }

    /// Reports what other readers of slots see differently from the plain server's since the last call. Only `origin` has
    /// written, and the other node has caught up.
    pub(super) fn compare_decoding(&mut self, origin: usize) -> Result<()> {
        let expected = Decoded::take(self.plain.node(1)?)?;
        for (number, found) in (1..).zip(self.on_both(Decoded::take)?) {
            for difference in found.differences(&expected, number != origin) {
                let text = format!("n{number}: {difference}");
                self.report("decoding differs", &text, || text.clone());
            }
        }
        Ok(())
    }

    /// Reports a node's crashes, quarantine and conflicts. The nodes write in turn, so each conflict is a change that has not found its row.
    pub(super) fn check_records(&mut self, node: &Node) -> Result<()> {
        let log = node.log_since(0)?;
        for line in log
            .lines()
            .filter(|line| line.contains("was terminated by signal"))
        {
            self.report("crash", line, || format!("{}: {line}", node.name));
        }
        let quarantined = "SELECT DISTINCT ON (relation, message) relation, operation, message, left(\"row\"::text, 200)
                             FROM ha.exceptions WHERE sqlstate IS NOT NULL ORDER BY relation, message, exception_id";
        let conflicts =
            "SELECT DISTINCT ON (1, 2) relation_name, conflict_type, left(key::text, 200) FROM ha.conflicts
                          WHERE conflict_type NOT LIKE '%origin_differs' OR resolution <> 'apply_remote'
                          ORDER BY 1, 2, conflict_id";
        for (kind, query) in [("quarantined", quarantined), ("conflict", conflicts)] {
            for row in node.rows(query)?.chunks(1) {
                let text = format!("{}: {}", node.name, sql::show(row));
                self.report(kind, &text, || text.clone());
            }
        }
        Ok(())
    }

    fn compare_rows(&mut self, tables: Tables) -> Result<()> {
        let marks = self.on_both(contents::change_marks)?;
        let has_changed = |table: &String| {
            let mut sides = marks.iter().zip(&self.change_marks);
            sides.any(|(now, before)| now.get(table) != before.get(table))
        };
        let chosen: BTreeSet<&String> = marks
            .iter()
            .flat_map(Contents::keys)
            .filter(|table| tables == Tables::All || has_changed(table))
            .collect();
        let [one, two] = self.on_both(|node| contents::checksums(node, chosen.iter().copied()))?;
        let cluster = Arc::clone(&self.cluster);
        let (first, second) = (cluster.node(1)?, cluster.node(2)?);
        for table in differing(&one, &two) {
            self.report("rows differ", table, || {
                let rows = differing_rows(first, second, &contents::own_rows(table));
                format!("{table}\n{}", rows.unwrap_or_else(|error| format!("{error:#}")))
            });
        }
        self.change_marks = marks;
        Ok(())
    }

    fn on_both<T: Send>(&self, work: impl Fn(&Node) -> Result<T> + Sync) -> Result<[T; 2]> {
        let (one, two) = (self.cluster.node(1)?, self.cluster.node(2)?);
        thread::scope(|scope| {
            let other = scope.spawn(|| work(two));
            let first = work(one);
            let second = other
                .join()
                .map_err(|_| anyhow!("a thread of the harness panicked"))?;
            Ok([first?, second?])
        })
    }
}
