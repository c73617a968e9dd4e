//! Guards against faults that need several features at once: ordinary roles run seeded random migrations on the two
//! nodes of a pair in turn, and on a plain server.
//!
//! In two variants the other node is held back during a session, and its jobs during the next one too.
//!
//! `PG_HA_MIGRATION_SEEDS="7 8"` runs the migrations with these seeds.

mod failures;
pub(crate) mod generator;
mod twin;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use self::generator::Generator;
use self::twin::{Outcome, Twin};
use super::pair::{DATABASE, Pair, Tables};
use crate::harness::contents::{self, differing};
use crate::harness::injection::{Armed, Points};
use crate::harness::sql::SessionCacheGuard;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::all_types;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "migrations_fixed",
        "a migration of an ordinary role stops a stream, or ends otherwise than on a plain server",
        |stage| run(stage, vec![1], Pace::InStep),
    ),
    Scenario::new("migrations_random", "the same with more seeds", |stage| {
        let new = (0..stage.repetitions(0, 200)).map(|_| stage.random(1..1_000_000_000));
        run(
            stage,
            (2..=16).chain(ONCE_FAILED).chain(new).collect(),
            Pace::InStep,
        )
    })
    .full_only(),
    Scenario::new(
        "migrations_behind",
        "the same while a node is several statements behind",
        |stage| run(stage, with_new_seeds(stage, 21..=22), Pace::Behind),
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "migrations_parallel",
        "the same, and parallel writers apply the backlog",
        |stage| run(stage, with_new_seeds(stage, 31..=32), Pace::BehindWithWriters),
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "migrations_failed_indexes",
        "what follows a concurrent index statement that has failed stops a stream, or leaves the nodes different",
        |stage| failures::run(stage, &chosen_or(with_new_seeds(stage, 1..=60))?),
    )
    .full_only(),
    Scenario::new(
        "migrations_every_type",
        "a value of a built-in type changes, or stops a stream, where DDL sends it as text",
        every_type,
    )
    .full_only(),
];

/// Seeds that have found a fault.
const ONCE_FAILED: [u64; 2] = [187_689_681, 733_286_876];

/// The sessions of a migration, one after the other.
const SESSIONS: usize = 24;
/// pg_dump takes longer than a session.
const SESSIONS_PER_DUMP: usize = 8;
const MAX_FAILURES: usize = 10;

/// The scripts of failed migrations, below the working directory.
const LOGS: &str = "target/logs/migrations";

const SET_UP: &[&str] = &[
    "CREATE ROLE app LOGIN; CREATE ROLE owner LOGIN IN ROLE app; CREATE ROLE deployer LOGIN IN ROLE owner",
    "ALTER DATABASE regression OWNER TO owner",
    "CREATE SCHEMA admin; CREATE SCHEMA other AUTHORIZATION owner; GRANT ALL ON SCHEMA public, other TO app",
    "CREATE TABLE journal (k int, what text); GRANT ALL ON journal TO PUBLIC",
];

const CLEAN_UP: &[&str] = &[
    "SET client_min_messages = error; DROP SCHEMA admin CASCADE",
    "ALTER DATABASE regression OWNER TO postgres; ALTER DATABASE regression RESET ALL",
    "DROP OWNED BY app CASCADE; DROP OWNED BY deployer CASCADE; DROP OWNED BY owner CASCADE",
    "DROP TABLE journal",
    "DROP ROLE app, owner, deployer",
];

/// How the node that does not run a session follows it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    InStep,
    Behind,
    BehindWithWriters,
}

fn with_new_seeds(stage: &Stage, fixed: impl Iterator<Item = u64>) -> Vec<u64> {
    let new = (0..stage.repetitions(0, 30)).map(|_| stage.random(1..1_000_000_000));
    fixed.chain(new).collect()
}

/// `points`: those of the two nodes, or none.
fn start(stage: &Stage, pace: Pace, points: &[Points]) -> Result<Pair> {
    let settings: &[(&str, &str)] = match pace {
        Pace::BehindWithWriters => &[("ha.apply_workers", "4"), ("ha.debug_parallel_apply", "on")],
        _ => &[],
    };
    let pair = Pair::start_with(stage, settings, |plan| {
        (1..)
            .zip(points)
            .fold(plan, |plan, (number, points)| points.attach(plan, number))
    })?;
    if pace != Pace::InStep {
        pair.cluster
            .node(1)?
            .exec("GRANT SET ON PARAMETER ha.ddl_lock_timeout TO PUBLIC")?;
    }
    Ok(pair)
}

fn chosen_or(seeds: Vec<u64>) -> Result<Vec<u64>> {
    match std::env::var("PG_HA_MIGRATION_SEEDS") {
        Ok(chosen) => Ok(chosen
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()?),
        Err(_) => Ok(seeds),
    }
}

fn no_findings(pair: &mut Pair) -> Result<()> {
    let findings = Vec::from_iter(pair.take_findings().iter().map(ToString::to_string));
    ensure!(findings.is_empty(), "{}", findings.join("\n"));
    Ok(())
}

fn run(stage: &Stage, seeds: Vec<u64>, pace: Pace) -> Result<()> {
    let seeds = chosen_or(seeds)?;
    let _sessions = SessionCacheGuard::new();
    let (mut failures, mut outcomes) = (Vec::new(), BTreeMap::new());
    let points = match pace {
        Pace::InStep => Vec::new(),
        _ => vec![Points::new(stage, "n1")?, Points::new(stage, "n2")?],
    };
    let (mut pair, mut covered) = (start(stage, pace, &points)?, Covered::default());
    for (index, seed) in seeds.iter().enumerate() {
        let mut migration = Migration {
            pair: &mut pair,
            generator: Generator::new(*seed)?,
            script: format!(
                "-- Seed {seed}: psql -v n1=DSN -v n2=DSN -f FILE, as postgres in database {DATABASE}\n"
            ),
            session_start: 0,
            outcomes: &mut outcomes,
            paused_jobs: None,
        };
        let Err(error) = migration.run(&points, &mut covered) else {
            continue;
        };
        migration.paused_jobs = None;
        fs::create_dir_all(LOGS)?;
        let path = std::path::absolute(format!("{LOGS}/{seed}.sql"))?;
        fs::write(&path, &migration.script)?;
        let last = &migration.script[migration.session_start..];
        failures.push(format!(
            "PG_HA_MIGRATION_SEEDS={seed}: {error:#}\nThe script is {}. Its last session:\n{last}",
            path.display()
        ));
        if failures.len() == MAX_FAILURES || index + 1 == seeds.len() {
            break;
        }
        pair.release(stage);
        pair = start(stage, pace, &points)?;
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    let count = |outcome| outcomes.get(&outcome).copied().unwrap_or(0);
    ensure!(
        count(Outcome::Done) > count(Outcome::Failed),
        "most statements failed: {outcomes:?}"
    );
    ensure!(
        pace == Pace::InStep || covered.pending_jobs > 0,
        "no job was held back"
    );
    ensure!(
        pace != Pace::BehindWithWriters || covered.parallel_backlogs > 0,
        "no writer was used"
    );
    stage.measured(format!(
        "{} migrations, generated statements: {outcomes:?}, {covered:?}",
        seeds.len()
    ));
    Ok(())
}

/// Runs each entry of the section `types` with each value of each built-in type.
fn every_type(stage: &Stage) -> Result<()> {
    const SETTINGS: &str =
        "SET DateStyle = 'SQL, DMY'; SET IntervalStyle = sql_standard; SET TimeZone = 'Asia/Kolkata';
                            SET extra_float_digits = -3; SET bytea_output = escape";
    let _sessions = SessionCacheGuard::new();
    let (mut pair, mut outcomes) = (Pair::start(stage, &[])?, BTreeMap::new());
    let types = all_types::built_in();
    let names = Vec::from_iter(types.iter().map(|(name, _)| *name)).join(";");
    let without_values = format!(
        "SELECT typname FROM pg_type
          WHERE oid < 10000 AND typtype IN ('b', 'r', 'm') AND typname !~ '^_' AND typcategory <> 'Z' AND typname <> 'gtsvector'
            AND oid <> ALL (string_to_array('{names}', ';')::regtype[])"
    );
    pair.plain.node(1)?.expect(&without_values, "(no rows)")?;
    let mut migration = Migration {
        pair: &mut pair,
        generator: Generator::new(1)?,
        script: String::new(),
        session_start: 0,
        outcomes: &mut outcomes,
        paused_jobs: None,
    };
    migration.administer(&[SET_UP, &["GRANT CREATE ON DATABASE regression TO app"]].concat())?;
    for (index, (name, values)) in types.iter().enumerate() {
        let outcome = migration.session(1 + index % 2, "app", |this, twin| {
            this.send(
                twin,
                &format!("DROP SCHEMA IF EXISTS app CASCADE; CREATE SCHEMA app; {SETTINGS}"),
            )?;
            for value in values {
                for statement in this.generator.each_with_value(name, value) {
                    let outcome = this.send(twin, &statement)?;
                    *this.outcomes.entry(outcome).or_default() += 1;
                }
            }
            Ok(())
        });
        outcome.with_context(|| migration.script[migration.session_start..].to_owned())?;
    }
    let count = |outcome| outcomes.get(&outcome).copied().unwrap_or(0);
    ensure!(
        count(Outcome::Done) > 4 * count(Outcome::Failed) && count(Outcome::Refused) == 0,
        "too many statements failed: {outcomes:?}"
    );
    stage.measured(format!("{} types, statements: {outcomes:?}", types.len()));
    Ok(())
}

/// What the sessions with a node held back have met.
#[derive(Debug, Default)]
struct Covered {
    pending_jobs: i64,
    parallel_backlogs: i64,
}

struct Migration<'a> {
    pair: &'a mut Pair,
    generator: Generator,
    /// All that has run, for psql.
    script: String,
    /// Where the last session begins in the script.
    session_start: usize,
    outcomes: &'a mut BTreeMap<Outcome, usize>,
    /// Keeps the other node from doing its jobs.
    paused_jobs: Option<Armed>,
}

impl Migration<'_> {
    /// With the nodes' `points`, every third session holds the other node back.
    fn run(&mut self, points: &[Points], covered: &mut Covered) -> Result<()> {
        self.administer(SET_UP)?;
        for index in 1..=SESSIONS {
            let number = self.generator.random.usize(1..=2);
            let role = match self.generator.random.u32(0..12) {
                0 => "postgres",
                1..=2 => "app",
                3..=6 => "deployer",
                _ => "owner",
            };
            match points
                .get(2 - number)
                .filter(|_| index % 3 == 0 && role != "postgres")
            {
                Some(others) => self.sessions_ahead(number, role, others, covered)?,
                None => self.session(number, role, |this, twin| match role {
                    "postgres" => this.generated(twin, "superuser").map(drop),
                    _ => this.work(twin, index),
                })?,
            }
            if index % SESSIONS_PER_DUMP == 0 {
                self.pair.compare(Tables::All)?;
                no_findings(self.pair)?;
            }
        }
        self.administer(CLEAN_UP)
    }

    /// One session while the other node applies nothing, and one while it has not done the jobs of the first.
    fn sessions_ahead(
        &mut self,
        number: usize,
        role: &str,
        points: &Points,
        covered: &mut Covered,
    ) -> Result<()> {
        let cluster = Arc::clone(&self.pair.cluster);
        let other = cluster.node(3 - number)?;
        let switch =
            |function: &str| format!("SELECT ha.{function}(subscription_name) FROM ha.status_subscriptions");
        self.session(number, role, |this, twin| {
            this.generated(twin, "tables")?;
            (0..2).try_for_each(|_| this.generated(twin, "indexes").map(drop))
        })?;
        let pause = points.pause("ddl_job_started")?;
        other.exec(&switch("sub_disable"))?;
        self.session(number, role, |this, twin| {
            writeln!(
                this.script,
                "-- The other node applies nothing during this session, and does no job during the next."
            )?;
            twin.go_on_alone()?;
            let worked = (0..2)
                .try_for_each(|_| this.generated(twin, "jobs").map(drop))
                .and_then(|()| this.mixed_work(twin, "backlog"));
            other.exec(&switch("sub_enable")).and(worked)
        })?;
        covered.pending_jobs += other.number("SELECT count(*) FROM ha.ddl_jobs")?;
        covered.parallel_backlogs +=
            other.number("SELECT count(*) FROM ha.status_apply WHERE parallel_transactions > 0")?;
        self.paused_jobs = Some(pause);
        self.session(number, role, |this, twin| this.mixed_work(twin, "beside_jobs"))?;
        self.paused_jobs = None;
        let unfinished =
            "SELECT (SELECT count(*) FROM ha.ddl_jobs), count(*) FROM pg_class WHERE relname ~ '^ha_dropped'";
        other.eventually(unfinished, "0 | 0")?;
        self.pair.compare(Tables::Changed)?;
        no_findings(self.pair)
    }

    /// Entries of a section among the usual ones.
    fn mixed_work(&mut self, twin: &mut Twin, section: &str) -> Result<()> {
        for _ in 0..self.generator.random.u32(8..16) {
            match self.generator.random.u32(0..8) {
                0 => self.transaction(twin)?,
                1..4 => drop(self.generated(twin, "statements")?),
                _ => drop(self.generated(twin, section)?),
            }
        }
        Ok(())
    }

    fn administer(&mut self, statements: &[&str]) -> Result<()> {
        self.session(1, "postgres", |this, twin| {
            for statement in statements {
                ensure!(
                    this.send(twin, statement)? == Outcome::Done,
                    "this has failed: {statement}"
                );
            }
            Ok(())
        })
    }

    /// Runs a session on one node, waits for the other, and compares the rows of both with the plain server's.
    fn session(
        &mut self,
        number: usize,
        role: &str,
        work: impl FnOnce(&mut Self, &mut Twin) -> Result<()>,
    ) -> Result<()> {
        let (cluster, plain, other) = (
            Arc::clone(&self.pair.cluster),
            Arc::clone(&self.pair.plain),
            3 - number,
        );
        self.session_start = self.script.len();
        writeln!(self.script, "\\connect :n{number}\n\\connect - {role}")?;
        let mut twin = Twin::connect(cluster.node(number)?, plain.node(1)?, role)?;
        let worked = work(self, &mut twin);
        drop(twin);
        writeln!(
            self.script,
            "\\connect - postgres\nSELECT ha.sync_event() AS lsn \\gset\n\\connect :n{other}\n\
             SELECT ha.wait_for_sync_event('n{number}', :'lsn', '10 s');\n"
        )?;
        // A stopped stream explains a statement that has timed out.
        let synced = self.pair.sync(number, other);
        self.pair.check_records(cluster.node(other)?)?;
        no_findings(self.pair).and(worked).and(synced)?;
        self.pair.compare_decoding(number)?;
        no_findings(self.pair)?;
        let expected = contents::rows(plain.node(1)?, "drawn")?;
        for node in &cluster.nodes {
            let found = contents::rows(node, "drawn")?;
            if let Some(table) = differing(&expected, &found).first() {
                let [expected, found] =
                    [&expected, &found].map(|all| all.get(*table).map_or("(none)", String::as_str));
                bail_rows!(
                    "[rows differ] {table}\nonly on {}: {}\nonly on the plain server: {}",
                    node.name,
                    lines_missing_from(expected, found),
                    lines_missing_from(found, expected)
                );
            }
        }
        Ok(())
    }

    fn work(&mut self, twin: &mut Twin, session: usize) -> Result<()> {
        if session <= 3 || self.generator.random.u32(0..5) == 0 {
            self.generated(twin, "tables")?;
        }
        for _ in 0..self.generator.random.u32(3..9) {
            match self.generator.random.u32(0..16) {
                0..4 => self.transaction(twin)?,
                4 => drop(self.generated(twin, "types")?),
                _ => drop(self.generated(twin, "statements")?),
            }
        }
        Ok(())
    }

    fn transaction(&mut self, twin: &mut Twin) -> Result<()> {
        let begin = match self.generator.random.u32(0..6) {
            0 => "BEGIN ISOLATION LEVEL REPEATABLE READ",
            1 => "BEGIN ISOLATION LEVEL SERIALIZABLE",
            _ => "BEGIN",
        };
        self.send(twin, begin)?;
        let mut has_savepoint = false;
        for _ in 0..self.generator.random.u32(2..8) {
            if self.generator.random.u32(0..3) > 0 {
                self.send(twin, "SAVEPOINT s")?;
                has_savepoint = true;
            }
            let has_failed = self.generated(twin, "statements")? != Outcome::Done;
            if has_savepoint && (has_failed || self.generator.random.u32(0..8) == 0) {
                self.send(twin, "ROLLBACK TO s")?;
            } else if has_failed {
                break;
            }
        }
        let end = if self.generator.random.u32(0..8) == 0 {
            "ROLLBACK"
        } else {
            "COMMIT"
        };
        self.send(twin, end).map(drop)
    }

    fn generated(&mut self, twin: &mut Twin, section: &str) -> Result<Outcome> {
        let statement = self
            .generator
            .statement(section, &mut |query| twin.look_up(query))?;
        let outcome = self.send(twin, &statement)?;
        *self.outcomes.entry(outcome).or_default() += 1;
        Ok(outcome)
    }

    fn send(&mut self, twin: &mut Twin, statement: &str) -> Result<Outcome> {
        // It would wait for a job of its own.
        if statement.contains("INDEX CONCURRENTLY") {
            self.paused_jobs = None;
        }
        let outcome = twin.run(statement);
        let remark = match &outcome {
            Ok(Outcome::Done) => "",
            Ok(Outcome::Failed) => " -- fails",
            Ok(Outcome::Refused) => " -- refused",
            Err(_) => " -- HERE",
        };
        writeln!(self.script, "{};{remark}", as_one_query(statement))?;
        outcome
    }
}

/// Escapes the semicolons outside of dollar quotes, so that psql sends the statements as one query.
fn as_one_query(statements: &str) -> String {
    let escape = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace(';', "\\;"),
        _ => part.to_owned(),
    };
    Vec::from_iter(statements.split("$$").enumerate().map(escape)).join("$$")
}

/// The start of the first lines of `text` that `other` lacks.
fn lines_missing_from(other: &str, text: &str) -> String {
    let known: BTreeSet<&str> = other.lines().collect();
    let missing = text.lines().filter(|line| !known.contains(line));
    missing.take(4).map(|line| format!("\n    {line:.200}")).collect()
}
