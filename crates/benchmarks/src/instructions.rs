//! The instruction counts (`--parts instructions`): what one transaction costs its backend after a default `pg_ha init`,
//! and on plain servers. callgrind counts them. Use an idle machine: a slow worker's snapshot delays pruning.

use std::fs;

use anyhow::{Context, Result, ensure};
use devkit::apt;
use devkit::console::Step;
use testkit::command::run as run_command;
use testkit::instance::Instance;

use super::report::{Page, Section, strings};
use super::site::Site;
use super::{DATABASE, callgrind, default_setup};

/// The first transactions of a workload fill the backend's caches, and are not counted.
const WARM_UP: usize = 30;
/// A multiple of 33, since a sequence writes WAL once for so many values.
const COUNTED: usize = 330;

const TABLES: &str = "CREATE TABLE inserted (id serial PRIMARY KEY, v int); \
    CREATE TABLE deleted (id int PRIMARY KEY, v int); INSERT INTO deleted SELECT n, n FROM generate_series(1, 200000) n; \
    ANALYZE deleted";

/// Each with its statement, unless it is pgbench's built-in script. `:n` is the transaction's number.
const WORKLOADS: [(&str, Option<&str>); 4] = [
    ("TPC-B", None),
    (
        "Insert with a serial",
        Some("INSERT INTO inserted (v) VALUES (1);"),
    ),
    ("Delete of one row", Some("DELETE FROM deleted WHERE id = :n;")),
    (
        "Delete of 100 rows",
        Some("DELETE FROM deleted WHERE id BETWEEN 100 * :n AND 100 * :n + 99;"),
    ),
];

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    apt::install(&["valgrind".to_owned()])?;
    let mut counts = Vec::new();
    for wal_level in [None, Some("logical"), Some("replica")] {
        let step = Step::begin(&format!(
            "counting instructions: {}",
            wal_level.unwrap_or("pg_ha")
        ));
        let server = match wal_level {
            Some(wal_level) => default_setup::plain(site, &format!("counted_{wal_level}"), wal_level)?,
            None => default_setup::member(site, "counted1")?,
        };
        counts.push(count_all(site, &server)?);
        step.done("");
    }
    let row = |(index, (name, _)): (usize, &(&str, _))| {
        let [ours, logical, replica] = [0, 1, 2].map(|server| counts[server][index]);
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
                  `logical`; pg_ha is one server after a default `pg_ha init`. All have data checksums."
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
    let prefix = format!("callgrind.{}.", server.name);
    let output = format!("--callgrind-out-file={}/{prefix}%p", site.directory.display());
    let postmaster = callgrind::restart(site, server, &["--dump-before=pg_sleep".to_owned(), output])?;
    let file = site.directory.join("counted.sql");
    fs::write(&file, script(server)?)?;
    let length = format!("-t{}", WORKLOADS.len() * (WARM_UP + COUNTED));
    let options = ["-n", "-Mprepared", "--random-seed=1", "-Dn=0", &length, "-f"];
    run_command(server.client("pgbench").args(options).arg(file).arg(DATABASE))?;
    drop(postmaster);
    (1..=WORKLOADS.len())
        .map(|number| Ok(dumped(site, &prefix, 2 * number)? / COUNTED as f64))
        .collect()
}

/// A pgbench script that runs the workloads one after the other, since callgrind takes seconds to start a session.
/// `pg_sleep()` makes it dump its count after each warm-up and each workload.
fn script(server: &Instance) -> Result<String> {
    let shown = server.client("pgbench").arg("--show-script=tpcb-like").output()?;
    ensure!(shown.status.success(), "pgbench does not show its script");
    let built_in = String::from_utf8(shown.stderr)?;
    let length = WARM_UP + COUNTED;
    let mut script = String::new();
    for (index, (_, statement)) in WORKLOADS.iter().enumerate() {
        let body = statement.unwrap_or(&built_in);
        script.push_str(&format!("\\if :n / {length} = {index}\n{body}\n\\endif\n"));
    }
    Ok(format!(
        "{script}\\set n :n + 1\n\\if :n % {length} = {WARM_UP} or :n % {length} = 0\nSELECT pg_sleep(0);\n\\endif\n"
    ))
}

/// The instructions between a dump and the one before it.
fn dumped(site: &Site<'_>, prefix: &str, number: usize) -> Result<f64> {
    let is_wanted = |file: &fs::DirEntry| {
        let name = file.file_name();
        let rest = name.to_str().and_then(|name| name.strip_prefix(prefix));
        rest.is_some_and(|rest| rest.ends_with(&format!(".{number}")))
    };
    let file = fs::read_dir(site.directory)?.flatten().find(is_wanted);
    let profile = fs::read_to_string(file.context("callgrind has written no dump")?.path())?;
    let total = profile.lines().find_map(|line| line.strip_prefix("totals: "));
    Ok(total.context("the dump has no total")?.parse()?)
}
