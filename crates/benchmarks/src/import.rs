//! `pg_ha import` beside `pg_dump` with `pg_restore -j`, and beside pgcopydb: the time of the copy, and the pause.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use devkit::apt;
use testkit::command::run as run_program;
use testkit::instance::Instance;
use testkit::writer::{self, Writer};

use super::figures::figure;
use super::ratio::Ratio;
use super::report::{Page, Section, median, strings};
use super::site::Site;
use super::{DATABASE, cluster, default_setup};

const JOBS: &str = "2";
const INPUTS: [Input; 3] = [Input::Scale(10), Input::Scale(100), Input::SmallTables];
/// From a server's port to its router's.
const ROUTER_OFFSET: u16 = 1000;
const STEP_LIMIT: Duration = Duration::from_secs(180);

/// The last one's order is unrelated to that of the rows.
const INDEXES: &str = "CREATE INDEX ON pgbench_accounts (bid); CREATE INDEX ON pgbench_accounts (abalance); \
                       CREATE INDEX ON pgbench_accounts (bid, abalance); CREATE INDEX ON pgbench_accounts (hashint4(aid))";

#[derive(Clone, Copy)]
enum Input {
    /// pgbench's tables.
    Scale(usize),
    SmallTables,
}

impl Input {
    fn parse(text: &str) -> Result<Input> {
        if text == "tables" {
            return Ok(Input::SmallTables);
        }
        text.parse()
            .map(Input::Scale)
            .context("--only must list scales, or \"tables\"")
    }

    /// Its scale, or its number of tables.
    fn size(self, site: &Site<'_>) -> usize {
        site.size(match self {
            Input::Scale(scale) => scale,
            Input::SmallTables => cluster::TABLES,
        })
    }

    fn name(self, site: &Site<'_>) -> String {
        match self {
            Input::Scale(_) => format!("scale {}", self.size(site)),
            Input::SmallTables => format!("{} tables", self.size(site)),
        }
    }

    /// A query whose result a copy must keep.
    fn contents(self, site: &Site<'_>) -> String {
        let table = match self {
            Input::Scale(_) => "pgbench_accounts".to_owned(),
            Input::SmallTables => format!("t{}", self.size(site)),
        };
        format!("SELECT count(*), (SELECT count(*) FROM pg_indexes WHERE schemaname = 'public') FROM {table}")
    }
}

/// Moves the source's database into an empty group. Returns the seconds of the copy and of the pause.
type Method = fn(&Site<'_>, &Instance, &Instance) -> Result<[f64; 2]>;

/// The first two are the peers.
const METHODS: [(&str, Method); 4] = [
    ("pg_dump, pg_restore", dump_and_restore),
    ("pgcopydb", pgcopydb),
    ("pg_ha import", online),
    ("pg_ha import --offline", offline),
];

/// `only` lists inputs.
pub(super) fn run(site: &Site<'_>, only: Option<&str>) -> Result<Section> {
    apt::install(&["pgcopydb".to_owned()])?;
    let inputs: Vec<Input> = match only {
        Some(list) => list.split(',').map(Input::parse).collect::<Result<_>>()?,
        None => INPUTS.to_vec(),
    };
    let mut rows = Vec::new();
    for input in inputs {
        let samples = measure(site, input)?;
        for ((name, _), own) in METHODS.iter().zip(&samples) {
            let [copy, pause] = [0, 1].map(|place| figure(median(own.iter().map(|sample| sample[place]))));
            let mut row = vec![
                input.name(site),
                (*name).to_owned(),
                own.len().to_string(),
                copy,
                pause,
            ];
            for peer in &samples[..2] {
                let ratio = Ratio::of(&copy_times(own), &copy_times(peer));
                row.push(ratio.context("a copy has taken no time")?.text());
            }
            rows.push(row);
        }
    }
    Ok(Section {
        page: Page::Cluster,
        name: "import".to_owned(),
        title: "Moving a database in".to_owned(),
        preface: format!(
            "`cargo bench-peers --parts import`: pgbench's tables with four more indexes on `pgbench_accounts`, or \
             tables of 100 rows with a sequence and two indexes, from an idle server into a new group of one on the \
             same host. The ratios are those of the copy. `--only 10` or `--only tables` measures one input.\n\n\
             - The peers run {JOBS} jobs, and the dump is not compressed. They follow no changes, so their whole copy is \
             the pause.\n\
             - The copy of `pg_ha import` is the first command, with its rehearsal, indexes and statistics. A client \
             writes 200 rows a second during `--finish`, which compares the contents. The pause lasts from its last \
             commit on the source to its first through the group's router.\n\
             - With `--offline`, the copy and the pause are the whole of `--finish --no-compare`."
        ),
        header: strings([
            "input",
            "method",
            "rounds",
            "copy s",
            "pause s",
            "to dump and restore",
            "to pgcopydb",
        ]),
        rows,
        names: 2,
    })
}

fn copy_times(samples: &[[f64; 2]]) -> Vec<f64> {
    samples.iter().map(|[copy, _]| *copy).collect()
}

/// Each method's results, one for each round.
fn measure(site: &Site<'_>, input: Input) -> Result<[Vec<[f64; 2]>; METHODS.len()]> {
    let source = source(site, input)?;
    let contents = input.contents(site);
    let expected = source.sql(DATABASE, &contents)?;
    let mut samples = METHODS.map(|_| Vec::new());
    for round in 0..site.rounds.fewest {
        for turn in 0..METHODS.len() {
            let number = (round + turn) % METHODS.len();
            let (name, method) = METHODS[number];
            let group = default_setup::member(site, &format!("group{}r{round}m{number}", input.size(site)))?;
            let [copy, pause] = method(site, &source, &group)?;
            say!(
                "{}, {name}: copy {copy:.2} s, pause {pause:.2} s",
                input.name(site)
            );
            samples[number].push([copy, pause]);
            ensure!(
                group.sql(DATABASE, &contents)? == expected,
                "{name} has lost rows or indexes"
            );
            let data = group.paths.data.clone();
            drop(group);
            std::fs::remove_dir_all(data).ok();
            // An import leaves the source closed.
            source.sql(
                "postgres",
                &format!("ALTER DATABASE {DATABASE} ALLOW_CONNECTIONS true"),
            )?;
            source.sql("postgres", &format!("ALTER DATABASE {DATABASE} RESET ALL"))?;
            source.sql(
                "postgres",
                &format!("GRANT CONNECT ON DATABASE {DATABASE} TO PUBLIC"),
            )?;
        }
    }
    Ok(samples)
}

/// A server whose database belongs to an ordinary role, as that of `pg_ha init` does.
fn source(site: &Site<'_>, input: Input) -> Result<Instance> {
    let size = input.size(site);
    let source = default_setup::plain(site, &format!("source{size}"), "logical")?;
    for statement in [
        format!("CREATE ROLE {DATABASE} LOGIN; CREATE ROLE admin LOGIN REPLICATION IN ROLE {DATABASE}"),
        format!("DROP DATABASE {DATABASE}"),
        format!("CREATE DATABASE {DATABASE} OWNER {DATABASE} TEMPLATE template0 ENCODING UTF8 LOCALE 'C'"),
    ] {
        source.sql("postgres", &statement)?;
    }
    match input {
        Input::Scale(_) => {
            let owner = format!("{} user={DATABASE}", source.dsn(DATABASE));
            run_program(
                source
                    .client("pgbench")
                    .args(["-iq", "-s", &size.to_string(), &owner]),
            )?;
            let keys = "ALTER TABLE pgbench_history ADD id bigserial PRIMARY KEY";
            source.sql(DATABASE, &format!("SET ROLE {DATABASE}; {keys}; {INDEXES}"))?;
        }
        Input::SmallTables => cluster::create_small_tables(&source, DATABASE, size)?,
    }
    source.sql(DATABASE, &format!("SET ROLE {DATABASE}; {}", writer::TABLE))?;
    source.sql(DATABASE, "CHECKPOINT")?;
    Ok(source)
}

fn seconds(commands: &mut [&mut Command]) -> Result<f64> {
    let began = Instant::now();
    for command in commands {
        run_program(command)?;
    }
    Ok(began.elapsed().as_secs_f64())
}

/// The superuser's login through a member's Unix socket, which asks for no password.
fn local(site: &Site<'_>, group: &Instance) -> String {
    format!(
        "postgresql://:{}/{DATABASE}?host={}",
        group.port,
        site.directory.display()
    )
}

fn dump_and_restore(site: &Site<'_>, source: &Instance, group: &Instance) -> Result<[f64; 2]> {
    let directory = site.directory.join("import.dump");
    let (mut dump, mut restore) = (source.client("pg_dump"), group.client("pg_restore"));
    dump.args(["-Fd", "-Z0", "-j", JOBS, "-d", &source.dsn(DATABASE), "-f"])
        .arg(&directory);
    restore
        .args(["-j", JOBS, "-d", &local(site, group)])
        .arg(&directory);
    let copy = seconds(&mut [&mut dump, &mut restore])?;
    std::fs::remove_dir_all(directory)?;
    Ok([copy; 2])
}

fn pgcopydb(site: &Site<'_>, source: &Instance, group: &Instance) -> Result<[f64; 2]> {
    let directory = site.directory.join("pgcopydb");
    let from = format!("postgresql://postgres@127.0.0.1:{}/{DATABASE}", source.port);
    let mut clone = site.user.command("pgcopydb");
    clone
        .env("HOME", site.directory)
        .env("PATH", format!("{}:/usr/bin:/bin", site.prefix.bin.display()));
    clone.args([
        "clone",
        "--table-jobs",
        JOBS,
        "--index-jobs",
        JOBS,
        "--source",
        &from,
    ]);
    clone
        .args(["--target", &local(site, group), "--dir"])
        .arg(&directory);
    let copy = seconds(&mut [&mut clone])?;
    std::fs::remove_dir_all(directory)?;
    Ok([copy; 2])
}

fn import(site: &Site<'_>, group: &Instance) -> Command {
    let mut command = site.user.command(site.prefix.bin.join("pg_ha"));
    command
        .env("HOME", site.directory)
        .args(["import", "-d", DATABASE, "-p", &group.port.to_string(), "-h"])
        .arg(site.directory);
    command
}

fn login(port: u16, role: &str) -> String {
    format!("host=127.0.0.1 port={port} dbname={DATABASE} user={role}")
}

/// No client takes part: its attempts to connect would compete with the copy for the processors.
fn offline(site: &Site<'_>, source: &Instance, group: &Instance) -> Result<[f64; 2]> {
    run_program(import(site, group).args(["--offline", "--from", &login(source.port, "admin")]))?;
    Ok([seconds(&mut [import(site, group).args(["--finish", "--no-compare"])])?; 2])
}

fn online(site: &Site<'_>, source: &Instance, group: &Instance) -> Result<[f64; 2]> {
    let psql = || {
        let (user, psql, home) = (
            site.user.clone(),
            site.prefix.bin.join("psql"),
            site.directory.to_owned(),
        );
        move || {
            let mut command = user.command(&psql);
            command.env("HOME", &home);
            command
        }
    };
    source.sql(DATABASE, "TRUNCATE acknowledged")?;
    let copy = seconds(&mut [import(site, group).args(["--from", &login(source.port, "admin")])])?;

    // The application turns to the group's router when the source ends its session.
    let before = Writer::start_patient(psql(), login(source.port, DATABASE));
    wait("the source takes writes", || before.acknowledged() > 0)?;
    let mut finish = import(site, group);
    let finish = std::thread::spawn({
        finish.arg("--finish");
        move || run_program(&mut finish)
    });
    wait("the source is closed", || {
        before.take_errors() > 0 || finish.is_finished()
    })?;
    let after = Writer::start(psql(), login(group.port + ROUTER_OFFSET, DATABASE), 1 << 32);
    let opened = wait("the group takes writes", || after.acknowledged() > 0);
    let pause = before.longest_gap().max(before.silent_for());
    finish.join().ok().context("the cut-over has panicked")??;
    opened?;
    let rows = before.stop();
    ensure!(
        group.sql(DATABASE, &writer::count(&rows))? == rows.len().to_string(),
        "acknowledged rows are missing"
    );
    Ok([copy, pause.as_secs_f64()])
}

fn wait(what: &str, is_done: impl Fn() -> bool) -> Result<()> {
    let began = Instant::now();
    while !is_done() {
        ensure!(began.elapsed() < STEP_LIMIT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}
