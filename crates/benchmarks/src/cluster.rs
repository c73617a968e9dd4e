//! The cluster benchmark (`--parts cluster`): what an unchanged application pays for three writable groups in schema mode
//! `automatic`, each figure beside that of a server without the extension.

use std::process::Stdio;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use devkit::apt;
use devkit::process;
use testkit::application::{self, Application};
use testkit::group::literal;
use testkit::instance::Instance;

use super::figures::{Row, section};
use super::kind::Kind;
use super::report::{Page, Section, median};
use super::session::Session;
use super::site::Rounds;
use super::{DATABASE, LIMIT, Site};

const STATEMENTS: usize = 20;
const DRAWS: usize = 1_000_000;
const NEXTVAL_RUNS: usize = 5;
const SCALE: usize = 20;
pub(super) const TABLES: usize = 2_000;
/// A schema is restored in one transaction.
const MANY_LOCKS: &str = "max_locks_per_transaction = 256\n";
const PLAIN: &str = "plain server";
const DUMP: &str = "pg_dump, pg_restore";

pub(super) fn start(site: &Site<'_>, kind: Kind, name: &str) -> Result<Instance> {
    start_with(site, kind, name, "")
}

fn start_with(site: &Site<'_>, kind: Kind, name: &str, settings: &str) -> Result<Instance> {
    let server = site.start(kind, name, settings)?;
    server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
    if kind == Kind::PgHa {
        server.sql(DATABASE, "CREATE EXTENSION pg_ha")?;
    }
    Ok(server)
}

fn join(new: &Instance, existing: &Instance) -> Result<()> {
    join_at(new, &new.dsn(DATABASE), &existing.dsn(DATABASE))
}

pub(super) fn join_at(new: &Instance, own_dsn: &str, existing_dsn: &str) -> Result<()> {
    let arguments = [existing_dsn, &new.name, own_dsn].map(literal);
    new.sql(
        DATABASE,
        &format!(
            "SELECT ha.node_join({}, consistency => 'eventual')",
            arguments.join(", ")
        ),
    )?;
    let ready = new.sql(
        DATABASE,
        &format!("SELECT ha.wait_for_join('{} s')", LIMIT.as_secs()),
    )?;
    ensure!(ready == "t", "{} has not joined", new.name);
    Ok(())
}

pub(super) fn seconds(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    work()?;
    Ok(started.elapsed().as_secs_f64())
}

/// Median milliseconds from the start of a statement on the first server until all of them show its result.
fn ddl_visible(servers: &[&Instance], statements: usize) -> Result<f64> {
    let mut sessions = servers
        .iter()
        .map(|server| Session::open(server, DATABASE))
        .collect::<Result<Vec<_>>>()?;
    servers[0].sql(DATABASE, "CREATE TABLE altered (id integer PRIMARY KEY)")?;
    let mut times = Vec::new();
    for number in 0..statements {
        let visible = format!(
            "SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('altered') AND attname = 'c{number}')"
        );
        times.push(seconds(|| {
            sessions[0].query(&format!("ALTER TABLE altered ADD c{number} integer; SELECT 1"))?;
            sessions
                .iter_mut()
                .try_for_each(|session| session.wait_for(&visible, Duration::from_millis(1), LIMIT))
        })?);
        // Let the cluster become idle again.
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(median(times.into_iter()) * 1e3)
}

/// Nanoseconds per call in the best of several runs.
fn nextval(server: &Instance, draws: usize) -> Result<f64> {
    server.sql(DATABASE, "CREATE SEQUENCE drawn")?;
    let mut session = Session::open(server, DATABASE)?;
    let draw = format!("SELECT max(nextval('drawn')) FROM (SELECT generate_series(1, {draws})) s");
    let mut best = f64::INFINITY;
    for _ in 0..NEXTVAL_RUNS {
        best = best.min(seconds(|| session.query(&draw).map(drop))? * 1e9 / draws as f64);
    }
    Ok(best)
}

/// The longest commit, in milliseconds, of a writer on each server while `work` runs.
fn longest_write(servers: &[&Instance], work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let stop = AtomicBool::new(false);
    let write = |mut session: Session| -> Result<f64> {
        let mut longest: f64 = 0.0;
        while !stop.load(Relaxed) {
            let insert = "INSERT INTO written DEFAULT VALUES RETURNING id";
            longest = longest.max(seconds(|| session.query(insert).map(drop))?);
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(longest * 1e3)
    };
    let sessions = servers
        .iter()
        .map(|server| Session::open(server, DATABASE))
        .collect::<Result<Vec<_>>>()?;
    std::thread::scope(|scope| {
        let writers: Vec<_> = sessions
            .into_iter()
            .map(|session| scope.spawn(|| write(session)))
            .collect();
        let outcome = work();
        stop.store(true, Relaxed);
        let longest = writers.into_iter().try_fold(0.0, |longest: f64, writer| {
            anyhow::Ok(longest.max(writer.join().map_err(|_| anyhow!("a writer panicked"))??))
        });
        outcome.and(longest)
    })
}

fn dump_and_restore(from: &Instance, to: &Instance) -> Result<()> {
    let mut dump = from
        .client("pg_dump")
        .args(["-Fc", "-Z0", DATABASE])
        .stdout(Stdio::piped())
        .spawn()?;
    let archive = dump.stdout.take().context("pg_dump has no output")?;
    let restored = process::trimmed_output(to.client("pg_restore").args(["-d", DATABASE]).stdin(archive));
    ensure!(dump.wait()?.success(), "pg_dump failed");
    restored.map(drop)
}

/// The seconds that `copy` takes to fill `target`, and the longest commit on `servers` meanwhile.
fn copy_under_writes(
    servers: &[&Instance],
    target: &Instance,
    copy: impl FnOnce() -> Result<()>,
) -> Result<[f64; 2]> {
    for server in servers {
        server.sql(DATABASE, "CHECKPOINT")?;
    }
    let mut time = 0.0;
    let longest = longest_write(servers, || seconds(copy).map(|seconds| time = seconds))?;
    target.sql(DATABASE, "CHECKPOINT")?;
    let accounts = "SELECT count(*) FROM pgbench_accounts";
    ensure!(
        target.sql(DATABASE, accounts)? == servers[0].sql(DATABASE, accounts)?,
        "{} lacks rows",
        target.name
    );
    Ok([time, longest])
}

/// The figures of [`run`], on new servers: a cluster of three, or a plain server and the target of its dump.
fn measure(site: &Site<'_>, wagtail: &Application, kind: Kind, round: usize) -> Result<[f64; 5]> {
    let count = if kind == Kind::PgHa { 3 } else { 2 };
    let node = |number| start(site, kind, &format!("{}_r{round}_{number}", kind.name()));
    let servers: Vec<Instance> = (1..=count).map(node).collect::<Result<_>>()?;
    let first = &servers[0];
    first.sql(DATABASE, "CREATE TABLE written (id bigserial PRIMARY KEY)")?;
    let scale = site.size(SCALE).to_string();
    process::trimmed_output(first.client("pgbench").args(["-i", "-q", "-s", &scale, DATABASE]))?;
    let mut writable = vec![first];
    let [copy, pause] = if let [_, second, third] = &servers[..] {
        let dsn = literal(&first.dsn(DATABASE));
        first.sql(
            DATABASE,
            &format!("SELECT ha.cluster_create('{}', {dsn})", first.name),
        )?;
        join(second, first)?;
        writable.extend([second, third]);
        copy_under_writes(&[first, second], third, || join(third, first))?
    } else {
        copy_under_writes(&[first], &servers[1], || dump_and_restore(first, &servers[1]))?
    };
    // The first run compiles Python's modules.
    testkit::command::run(
        wagtail
            .python(&first.dsn(DATABASE))
            .args(["manage.py", "showmigrations"]),
    )?;
    Ok([
        ddl_visible(&writable, site.size(STATEMENTS))?,
        nextval(first, site.size(DRAWS))?,
        seconds(|| wagtail.migrate(&first.dsn(DATABASE)))?,
        copy,
        pause,
    ])
}

/// Creates tables of 100 rows, each with a serial key and a second index.
pub(super) fn create_small_tables(server: &Instance, owner: &str, count: usize) -> Result<()> {
    let block = format!(
        "DO $$ BEGIN FOR n IN 1..{count} LOOP \
             SET LOCAL ROLE {owner}; SET LOCAL synchronous_commit = off; \
             EXECUTE format('CREATE TABLE t%1$s (id bigserial PRIMARY KEY, k integer NOT NULL, v text); \
                             CREATE INDEX ON t%1$s (k); \
                             INSERT INTO t%1$s (k, v) SELECT g, md5(g::text) FROM generate_series(1, 100) g', n); \
             COMMIT; \
         END LOOP; END $$"
    );
    server.sql(DATABASE, &block).map(drop)
}

/// The seconds in which an empty server gets many small tables: by a join that wakes multi-master, or from a dump.
fn copy_small_tables(site: &Site<'_>, kind: Kind, round: usize) -> Result<[f64; 1]> {
    let node = |number| {
        start_with(
            site,
            kind,
            &format!("{}_tables_r{round}_{number}", kind.name()),
            MANY_LOCKS,
        )
    };
    let (source, target) = (node(1)?, node(2)?);
    let count = site.size(TABLES);
    create_small_tables(&source, "NONE", count)?;
    if kind == Kind::PgHa {
        let dsn = literal(&source.dsn(DATABASE));
        let create = format!(
            "SELECT ha.node_create('{}', {dsn}); SELECT ha.ddl_start_at(0, 'dormant')",
            source.name
        );
        source.sql(DATABASE, &create)?;
    }
    source.sql(DATABASE, "CHECKPOINT")?;
    let time = seconds(|| match kind {
        Kind::PgHa => join(&target, &source),
        _ => dump_and_restore(&source, &target),
    })?;
    let rows = target.sql(DATABASE, &format!("SELECT count(*) FROM t{count}"))?;
    ensure!(rows == "100", "{} lacks rows", target.name);
    Ok([time])
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    if !application::is_available() {
        apt::install(&[application::PACKAGE])?;
    }
    let site = &site.with_rounds(Rounds::up_to(5));
    let wagtail = Application::wagtail(&site.directory.join("site"))?;
    let [ddl, draws, migrations, joins, pauses] = site
        .alternate([Kind::Native, Kind::PgHa], |kind, round| {
            measure(site, &wagtail, kind, round)
        })?;
    let [tables] = site
        .with_rounds(Rounds::exactly(3))
        .alternate([Kind::Native, Kind::PgHa], |kind, round| {
            copy_small_tables(site, kind, round)
        })?;
    let rows = [
        Row::new("`ADD COLUMN` until it is visible everywhere", "ms", PLAIN, ddl),
        Row::new("`nextval`", "ns", PLAIN, draws),
        Row::new("Wagtail's migrations", "s", PLAIN, migrations),
        Row::new("Join of the third group", "s", DUMP, joins),
        Row::new("Longest commit during the join", "ms", DUMP, pauses),
        Row::new("Join of the second group, 2,000 tables", "s", DUMP, tables),
    ];
    let method = "three groups in schema mode `automatic`, beside one server without the extension. In a round, DDL is the median \
                  of 20 statements, and `nextval` the best of 5 runs. The join copies pgbench's tables of scale 20 while the other \
                  two groups each insert up to 100 rows a second; the plain server runs `pg_dump` piped into `pg_restore` instead. \
                  Each of the 2,000 tables has 100 rows, a sequence and two indexes, and that join wakes multi-master.";
    Ok(section(
        Page::Cluster,
        "cluster",
        "An application on three writable groups",
        method,
        &rows,
    ))
}
