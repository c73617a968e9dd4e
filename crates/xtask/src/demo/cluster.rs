//! The demo's three-node cluster: creation, joins, load and comparison.

use std::path::{Path, PathBuf};
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use devkit::console::Step;
use devkit::process::{self, ServerUser};
use devkit::server::Prefix;
use testkit::cleanup::{self, Guard, Resource};
use testkit::instance::Instance;

use super::operator::Operator;

pub(super) const DATABASE: &str = "demo";
const NODES: usize = 3;
const SCALE: usize = 10;
const FIRST_PORT: u16 = 5501;
/// Transactions per second and node: enough to see, and bearable where all three share two cores.
const RATE: usize = 250;

/// TPC-B, on all branches from every node: the same rows at once. The history's filler is the node's number.
const SCRIPT: &str = "\
\\set bid random(1, :branches)
\\set tid (:bid - 1) * 10 + random(1, 10)
\\set aid (:bid - 1) * 100000 + random(1, 100000)
\\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime, filler) VALUES (:tid, :bid, :aid, :delta, CURRENT_TIMESTAMP, :node);
END;
";

const TABLES: [&str; 4] = [
    "pgbench_accounts",
    "pgbench_branches",
    "pgbench_history",
    "pgbench_tellers",
];

const BALANCES: [(&str, &str); 3] = [
    ("pgbench_accounts", "abalance"),
    ("pgbench_branches", "bbalance"),
    ("pgbench_tellers", "tbalance"),
];

pub(super) struct Cluster {
    nodes: Vec<Instance>,
    directory: PathBuf,
    operator: Operator,
}

impl Cluster {
    /// Starts the first node.
    pub(super) fn start(prefix: &Prefix, user: &ServerUser, directory: &Path) -> Result<Self> {
        let mut operator = Operator::new(prefix, user, directory, FIRST_PORT);
        Ok(Self {
            nodes: vec![operator.init("n1")?],
            directory: directory.to_owned(),
            operator,
        })
    }

    pub(super) fn nodes(&self) -> &[Instance] {
        &self.nodes
    }

    fn first(&self) -> Result<&Instance> {
        self.nodes.first().context("there is at least one node")
    }

    /// The first server gets the data before the others join.
    pub(super) fn load(&self) -> Result<()> {
        let step = Step::begin("loading a million accounts on n1");
        let mut command = self.first()?.client("pgbench");
        process::trimmed_output(command.args(["-i", "-q", "-s", &SCALE.to_string(), DATABASE]))?;
        step.done(&format!("pgbench -i -s {SCALE}"));
        Ok(())
    }

    /// Balances are counters: what nodes add at the same time is added up.
    pub(super) fn merge_balances(&self) -> Result<()> {
        let step = Step::begin("making the balances counters");
        for (table, column) in BALANCES {
            let call = format!("SELECT ha.column_set_merge('{table}', '{column}', 'delta')");
            self.first()?.sql(DATABASE, &call)?;
        }
        step.done("SELECT ha.column_set_merge('pgbench_accounts', 'abalance', 'delta')");
        Ok(())
    }

    pub(super) fn join_others(&mut self) -> Result<()> {
        for number in 2..=NODES {
            let first = self.nodes.first().context("there is at least one node")?;
            // The first join chooses the level, and later ones inherit it.
            let level: &[&str] = if number == 2 {
                &["--consistency", "eventual"]
            } else {
                &[]
            };
            let node = self.operator.add("join", &format!("n{number}"), first, level)?;
            self.nodes.push(node);
        }
        Ok(())
    }

    pub(super) fn show_status(&self) -> Result<()> {
        self.operator.show_status(self.first()?)
    }

    /// Creates a table on the last node, and inserts into it on all.
    pub(super) fn create_table(&self) -> Result<()> {
        const CREATE: &str = "CREATE TABLE notes (id serial PRIMARY KEY, written_on text)";
        const TIMEOUT: Duration = Duration::from_secs(60);
        let last = self.nodes.last().context("there is at least one node")?;
        let step = Step::begin(&format!("creating a table on {} alone", last.name));
        last.sql(DATABASE, CREATE)?;
        for node in &self.nodes {
            node.wait_for(
                DATABASE,
                "the table",
                "SELECT to_regclass('notes') IS NOT NULL",
                TIMEOUT,
            )?;
        }
        step.done(CREATE);

        let step = Step::begin("inserting into it on every node");
        for node in &self.nodes {
            node.sql(
                DATABASE,
                &format!("INSERT INTO notes (written_on) VALUES ('{}')", node.name),
            )?;
        }
        for node in &self.nodes {
            node.wait_for(
                DATABASE,
                "all rows",
                &format!("SELECT count(*) = {NODES} FROM notes"),
                TIMEOUT,
            )?;
        }
        let rows = "SELECT string_agg(format('id %s from %s', id, written_on), ', ' ORDER BY id) FROM notes";
        step.done(&format!("each has {}", last.sql(DATABASE, rows)?));
        Ok(())
    }

    /// Registers one name on two nodes at once. The table is strict, so one of them refuses it.
    pub(super) fn register_twice(&self) -> Result<()> {
        const CREATE: &str = "CREATE TABLE users (id serial PRIMARY KEY, name text UNIQUE); \
                              SELECT ha.table_set_consistency('users', 'strict')";
        const INSERT: &str = "INSERT INTO users (name) VALUES ('admin')";
        let [first, second, ..] = &self.nodes[..] else {
            bail!("there are fewer than two nodes");
        };
        let step = Step::begin("registering one name on two nodes at once, in a strict table");
        first.sql(DATABASE, CREATE)?;
        let exists = "SELECT to_regclass('users') IS NOT NULL";
        second.wait_for(DATABASE, "the table", exists, Duration::from_secs(60))?;
        let (here, there) = std::thread::scope(|scope| {
            let there = scope.spawn(|| second.sql(DATABASE, INSERT));
            (first.sql(DATABASE, INSERT), there.join())
        });
        let (accepted, refused, error) = match (here, there) {
            (Ok(_), Ok(Err(error))) => (first, second, error),
            (Err(error), Ok(Ok(_))) => (second, first, error),
            outcomes => bail!("not exactly one node has accepted the name: {outcomes:?}"),
        };
        if !format!("{error:#}").contains("users_name_key") {
            return Err(error);
        }
        step.done(&format!(
            "{} accepted it, and {} refused it as a duplicate",
            accepted.name, refused.name
        ));
        Ok(())
    }

    /// Sees that on every node all balances are the sum of what all histories say.
    pub(super) fn balance(&self) -> Result<String> {
        let step = Step::begin("adding up balances and histories");
        let mut sums: Vec<String> = BALANCES
            .iter()
            .map(|(table, column)| format!("(SELECT sum({column}) FROM {table})"))
            .collect();
        sums.push("(SELECT sum(delta) FROM pgbench_history)".to_owned());
        let question = format!("SELECT {}", sums.join(", "));
        let mut summaries = Vec::new();
        for node in &self.nodes {
            summaries.push(node.sql(DATABASE, &question)?);
        }
        let first = summaries.first().context("there is at least one node")?.clone();
        let sum = first.split('|').next().unwrap_or_default().to_owned();
        let agree =
            first.split('|').all(|other| other == sum) && summaries.iter().all(|other| *other == first);
        if !agree {
            bail!(
                "sums of accounts, branches, tellers and histories do not agree (n1 | n2 | n3):\n  {}",
                summaries.join("\n  ")
            );
        }
        step.done("agreed");
        Ok(format!(
            "accounts, branches, tellers and histories add up to {sum}, on each"
        ))
    }

    /// Every (subscriber, provider).
    fn pairs(&self) -> impl Iterator<Item = (&Instance, &Instance)> {
        self.nodes.iter().flat_map(|subscriber| {
            self.nodes
                .iter()
                .filter(move |provider| provider.name != subscriber.name)
                .map(move |provider| (subscriber, provider))
        })
    }

    pub(super) fn start_writers(&self, length: Duration) -> Result<Vec<Writer>> {
        let script = self.directory.join("writer.sql");
        std::fs::write(&script, SCRIPT)?;
        self.nodes
            .iter()
            .enumerate()
            .map(|(index, node)| {
                let log = self.directory.join(format!("writer-{}.log", node.name));
                let output = std::fs::File::create(&log)?;
                let mut command = node.client("pgbench");
                command
                    .args([
                        "-n",
                        "-c",
                        "2",
                        "-M",
                        "prepared",
                        "--random-seed",
                        &(index + 1).to_string(),
                    ])
                    .args(["-T", &length.as_secs().to_string(), "-R", &RATE.to_string()])
                    .args([
                        "-D",
                        &format!("branches={SCALE}"),
                        "-D",
                        &format!("node={}", index + 1),
                    ])
                    .arg("-f")
                    .arg(&script)
                    .arg(DATABASE)
                    .stdout(output.try_clone()?)
                    .stderr(output);
                std::os::unix::process::CommandExt::process_group(&mut command, 0);
                let child = command.spawn().context("cannot run pgbench")?;
                let guard = cleanup::guard(Resource::ProcessGroup(child.id()));
                Ok(Writer {
                    node: node.name.clone(),
                    child,
                    log,
                    guard: Some(guard),
                })
            })
            .collect()
    }

    /// A marker from every node, awaited on every other.
    pub(super) fn wait_until_applied(&self) -> Result<()> {
        let mut step = Step::begin("waiting until everything has arrived everywhere");
        let markers: Vec<String> = self
            .nodes
            .iter()
            .map(|node| node.sql(DATABASE, "SELECT ha.sync_event()"))
            .collect::<Result<_>>()?;
        for (subscriber, provider) in self.pairs() {
            step.progress(&format!("{} from {}", subscriber.name, provider.name));
            let position = self
                .nodes
                .iter()
                .zip(&markers)
                .find(|(node, _)| node.name == provider.name);
            let (_, marker) = position.context("every provider has a marker")?;
            let applied = subscriber.sql(
                DATABASE,
                &format!(
                    "SELECT ha.wait_for_sync_event('{}', '{marker}', '300 s')",
                    provider.name
                ),
            )?;
            if applied != "t" {
                bail!(
                    "{} had not applied all of {} after 300 s",
                    subscriber.name,
                    provider.name
                );
            }
        }
        step.done("SELECT ha.sync_event(); SELECT ha.wait_for_sync_event('n2', lsn)");
        Ok(())
    }

    /// Compares the tables' contents, whatever the order of their rows.
    pub(super) fn compare(&self) -> Result<Vec<String>> {
        let mut step = Step::begin("comparing the four tables");
        let mut lines = Vec::new();
        let mut differing = Vec::new();
        for table in TABLES {
            step.progress(table);
            let question = format!(
                "SELECT count(*) || ' ' || coalesce(sum(hashtextextended(t::text, 0)::numeric), 0) FROM {table} t"
            );
            let askers: Vec<_> = self
                .nodes
                .iter()
                .map(|node| {
                    let mut command = node.client("psql");
                    command.args(["-X", "-q", "-A", "-t", "-d", DATABASE, "-c", &question]);
                    thread::spawn(move || process::trimmed_output(&mut command))
                })
                .collect();
            let mut answers = Vec::new();
            for asker in askers {
                answers.push(
                    asker
                        .join()
                        .map_err(|_| anyhow::anyhow!("a comparing thread panicked"))??,
                );
            }
            let same = answers.windows(2).all(|pair| pair.first() == pair.last());
            let first = answers.first().context("there is at least one node")?;
            let (rows, sum) = first.split_once(' ').unwrap_or((first, ""));
            if same {
                lines.push(format!("{table:17} {rows:>9} rows on each, checksum {sum}"));
            } else {
                differing.push(format!("{table}: {}", answers.join(" | ")));
            }
        }
        if !differing.is_empty() {
            bail!(
                "the nodes differ (rows and checksum of n1 | n2 | n3):\n  {}",
                differing.join("\n  ")
            );
        }
        step.done("identical");
        Ok(lines)
    }

    pub(super) fn keep(self) {
        self.operator.keep();
    }
}

pub(super) struct Writer {
    node: String,
    child: Child,
    log: PathBuf,
    guard: Option<Guard>,
}

impl Writer {
    /// True once it has ended; an error if it did not end well.
    pub(super) fn ended(&mut self, deadline: Instant) -> Result<bool> {
        match self.child.try_wait()? {
            Some(status) => {
                if let Some(guard) = self.guard.take() {
                    guard.disarm();
                }
                if !status.success() {
                    bail!(
                        "the writer on {} failed:\n{}",
                        self.node,
                        process::tail(&self.log, 10)
                    );
                }
                Ok(true)
            }
            None if Instant::now() > deadline => {
                bail!(
                    "the writer on {} does not end:\n{}",
                    self.node,
                    process::tail(&self.log, 10)
                )
            }
            None => Ok(false),
        }
    }
}
