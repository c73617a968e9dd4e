//! The cluster benchmark (`--parts cluster`): what an unchanged application pays for three writable groups in schema mode
//! `automatic`, each figure beside that of a server without the extension.

use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use testkit::application::{self, Application};
use testkit::group::literal;

use super::report::{Section, median};
use super::session::Session;
use super::{DATABASE, LIMIT};
use crate::console::{self, Step};
use crate::instance::Instance;
use crate::prerequisites;
use crate::process::{self, ServerUser};
use crate::server::Prefix;

const PORT: u16 = 7700;
const SETTINGS: &str = "autovacuum = off\nmax_wal_size = 16GB\ncheckpoint_timeout = 1h\n";
const STATEMENTS: usize = 50;
const DRAWS: u32 = 2_000_000;
const NEXTVAL_ROUNDS: usize = 15;
const SCALE: &str = "50";

struct Servers<'a> {
    prefix: &'a Prefix,
    user: &'a ServerUser,
    directory: &'a Path,
}

impl Servers<'_> {
    fn plain(&self, name: &str) -> Result<Instance> {
        self.start(name, "")
    }

    fn start(&self, name: &str, settings: &str) -> Result<Instance> {
        let mut server = Instance::create(
            self.prefix,
            self.user,
            self.directory,
            name,
            &format!("{SETTINGS}{settings}"),
        )?;
        server.start(PORT)?;
        server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
        Ok(server)
    }

    fn with_extension(&self, name: &str) -> Result<Instance> {
        let server = self.start(name, "shared_preload_libraries = 'pg_ha'\n")?;
        server.sql(DATABASE, "CREATE EXTENSION pg_ha")?;
        Ok(server)
    }

    fn founder(&self, name: &str) -> Result<Instance> {
        let server = self.with_extension(name)?;
        server.sql(
            DATABASE,
            &format!(
                "SELECT ha.cluster_create('{name}', {})",
                literal(&server.dsn(DATABASE))
            ),
        )?;
        Ok(server)
    }
}

fn join(new: &Instance, existing: &Instance) -> Result<()> {
    let arguments = [&existing.dsn(DATABASE), &new.name, &new.dsn(DATABASE)].map(|text| literal(text));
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

fn seconds(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    work()?;
    Ok(started.elapsed().as_secs_f64())
}

/// Median milliseconds from the start of a statement on the first server until all of them show its result.
fn ddl_visible(servers: &[&Instance]) -> Result<f64> {
    let mut sessions = servers
        .iter()
        .map(|server| Session::open(server, DATABASE))
        .collect::<Result<Vec<_>>>()?;
    servers[0].sql(DATABASE, "CREATE TABLE altered (id integer PRIMARY KEY)")?;
    let mut times = Vec::new();
    for number in 0..STATEMENTS {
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
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(median(times.into_iter()) * 1e3)
}

/// Nanoseconds per call in the best round, on both servers in turn.
fn nextval(servers: [&Instance; 2]) -> Result<[f64; 2]> {
    let mut best = [f64::INFINITY; 2];
    let mut sessions = Vec::new();
    for server in servers {
        server.sql(DATABASE, "CREATE SEQUENCE drawn")?;
        sessions.push(Session::open(server, DATABASE)?);
    }
    let draw = format!("SELECT max(nextval('drawn')) FROM (SELECT generate_series(1, {DRAWS})) s");
    for _ in 0..NEXTVAL_ROUNDS {
        for (session, best) in sessions.iter_mut().zip(&mut best) {
            *best = best.min(seconds(|| session.query(&draw).map(drop))? * 1e9 / f64::from(DRAWS));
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
            longest = longest.max(seconds(|| {
                let failed = session.query("INSERT INTO written DEFAULT VALUES; SELECT :ERROR")?;
                ensure!(failed == "f", "an insert failed");
                Ok(())
            })?);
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

pub(super) fn run(prefix: &Prefix, user: &ServerUser, directory: &Path) -> Result<Section> {
    if !application::is_available() {
        prerequisites::install(&[application::PACKAGE])?;
    }
    let mut step = Step::begin("a cluster of three groups beside a plain server");
    let site = Application::wagtail(&directory.join("site"))?;
    let servers = Servers {
        prefix,
        user,
        directory,
    };
    let (plain, first) = (servers.plain("plain")?, servers.founder("c1")?);
    let (second, third) = (servers.with_extension("c2")?, servers.with_extension("c3")?);
    join(&second, &first)?;
    join(&third, &first)?;
    let groups = [&first, &second, &third];
    for server in [&plain, &first] {
        server.sql(DATABASE, "CREATE TABLE written (id bigserial PRIMARY KEY)")?;
    }

    step.progress("DDL");
    let ddl = [ddl_visible(&[&plain])?, ddl_visible(&groups)?];
    step.progress("nextval");
    let draws = nextval([&plain, &first])?;
    step.progress("Wagtail");
    // The first run compiles Python's modules.
    plain.sql(DATABASE, "CREATE DATABASE warm")?;
    site.migrate(&plain.dsn("warm"))?;
    let migrate = |server: &Instance| seconds(|| site.migrate(&server.dsn(DATABASE)));
    let migrations = [migrate(&plain)?, migrate(&first)?];

    step.progress("pgbench's tables");
    for server in [&plain, &first] {
        process::trimmed_output(server.client("pgbench").args(["-i", "-q", "-s", SCALE, DATABASE]))?;
    }
    let marker = first.sql(DATABASE, "SELECT ha.sync_event()")?;
    for server in [&second, &third] {
        let wait = format!(
            "SELECT ha.wait_for_sync_event('c1', '{marker}', '{} s')",
            LIMIT.as_secs()
        );
        ensure!(
            server.sql(DATABASE, &wait)? == "t",
            "{} lacks pgbench's tables",
            server.name
        );
    }
    let (copy, fourth) = (servers.plain("copy")?, servers.with_extension("c4")?);
    for server in [&plain, &first, &second, &third] {
        server.sql(DATABASE, "VACUUM")?;
        server.sql(DATABASE, "CHECKPOINT")?;
    }
    step.progress("join");
    let mut joins = [0.0; 2];
    let pauses = [
        longest_write(&[&plain], || {
            seconds(|| dump_and_restore(&plain, &copy)).map(|time| joins[0] = time)
        })?,
        longest_write(&groups, || {
            seconds(|| join(&fourth, &first)).map(|time| joins[1] = time)
        })?,
    ];
    let accounts = "SELECT count(*) FROM pgbench_accounts";
    ensure!(
        fourth.sql(DATABASE, accounts)? == copy.sql(DATABASE, accounts)?,
        "the new node lacks rows"
    );
    step.done("");

    let figures = [
        ("ADD COLUMN until it is visible everywhere, ms", ddl),
        ("nextval, ns", draws),
        ("Wagtail's migrations, s", migrations),
        ("join of a fourth group, s", joins),
        ("longest commit during the join, ms", pauses),
    ];
    let rows = figures.map(|(name, [plain, ours])| {
        vec![
            name.to_owned(),
            format!("{plain:.1}"),
            format!("{ours:.1}"),
            format!("{:.2}", ours / plain),
        ]
    });
    let header = ["", "plain server", "three groups", "ratio"];
    for line in console::table(&header, &rows, &[1, 2, 3]) {
        say!("{line}");
    }
    Ok(Section {
        name: "cluster",
        title: "An application on three writable groups",
        preface: "`cargo bench-peers --parts cluster`: three groups in schema mode `automatic`, beside one server without \
                  the extension. DDL is the median of 50 statements, `nextval` the best of 15 rounds, and the rest one run. \
                  The join copies pgbench's tables of scale 50 and Wagtail's while each group inserts up to 100 rows a \
                  second; the plain server runs `pg_dump` piped into `pg_restore` instead.",
        header: header.map(str::to_owned).to_vec(),
        rows: rows.to_vec(),
        names: 1,
    })
}
