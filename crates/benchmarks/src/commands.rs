//! The commands benchmark (`--parts commands`): how long an owner waits for `pg_ha status` and `pg_ha doctor` on two
//! groups with many tables or databases.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use devkit::process;
use testkit::group::literal;
use testkit::instance::{Instance, free_port};

use super::cluster::{join_at, seconds};
use super::figures::{Row, Samples, section};
use super::kind::Kind;
use super::report::{Page, Section};
use super::{DATABASE, LIMIT, Site};

const TABLES: usize = 2000;
const DATABASES: usize = 10;
const FIRST_HTTP_PORT: u16 = 7900;
/// As `pg_ha init` sets them.
const SETTINGS: &str = "max_worker_processes = 64\nmax_wal_senders = 32\nmax_replication_slots = 32\n\
    max_locks_per_transaction = 256\nha.http = on\n";

fn command(server: &Instance, database: &str, words: &[&str]) -> Result<String> {
    let mut command = server.client("pg_ha");
    process::trimmed_output(command.args(words).args(["--dbname", &server.dsn(database)]))
}

fn start(site: &Site<'_>, name: &str) -> Result<Instance> {
    let settings = format!("{SETTINGS}ha.http_port = {}\n", free_port(FIRST_HTTP_PORT)?);
    let server = site.start(Kind::PgHa, name, &settings)?;
    server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
    server.sql(DATABASE, "CREATE EXTENSION pg_ha")?;
    Ok(server)
}

fn two_groups(site: &Site<'_>, tables: usize, databases: usize) -> Result<[Instance; 2]> {
    let first = start(site, &format!("commands_{databases}_1"))?;
    let create = format!(
        "DO $$ BEGIN FOR n IN 1..{tables} LOOP \
           EXECUTE format('CREATE TABLE t%s (id bigserial PRIMARY KEY, note text)', n); \
         END LOOP; END $$"
    );
    first.sql(DATABASE, &create)?;
    let dsn = first.dsn(DATABASE);
    let found = format!("SELECT ha.cluster_create('{}', {})", first.name, literal(&dsn));
    first.sql(DATABASE, &found)?;
    let second = start(site, &format!("commands_{databases}_2"))?;
    join_at(&second, &second.dsn(DATABASE), &dsn)?;
    for number in 2..=databases {
        command(
            &first,
            DATABASE,
            &["database", "add", &format!("further{number}")],
        )?;
    }
    Ok([first, second])
}

/// Waits until the monitor has findings to show. A doctor that is quick needs none.
fn await_monitor(server: &Instance) -> Result<()> {
    let began = Instant::now();
    loop {
        let took = seconds(|| command(server, DATABASE, &["status"]).map(drop))?;
        if took < 0.25 || server.sql(DATABASE, "SELECT ha.recent_findings() IS NOT NULL")? == "t" {
            return Ok(());
        }
        ensure!(began.elapsed() < LIMIT, "the monitor has stored no findings");
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn rows(site: &Site<'_>, input: &str, tables: usize, databases: usize) -> Result<[Row; 2]> {
    let [server, _other] = &two_groups(site, tables, databases)?;
    let repeat = |work: &dyn Fn() -> Result<String>| -> Result<Samples> {
        let times = (0..site.rounds.fewest).map(|_| seconds(|| work().map(drop)));
        Ok(Samples {
            theirs: Vec::new(),
            ours: times.collect::<Result<_>>()?,
        })
    };
    let doctor = repeat(&|| server.sql(DATABASE, "SELECT count(*) FROM ha.doctor()"))?;
    await_monitor(server)?;
    let status = repeat(&|| command(server, DATABASE, &["status"]))?;
    Ok([
        Row::new(format!("`pg_ha status`, {input}"), "s", "", status),
        Row::new(format!("`ha.doctor()`, {input}"), "s", "", doctor),
    ])
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let mut all = Vec::from(rows(site, "2,000 tables", site.size(TABLES), 1)?);
    all.extend(rows(site, "ten databases", 1, site.size(DATABASES))?);
    let method = "two groups of one server, without TLS. The status shows the monitor's findings; the first after a change of \
                  state waits for the doctor.";
    Ok(section(
        Page::Product,
        "commands",
        "Status and doctor",
        method,
        &all,
    ))
}
