//! The instruction counts (`--parts instructions`): what one transaction costs its backend after a default `pg_ha init`,
//! and on plain servers. callgrind counts them, so they do not depend on the machine's load.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use testkit::command::run as run_command;

use super::report::{Page, Section, strings};
use super::site::Site;
use super::{DATABASE, LIMIT, default_setup};
use crate::apt;
use crate::console::Step;
use crate::instance::Instance;

/// The difference between two sessions of these lengths leaves out what a session costs once.
const TRANSACTIONS: [u64; 2] = [200, 1200];

const TABLES: &str = "CREATE TABLE inserted (id serial PRIMARY KEY, v int); \
    CREATE TABLE deleted (id int PRIMARY KEY, v int); INSERT INTO deleted SELECT n, n FROM generate_series(1, 200000) n; \
    ANALYZE deleted";

/// Each with its pgbench script, unless that is the built-in one. `:base` differs between the two sessions.
const WORKLOADS: [(&str, Option<&str>); 4] = [
    ("TPC-B", None),
    (
        "Insert with a serial",
        Some("INSERT INTO inserted (v) VALUES (1)"),
    ),
    (
        "Delete of one row",
        Some("\\set base :base + 1\nDELETE FROM deleted WHERE id = :base"),
    ),
    (
        "Delete of 100 rows",
        Some(
            "\\set base :base + 1\nDELETE FROM deleted WHERE id BETWEEN 10000 + 100 * :base AND 10099 + 100 * :base",
        ),
    ),
];

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    apt::install(&["valgrind".to_owned()])?;
    let mut counts = Vec::new();
    for wal_level in [Some("replica"), Some("logical"), None] {
        let step = Step::begin(&format!(
            "counting instructions: {}",
            wal_level.unwrap_or("pg_ha")
        ));
        let server = match wal_level {
            Some(wal_level) => default_setup::plain(site, &format!("counted_{wal_level}"), wal_level)?,
            None => default_setup::member(site, "counted1", None)?,
        };
        counts.push(count_all(site, &server)?);
        step.done("");
    }
    let row = |(index, (name, _)): (usize, &(&str, _))| {
        let [replica, logical, ours] = [0, 1, 2].map(|server| counts[server][index]);
        let mut row = vec![(*name).to_owned()];
        row.extend([replica, logical, ours].map(|count| format!("{count:.0}")));
        row.extend([logical, replica].map(|plain| format!("{:.3}", ours / plain)));
        row
    };
    Ok(Section {
        page: Page::Failover,
        name: "instructions".to_owned(),
        title: "Instructions of a transaction".to_owned(),
        preface: "`cargo bench-peers --parts instructions`: callgrind's count for the backend of one pgbench client with \
                  prepared statements, without the kernel's work. The plain servers have `wal_level` `replica` and \
                  `logical`; pg_ha is one server after a default `pg_ha init`."
            .to_owned(),
        header: strings(["", "replica", "logical", "pg_ha", "pg_ha / logical", "pg_ha / replica"]),
        rows: WORKLOADS.iter().enumerate().map(row).collect(),
        names: 1,
    })
}

/// Restarts the server under callgrind, and returns the instructions of one transaction of each workload.
fn count_all(site: &Site<'_>, server: &Instance) -> Result<Vec<f64>> {
    run_command(server.client("pgbench").args(["-iq", DATABASE]))?;
    server.sql(DATABASE, TABLES)?;
    server.configure("log_connections = on\nfsync = off\n")?;
    run_command(
        server
            .client("pg_ctl")
            .args(["stop", "-D"])
            .arg(&server.paths.data),
    )?;
    server.kill_server()?;
    let output = format!("--callgrind-out-file={}/callgrind.%p", site.directory.display());
    server.launch_under(&[
        "valgrind",
        "--quiet",
        "--tool=callgrind",
        "--zero-before=PostgresMain",
        &output,
    ])?;
    ensure!(
        server.wait_for_state(&["ready"], LIMIT)?,
        "{} did not start",
        server.name
    );
    let per_transaction = |(_, script): &(&str, Option<&str>)| {
        let [short, long] = TRANSACTIONS;
        let first = count(site, server, *script, 0, short)?;
        Ok((count(site, server, *script, short, long)? - first) / (long - short) as f64)
    };
    WORKLOADS.iter().map(per_transaction).collect()
}

/// The instructions of one session.
fn count(
    site: &Site<'_>,
    server: &Instance,
    script: Option<&str>,
    base: u64,
    transactions: u64,
) -> Result<f64> {
    let mut pgbench = server.client("pgbench");
    pgbench.args(["-n", "-Mprepared", "--random-seed=1"]);
    pgbench.args([format!("-t{transactions}"), format!("-Dbase={base}")]);
    if let Some(script) = script {
        let file = site.directory.join("counted.sql");
        fs::write(&file, script)?;
        pgbench.arg("-f").arg(file);
    }
    let position = server.log_position();
    run_command(pgbench.arg(DATABASE))?;
    let log = server.log_since(position)?;
    let login = log
        .lines()
        .rfind(|line| line.contains("application_name=pgbench"));
    let process = login.and_then(|line| line.split(['[', ']']).nth(1));
    let file = site.directory.join(format!(
        "callgrind.{}",
        process.context("the log names no session")?
    ));
    let deadline = Instant::now() + LIMIT;
    // The backend writes it as it exits.
    while Instant::now() < deadline {
        let profile = fs::read_to_string(&file).unwrap_or_default();
        let last = profile.strip_suffix('\n').and_then(|text| text.lines().last());
        if let Some(total) = last.and_then(|line| line.strip_prefix("totals: ")) {
            return Ok(total.parse()?);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    bail!("callgrind has not written {}", file.display())
}
