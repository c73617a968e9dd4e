//! The cluster benchmark (`--parts cluster`): what an unchanged application pays for three writable groups in schema mode
//! `automatic`, each figure beside that of a server without the extension.

use std::process::Stdio;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use devkit::apt;
use devkit::console::Step;
use devkit::process;
use testkit::application::{self, Application};
use testkit::group::literal;
use testkit::instance::Instance;

use super::figures::{HEADER, Row, Samples};
use super::kind::Kind;
use super::report::{self, Page, Section, median};
use super::session::Session;
use super::{DATABASE, LIMIT, Site};

const STATEMENTS: usize = 50;
const DRAWS: usize = 1_000_000;
const NEXTVAL_ROUNDS: usize = 15;
const SCALE: usize = 50;

pub(super) fn start(site: &Site<'_>, kind: Kind, name: &str) -> Result<Instance> {
    let server = site.start(kind, name, "")?;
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
        &format!("SELECT ha.node_join({})", arguments.join(", ")),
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

/// Nanoseconds per call in the best round, on both servers in turn.
fn nextval(servers: [&Instance; 2], draws: usize) -> Result<[f64; 2]> {
    let mut best = [f64::INFINITY; 2];
    let mut sessions = Vec::new();
    for server in servers {
        server.sql(DATABASE, "CREATE SEQUENCE drawn")?;
        sessions.push(Session::open(server, DATABASE)?);
    }
    let draw = format!("SELECT max(nextval('drawn')) FROM (SELECT generate_series(1, {draws})) s");
    for _ in 0..NEXTVAL_ROUNDS {
        for (session, best) in sessions.iter_mut().zip(&mut best) {
            *best = best.min(seconds(|| session.query(&draw).map(drop))? * 1e9 / draws as f64);
        }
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

/// Makes the cluster. Returns the seconds that the copy and the last join took, and the longest commits meanwhile.
fn grow(site: &Site<'_>, plain: &Instance, [first, second, third]: [&Instance; 3]) -> Result<[[f64; 2]; 2]> {
    let copy = start(site, Kind::Native, "copy")?;
    let scale = site.size(SCALE).to_string();
    for server in [plain, first] {
        server.sql(DATABASE, "CREATE TABLE written (id bigserial PRIMARY KEY)")?;
        process::trimmed_output(
            server
                .client("pgbench")
                .args(["-i", "-q", "-s", &scale, DATABASE]),
        )?;
    }
    let dsn = literal(&first.dsn(DATABASE));
    first.sql(
        DATABASE,
        &format!("SELECT ha.cluster_create('{}', {dsn})", first.name),
    )?;
    join(second, first)?;
    for server in [plain, first, second] {
        server.sql(DATABASE, "CHECKPOINT")?;
    }
    let mut times = [0.0; 2];
    let dumping = longest_write(&[plain], || {
        seconds(|| dump_and_restore(plain, &copy)).map(|time| times[0] = time)
    })?;
    copy.sql(DATABASE, "CHECKPOINT")?;
    let joining = longest_write(&[first, second], || {
        seconds(|| join(third, first)).map(|time| times[1] = time)
    })?;
    third.sql(DATABASE, "CHECKPOINT")?;
    let accounts = "SELECT count(*) FROM pgbench_accounts";
    ensure!(
        third.sql(DATABASE, accounts)? == copy.sql(DATABASE, accounts)?,
        "the new node lacks rows"
    );
    Ok([times, [dumping, joining]])
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    if !application::is_available() {
        apt::install(&[application::PACKAGE])?;
    }
    let mut step = Step::begin("a cluster of three groups beside a plain server");
    let wagtail = Application::wagtail(&site.directory.join("site"))?;
    let plain = start(site, Kind::Native, "plain")?;
    // The first run compiles Python's modules.
    testkit::command::run(
        wagtail
            .python(&plain.dsn(DATABASE))
            .args(["manage.py", "showmigrations"]),
    )?;
    let node = |name| start(site, Kind::PgHa, name);
    let groups = [&node("c1")?, &node("c2")?, &node("c3")?];

    step.progress("join");
    let [joins, pauses] = grow(site, &plain, groups)?;
    step.progress("DDL");
    let statements = site.size(STATEMENTS);
    let ddl = [
        ddl_visible(&[&plain], statements)?,
        ddl_visible(&groups, statements)?,
    ];
    step.progress("nextval");
    let draws = nextval([&plain, groups[0]], site.size(DRAWS))?;
    step.progress("Wagtail");
    let migrate = |server: &Instance| seconds(|| wagtail.migrate(&server.dsn(DATABASE)));
    let migrations = [migrate(&plain)?, migrate(groups[0])?];
    step.done("");

    let (server, dump) = ("plain server", "pg_dump, pg_restore");
    #[rustfmt::skip]
    let rows = [
        ("`ADD COLUMN` until it is visible everywhere", "ms", server, ddl),
        ("`nextval`", "ns", server, draws),
        ("Wagtail's migrations", "s", server, migrations),
        ("Join of the third group", "s", dump, joins),
        ("Longest commit during the join", "ms", dump, pauses),
    ];
    let cells =
        rows.map(|(work, unit, peer, figures)| Row::new(work, unit, peer, Samples::once(figures)).cells());
    Ok(Section {
        page: Page::Cluster,
        name: "cluster".to_owned(),
        title: "An application on three writable groups".to_owned(),
        preface: "`cargo bench-peers --parts cluster`: three groups in schema mode `automatic`, beside one server without \
                  the extension. DDL is the median of 50 statements, `nextval` the best of 15 rounds, and the rest one run. \
                  The join copies pgbench's tables of scale 50 while the other two groups each insert up to 100 rows a \
                  second; the plain server runs `pg_dump` piped into `pg_restore` instead."
            .to_owned(),
        header: report::strings(HEADER),
        rows: cells.to_vec(),
        names: 0,
    })
}
