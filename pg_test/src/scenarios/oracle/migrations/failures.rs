//! Migrations in which a concurrent index statement fails, and its user goes on in the same group or in the other.
//!
//! No stream may stop, and both nodes must have the same valid indexes, constraints and rows. As long as the user only retries,
//! in the same group, all outcomes must be those of the plain server too.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};

use super::generator::Generator;
use crate::harness::node::Node;
use crate::harness::sql::{self, Session, SessionCacheGuard};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::scenarios::oracle::pair::{Pair, Tables};
use crate::scenarios::oracle::refusals;

const SET_UP: &str = "CREATE ROLE owner; GRANT CREATE ON DATABASE regression TO owner";
const NEW_SCHEMA: &str =
    "DROP SCHEMA IF EXISTS owner, moved CASCADE; CREATE SCHEMA owner; CREATE SCHEMA moved";

/// What must be equal. The index of a partition is shown with its parent.
const STATE: &str = "SELECT pg_get_indexdef(indexrelid) || coalesce(' of ' || inhparent::regclass, '')
      FROM pg_index JOIN pg_class c ON c.oid = indexrelid LEFT JOIN pg_inherits ON inhrelid = c.oid
     WHERE relowner = 'owner'::regrole AND relname !~ '^pg_toast' AND (indisvalid OR relkind = 'I')
    UNION ALL SELECT conrelid::regclass || ' ' || conname || ' ' || pg_get_constraintdef(oid) FROM pg_constraint
     WHERE connamespace::regnamespace::text IN ('owner', 'moved')
    UNION ALL SELECT oid::regclass || ' ' || regexp_replace(query_to_xml(
               format('SELECT t::text FROM %s t ORDER BY 1', oid::regclass), false, true, '')::text, '<[^>]*>|\\s', '', 'g')
      FROM pg_class WHERE relowner = 'owner'::regrole AND relkind = 'r'
    ORDER BY 1";

/// Transactions for which a concurrent statement waits: each in other phases, and in two of them if it is there twice.
const WRITER: &str = "BEGIN; LOCK owner.t IN ROW EXCLUSIVE MODE";
const READER: &str = "BEGIN; LOCK owner.t IN ACCESS SHARE MODE";
const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
/// It holds the DDL lock.
const OTHER_DDL: &str = "BEGIN; CREATE TABLE public.never ()";

/// What happens while the statement waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Timeout,
    Cancel,
    Kill,
    Crash,
    /// The other group writes a row that a unique index cannot take.
    Duplicate,
}

#[derive(Debug)]
struct Interruption {
    /// Each begins while the statement waits for the one before, which then ends.
    blockers: Vec<&'static str>,
    /// They run in the other group.
    is_remote: bool,
    fault: Fault,
}

/// The SQLSTATE of a statement that has failed.
type Failure = Option<String>;

pub(super) fn run(stage: &Stage, seeds: &[u64]) -> Result<()> {
    let start = || -> Result<Pair> {
        let pair = Pair::start(stage, &[("ha.retry_max", "300ms")])?;
        pair.cluster.node(1)?.exec(SET_UP)?;
        pair.cluster.sync_all()?;
        pair.plain.node(1)?.exec(SET_UP).map(|()| pair)
    };
    let (mut pair, mut failures, mut covered) = (start()?, Vec::new(), BTreeMap::new());
    for seed in seeds {
        let mut migration = Migration {
            pair: &mut pair,
            generator: Generator::new(*seed)?,
            script: String::new(),
            is_like_plain: true,
            covered: &mut covered,
        };
        let Err(error) = migration.run() else { continue };
        failures.push(format!(
            "PG_HA_MIGRATION_SEEDS={seed}: {error:#}\n{}",
            migration.script
        ));
        if failures.len() == super::MAX_FAILURES {
            break;
        }
        pair.release(stage);
        pair = start()?;
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    pair.compare(Tables::All)?;
    super::no_findings(&mut pair)?;
    let failed: usize = covered.values().sum();
    ensure!(
        failed >= seeds.len() / 2,
        "too few statements have failed: {covered:?}"
    );
    stage.measured(format!("{} migrations, failures: {covered:?}", seeds.len()));
    Ok(())
}

struct Migration<'a> {
    pair: &'a mut Pair,
    generator: Generator,
    script: String,
    /// The plain server has run the same statements, with the same meaning.
    is_like_plain: bool,
    /// How often each kind of statement has failed with each SQLSTATE.
    covered: &'a mut BTreeMap<String, usize>,
}

impl Migration<'_> {
    fn run(&mut self) -> Result<()> {
        let origin = self.generator.random.usize(1..=2);
        let tables = self.generated(origin, "before_failure")?;
        let failure = self.send(origin, &format!("{NEW_SCHEMA}; {tables}"))?;
        ensure!(failure.is_none(), "could not create the tables");
        self.compare()?;
        self.fail(origin)?;
        if self.generator.random.u32(0..5) == 0 {
            let again = self.generator.random.usize(1..=2);
            self.is_like_plain &= again == origin;
            self.fail(again)?;
        }
        let _sessions = SessionCacheGuard::new();
        let only_retries = self.generator.random.u32(0..3) == 0;
        for _ in 0..self.generator.random.u32(3..8) {
            let (number, section) = match self.generator.random.u32(0..7) {
                choice if only_retries || choice < 2 => (origin, "retries"),
                2 => (3 - origin, "retries"),
                3 | 4 => (origin, "after_failure"),
                _ => (3 - origin, "after_failure"),
            };
            self.is_like_plain &= number == origin && section == "retries";
            let statement = self.generated(number, section)?;
            let failure = self.send(number, &statement)?;
            // The plain server then has a second invalid index.
            self.is_like_plain &= failure.is_none() || !statement.starts_with("REINDEX INDEX CONCURRENTLY");
            self.compare()?;
        }
        Ok(())
    }

    fn generated(&mut self, number: usize, section: &str) -> Result<String> {
        let node = self.pair.cluster.node(number)?;
        let mut lookup = |query: &str| Ok(node.rows(query)?.into_iter().flatten().flatten().collect());
        self.generator.statement(section, &mut lookup)
    }

    fn send(&mut self, number: usize, statement: &str) -> Result<Failure> {
        writeln!(self.script, "n{number}: {statement}")?;
        let outcome = as_owner(self.pair.cluster.node(number)?)?.exec(statement);
        if let Some(error) = outcome.as_ref().err().and_then(sql::server_error) {
            writeln!(self.script, "    {}: {}", error.sqlstate, error.message)?;
            let is_refused = refusals::is_refusal(statement, &error.message);
            ensure!(
                !is_refused
                    || ["ATTACH", "REPLICA", "UNLOGGED"]
                        .iter()
                        .any(|word| statement.contains(word)),
                "[refused] {error}"
            );
            ensure!(
                !["XX000", "55P03", "40P01"].contains(&&*error.sqlstate),
                "{error}"
            );
        }
        let failure = failure_of(outcome);
        if self.is_like_plain {
            let expected = failure_of(as_owner(self.pair.plain.node(1)?)?.exec(statement));
            ensure_rows!(
                failure == expected,
                "[outcome differs] the plain server: {expected:?}"
            );
        }
        Ok(failure)
    }

    /// Runs a concurrent statement, and interrupts it.
    fn fail(&mut self, origin: usize) -> Result<()> {
        let statement = self.generated(origin, "failing")?;
        let how = self.choose_interruption(&statement)?;
        writeln!(self.script, "n{origin}: {statement} -- {how:?}")?;
        let cluster = Arc::clone(&self.pair.cluster);
        let failure = interrupt(cluster.node(origin)?, cluster.node(3 - origin)?, &statement, &how)?;
        writeln!(self.script, "    {failure:?}")?;
        if let Some(sqlstate) = &failure {
            let verb = statement.split(' ').next().unwrap_or_default();
            *self.covered.entry(format!("{verb} {sqlstate}")).or_default() += 1;
        }
        self.is_like_plain &=
            !how.is_remote && how.fault != Fault::Duplicate && !how.blockers.contains(&OTHER_DDL);
        if self.is_like_plain {
            let plain = self.pair.plain.node(1)?;
            let expected = interrupt(plain, plain, &statement, &how)?;
            ensure_rows!(
                failure == expected,
                "[outcome differs] the plain server: {expected:?}"
            );
        }
        self.compare()
    }

    fn choose_interruption(&mut self, statement: &str) -> Result<Interruption> {
        use Fault::{Cancel, Crash, Duplicate, Kill, Timeout};
        let random = &mut self.generator.random;
        let kinds: &[&str] = match statement.split(' ').next() {
            Some("CREATE") => &[WRITER, SNAPSHOT],
            Some("DROP") => &[READER],
            _ => &[WRITER, SNAPSHOT, READER],
        };
        let first = *random.choice(kinds).context("no blocker")?;
        let is_remote = !statement.starts_with("REINDEX") && random.u32(0..3) == 0;
        let second = match random.u32(0..6) {
            0 | 1 if first != SNAPSHOT => Some(first),
            2 if statement.starts_with("CREATE") && !is_remote => Some(OTHER_DDL),
            _ => None,
        };
        let faults = [
            Timeout, Timeout, Timeout, Cancel, Cancel, Kill, Kill, Duplicate, Duplicate, Crash,
        ];
        let fault = match random.choice(faults).context("no fault")? {
            Timeout if is_remote || second.is_some() => Cancel,
            fault => fault,
        };
        Ok(Interruption {
            blockers: [first].into_iter().chain(second).collect(),
            is_remote,
            fault,
        })
    }

    /// Waits for the streams and the jobs, and compares.
    fn compare(&mut self) -> Result<()> {
        let cluster = Arc::clone(&self.pair.cluster);
        let synced = self.pair.sync(1, 2).and_then(|()| self.pair.sync(2, 1));
        super::no_findings(self.pair).and(synced)?;
        let busy = "SELECT (SELECT count(*) FROM ha.ddl_job_catalog JOIN pg_index ON indexrelid = index_oid
                             WHERE state = 'pending' AND NOT indisvalid), count(*)
                      FROM ha.ddl_log WHERE state = 'building'";
        for node in &cluster.nodes {
            node.eventually(busy, "0 | 0")?;
            self.pair.check_records(node)?;
        }
        super::no_findings(self.pair)?;
        let first = cluster.node(1)?.rows(STATE)?;
        let plain = self.pair.plain.node(1)?;
        for node in [cluster.node(2)?]
            .into_iter()
            .chain(self.is_like_plain.then_some(plain))
        {
            let found = node.rows(STATE)?;
            let which = if std::ptr::eq(node, plain) {
                "the plain server"
            } else {
                "n2"
            };
            ensure_rows!(
                found == first,
                "[differs]\nn1:\n{}\n{which}:\n{}",
                sql::show(&first),
                sql::show(&found)
            );
        }
        Ok(())
    }
}

fn as_owner(node: &Node) -> Result<Session> {
    let mut session = node.session()?;
    session.exec("SET ha.ddl_lock_timeout = '10s'; SET ROLE owner; SET search_path = owner, moved")?;
    Ok(session)
}

/// A session that has ended may or may not have received its error.
fn failure_of(outcome: Result<()>) -> Failure {
    let error = sql::server_error(&outcome.err()?).filter(|error| !error.sqlstate.starts_with("57P"));
    Some(error.map_or_else(|| "lost".to_owned(), |error| error.sqlstate))
}

fn interrupt(origin: &Node, other: &Node, statement: &str, how: &Interruption) -> Result<Failure> {
    let place = if how.is_remote { other } else { origin };
    let begin = |sql: &str| -> Result<(Session, i64)> {
        let mut blocker = place.session()?;
        let pid = blocker.number("SELECT pg_backend_pid()")?;
        blocker.exec(sql).map(|()| (blocker, pid))
    };
    let mut session = as_owner(origin)?;
    let pid = session.number("SELECT pg_backend_pid()")?;
    if how.fault == Fault::Timeout {
        let _blocker = begin(how.blockers[0])?;
        session.exec("SET lock_timeout = '200ms'")?;
        return Ok(failure_of(session.exec(statement)));
    }
    let first = begin(how.blockers[0])?;
    let failure = thread::scope(|scope| {
        let mut blocker = first;
        let running = scope.spawn(move || failure_of(session.exec(statement)));
        let is_blocked = |by: i64| {
            let waiting =
                format!("SELECT count(*) FROM pg_stat_activity WHERE {by} = ANY (pg_blocking_pids(pid))");
            wait::until("the statement waits, or has ended", TIMEOUT, || {
                Ok(Probe::when(
                    running.is_finished() || place.number(&waiting)? > 0,
                    "it runs",
                ))
            })
            .map(|()| !running.is_finished())
        };
        for next in &how.blockers[1..] {
            if is_blocked(blocker.1)? {
                blocker = begin(next)?;
            }
        }
        if is_blocked(blocker.1)? {
            match how.fault {
                Fault::Timeout | Fault::Cancel => origin.exec(&format!("SELECT pg_cancel_backend({pid})"))?,
                Fault::Kill => origin.exec(&format!("SELECT pg_terminate_backend({pid}, 10000)"))?,
                Fault::Crash => origin.kill_server().and_then(|()| origin.start())?,
                // The other group may enforce the index already.
                Fault::Duplicate => {
                    _ = other.exec("INSERT INTO owner.t SELECT max(k) + 1, 1, '1' FROM owner.t")
                }
            }
        }
        let _until_it_has_ended = (how.fault != Fault::Duplicate).then_some(blocker);
        running.join().map_err(|_| anyhow!("a session panicked"))
    })?;
    Ok(failure)
}
