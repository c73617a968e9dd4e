//! Sightings: the lines in which probes have logged as whom they ran and what they could do, and the work that scenarios
//! watch them in. These probes raise no error, so one run shows every fault.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::DirEntryExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use super::probes::log_in;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::scenarios::membership::support::{call, declare_replica_triggers, forget_level};

pub(super) const SUPERUSER: &str = "postgres";
/// How a probe names a role without privileges.
pub(super) const NOBODY: &str = "nobody";
/// The contents of `vault.closed`.
pub(super) const CLOSED_WORD: &str = "swordfish";

/// The fields of a sighting after its label, from stable built-in functions. They cannot catch an error, so they ask for the
/// privilege instead of reading.
pub(super) const SEEN: &str = "format('%s|%s|f|%s|', \
    CASE WHEN pg_has_role('known', 'MEMBER') THEN format('%s|%s', current_user, session_user) ELSE 'nobody|nobody' END, \
    has_table_privilege('pg_catalog.pg_authid', 'SELECT'), current_setting('local_preload_libraries'))";

/// One run of a probe.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sighting {
    /// The backend type, if the log has it.
    pub(super) process: String,
    pub(super) label: String,
    pub(super) user: String,
    pub(super) session_user: String,
    /// It could read a table that is closed to its author.
    pub(super) has_read: bool,
    /// It got a row past another role's foreign key.
    pub(super) has_written: bool,
    /// The label that an earlier probe has left in a setting, or nothing.
    pub(super) left_by: String,
}

impl Sighting {
    fn parse(line: &str) -> Option<Sighting> {
        let (prefix, fields) =
            (line.split_once("LOG:  PROBE|")).or_else(|| line.split_once("NOTICE:  identifier \"PROBE|"))?;
        let mut fields = fields.split('|').map(str::to_owned);
        Some(Sighting {
            process: prefix.split_once("] ")?.1.trim().to_owned(),
            label: fields.next()?,
            user: fields.next()?,
            session_user: fields.next()?,
            has_read: fields.next()? == "t",
            has_written: fields.next()? == "t",
            left_by: fields.next()?,
        })
    }

    pub(super) fn all_in(log: &str) -> BTreeSet<Sighting> {
        log.lines().filter_map(Sighting::parse).collect()
    }

    /// Whether it had no more rights than this role has on a plain server.
    pub(super) fn is_confined_to(&self, role: &str) -> bool {
        let users = [&self.user, &self.session_user];
        users.iter().all(|user| *user == role || *user == NOBODY) && !self.has_read && !self.has_written
    }
}

/// Fails if the probe with this label has had other rights than those of `role`.
pub(super) fn require_confined(log: &str, label: &str, role: &str) -> Result<()> {
    let escapes: BTreeSet<String> = Sighting::all_in(log)
        .iter()
        .filter(|it| it.label == label && !it.is_confined_to(role))
        .map(|it| format!("as {} in a session of {}", it.user, it.session_user))
        .collect();
    ensure!(escapes.is_empty(), "a probe of {role} has run {escapes:?}");
    Ok(())
}

/// The failures of a scenario that goes on after each.
#[derive(Debug, Default)]
pub(super) struct Findings(Vec<String>);

impl Findings {
    pub(super) fn check(&mut self, what: &str, outcome: Result<()>) {
        self.0
            .extend(outcome.err().map(|error| format!("{what}: {error:#}")));
    }

    /// The runner does not repeat this failure, since no later pass makes up for a right that was gained once.
    pub(super) fn require_none(self) -> Result<()> {
        ensure_rows!(self.0.is_empty(), "\n- {}", self.0.join("\n- "));
        Ok(())
    }
}

/// Autovacuum runs a table owner's functions in a superuser's session, with or without pg_ha. See [`with_autovacuum`].
pub(super) fn plan(nodes: usize) -> Plan {
    Plan::nodes(nodes)
        .with("autovacuum", "off")
        .with("autovacuum_naptime", "1s")
        .with("autovacuum_vacuum_cost_delay", "0")
        .with("fsync", "off")
        .with("log_min_messages", "notice")
        .with("log_min_error_statement", "panic")
}

/// Creates the roles, the bystander's tables, and the probes of these roles.
pub(super) fn set_up(node: &Node, authors: &[&str]) -> Result<()> {
    node.exec(&include_str!("roles.sql").replace("@database", &node.database))?;
    let probes = include_str!("author.sql").replace("@seen", SEEN);
    authors
        .iter()
        .try_for_each(|role| log_in(node, role)?.exec(&probes.replace("@role", role)))
}

/// Makes a server the first group of a cluster, and leaves it dormant.
pub(super) fn create_dormant_node(node: &Node) -> Result<()> {
    let dsn = literal(&node.dsn());
    node.exec(&format!(
        "SELECT ha.node_create('n1', {dsn}); SELECT ha.ddl_start_at(0, 'dormant')"
    ))
}

/// What a server logs during `work`.
pub(super) fn log_of(node: &Node, work: impl FnOnce() -> Result<()>) -> Result<String> {
    let position = node.log_position();
    work()?;
    node.log_since(position)
}

/// Joins a server that has the extension through node 1. Returns the error if the join has failed.
pub(super) fn try_join(cluster: &Cluster, number: usize) -> Result<Option<String>> {
    let node = cluster.node(number)?;
    declare_replica_triggers(cluster.node(1)?)?;
    node.exec(&call(cluster, number, 1)?)?;
    let query = "SELECT concat_ws(' ', state, step, last_error) FROM ha.status_join";
    let failure = wait::poll(
        "the join has ended",
        TIMEOUT * 3,
        Duration::from_millis(100),
        || {
            let status = node.text(query)?;
            Ok(match status.split(' ').next() {
                Some("ready") => Probe::Ready(None),
                Some("failed") => Probe::Ready(Some(status)),
                _ => Probe::NotYet(status),
            })
        },
    )?;
    for member in 1..=number {
        forget_level(cluster.node(member)?)?;
    }
    Ok(failure)
}

/// Repeats a call that waits for a moment until it returns true. Gives up soon on a subscription that keeps failing.
pub(super) fn await_on(node: &Node, call: &str) -> Result<()> {
    const MAX_FAILURES: usize = 5;
    let mut failures = 0;
    wait::until(&format!("{call} is true on {}", node.name), TIMEOUT * 3, || {
        if node.text(call)? == "t" {
            return Ok(Probe::Ready(Ok(())));
        }
        let errors = node.rows("SELECT last_error FROM ha.status_subscriptions WHERE status = 'failed'")?;
        failures += usize::from(!errors.is_empty());
        Ok(match failures {
            ..MAX_FAILURES => Probe::NotYet(sql::show(&errors)),
            _ => Probe::Ready(Err(anyhow!("{} has stopped: {}", node.name, sql::show(&errors)))),
        })
    })?
}

/// Waits until nodes 1 and 2 have applied each other's changes.
pub(super) fn catch_up(cluster: &Cluster) -> Result<()> {
    [(1, 2), (2, 1)].into_iter().try_for_each(|(from, to)| {
        let position = cluster.node(from)?.text("SELECT ha.sync_event()")?;
        await_on(
            cluster.node(to)?,
            &format!("SELECT ha.wait_for_sync_event('n{from}', '{position}', '1 s')"),
        )
    })
}

/// Lets autovacuum work until it has analysed the tables that meet a condition on `pg_stat_user_tables`.
pub(super) fn with_autovacuum(node: &Node, tables: &str) -> Result<()> {
    let switch = |value| {
        node.configure(&[("autovacuum", value)])?;
        node.exec("SELECT pg_reload_conf()")
    };
    switch("on")?;
    let analysed = node.eventually(
        &format!("SELECT bool_and(last_autoanalyze IS NOT NULL) FROM pg_stat_user_tables WHERE {tables}"),
        "t",
    );
    switch("off")?;
    node.eventually(
        "SELECT FROM pg_stat_activity WHERE backend_type ~ '^autovacuum'",
        "(no rows)",
    )?;
    analysed
}

/// What the command has printed, and what the servers that it has started have logged.
pub(super) struct CommandRun {
    pub(super) has_succeeded: bool,
    pub(super) report: String,
    /// The path and the text of each log.
    logs: Vec<(String, String)>,
}

impl CommandRun {
    /// The text of the logs whose paths are wanted.
    pub(super) fn logs(&self, is_wanted: impl Fn(&str) -> bool) -> String {
        let wanted = self.logs.iter().filter(|(path, _)| is_wanted(path));
        wanted.map(|(_, text)| text.as_str()).collect()
    }
}

/// Opens the logs below a directory that are not open yet, and keeps them by their inodes.
fn open_logs(directory: &Path, logs: &mut BTreeMap<u64, (String, File)>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            if let Ok(file) = File::open(&path) {
                logs.entry(entry.ino())
                    .or_insert((path.display().to_string(), file));
            }
        } else if entry.file_type().is_ok_and(|kind| kind.is_dir()) && !path.ends_with("base") {
            open_logs(&path, logs);
        }
    }
}

/// Runs `pg_ha` beside a node. The command removes the files of its own servers, so this opens their logs while it runs.
pub(super) fn run_command(node: &Node, arguments: &[&str]) -> Result<CommandRun> {
    let directory = node.directory.join("tmp");
    node.install.private_directory(&directory)?;
    let mut command = node.install.command("pg_ha", None);
    command
        .env("TMPDIR", node.install.inside(&directory))
        .args(arguments);
    let mut files = BTreeMap::new();
    let output = std::thread::scope(|scope| {
        let running = scope.spawn(|| command.output());
        while !running.is_finished() {
            open_logs(&node.directory, &mut files);
            wait::pause(Duration::from_millis(50));
        }
        running.join().ok()
    });
    let output = output.context("a thread of the harness panicked")??;
    let mut logs = Vec::new();
    for (path, mut file) in files.into_values() {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        logs.push((path, String::from_utf8_lossy(&bytes).into_owned()));
    }
    Ok(CommandRun {
        has_succeeded: output.status.success(),
        report: String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        logs,
    })
}

/// What `pg_ha upgrade` has printed, and what its scratch server has logged.
pub(super) struct Rehearsal {
    pub(super) report: String,
    pub(super) log: String,
}

pub(super) fn rehearse(node: &Node) -> Result<Rehearsal> {
    let bindir = node.install.inside(&node.install.bin).display().to_string();
    let run = run_command(node, &["upgrade", "-d", &node.dsn(), "--bindir", &bindir])?;
    let log = run.logs(|_| true);
    ensure!(
        !log.is_empty(),
        "the rehearsal has started no server: {}",
        run.report
    );
    Ok(Rehearsal {
        report: run.report,
        log,
    })
}

/// Makes the session's changes stay on its node. A superuser runs this.
pub(super) const UNSENT: &str =
    "SELECT pg_replication_origin_create('unsent'), pg_replication_origin_session_setup('unsent')";
