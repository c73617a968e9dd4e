//! Failure story: some sequence of migrations, copies, a join and a forced part sends or loses a private row, or stops a
//! stream.
//!
//! The test knows the private tables by their OIDs, and never asks the extension what is private. The generator leaves
//! the column `mark` alone, and gives no row a negative key.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context, Result, ensure};

use super::support::{as_owner, is_sound, marks_stay, resync, two_regions};
use crate::harness::cluster::Cluster;
use crate::harness::node::Stop;
use crate::harness::sql::{self, Session, SessionCacheGuard};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::join;
use crate::scenarios::oracle::migrations::generator::Generator;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "residency_seeded",
    "random migrations, copies, a join and a forced part send or lose a private row, or stop a stream",
    seeded,
)
.weight(2)
.full_only()];

/// The transactions of each of the three phases.
const STEPS: usize = 70;

/// A table with each kind of rule; `#` is the phase.
const TABLES: &str = "CREATE TABLE local# (k int PRIMARY KEY, n int, s text, mark varchar);
    CREATE TABLE filtered# (LIKE local# INCLUDING ALL); CREATE TABLE keyless# (LIKE local#);
    CREATE TABLE listed# (LIKE local# INCLUDING ALL); CREATE TABLE whole# (LIKE local# INCLUDING ALL);
    CREATE TABLE parted# (LIKE local# INCLUDING ALL) PARTITION BY RANGE (k);
    CREATE TABLE own# PARTITION OF parted# FOR VALUES FROM (MINVALUE) TO (0); CREATE TABLE rest# PARTITION OF parted# DEFAULT;
    SELECT ha.table_set_residency('local#', 'local'), ha.table_set_residency('own#', 'local'),
           ha.table_set_residency('filtered#', 'shared', 'k >= 0'), ha.table_set_residency('keyless#', 'shared', 'k >= 0'),
           ha.table_set_residency('listed#', 'shared', columns => '{k,n,s}');
    INSERT INTO whole# SELECT g, g % 3, 'row' FROM generate_series(1, 6) g; INSERT INTO filtered# TABLE whole#;
    INSERT INTO keyless# TABLE whole#; INSERT INTO listed# TABLE whole#; INSERT INTO parted# TABLE whole#";

/// A table that was declared private, by its OID on each node.
struct Private {
    oids: Vec<i64>,
    /// Otherwise only its column `mark` is private.
    has_own_rows: bool,
}

/// The marks in each table of each node.
type Marks = BTreeMap<(usize, String), String>;

struct Run<'a> {
    cluster: &'a Cluster,
    nodes: usize,
    generator: Generator,
    tables: Vec<Private>,
    script: String,
    /// The transactions that have committed, and that have failed.
    outcomes: [usize; 2],
}

fn seeded(stage: &Stage) -> Result<()> {
    let schema = "CREATE SCHEMA other; GRANT ALL ON SCHEMA other TO app;
                  CREATE TABLE journal (k int, what text); GRANT ALL ON journal TO PUBLIC";
    let cluster = two_regions(stage, 3, schema)?;
    let _sessions = SessionCacheGuard::new();
    let mut run = Run {
        cluster: &cluster,
        nodes: 2,
        generator: Generator::new(stage.seed)?,
        tables: Vec::new(),
        script: String::new(),
        outcomes: [0; 2],
    };
    run.all().with_context(|| format!("after:\n{}", run.script))?;
    let [committed, failed] = run.outcomes;
    ensure!(
        committed > failed,
        "{failed} transactions failed, and only {committed} committed"
    );
    stage.measured(format!(
        "{committed} transactions committed, {failed} failed or were refused"
    ));
    marks_stay(&cluster)
}

impl Run<'_> {
    fn all(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
        self.phase(1)?;
        let before = self.marks(true)?;
        join(cluster, 3, 1)?;
        self.require_kept(&before, &self.marks(true)?, 0)?;
        for table in &mut self.tables {
            let name = one.text(&format!("SELECT {}::regclass", table.oids[0]))?;
            table.oids.push(three.number(&format!(
                "SELECT coalesce((SELECT oid FROM pg_class WHERE oid::regclass::text = '{name}'), 0)"
            ))?);
        }
        self.nodes = 3;
        self.phase(2)?;

        // Only n1 gets the last changes of n3.
        self.add_tables(0)?;
        two.exec("SELECT ha.sub_disable('from_n3')")?;
        two.eventually(
            "SELECT status FROM ha.status_subscriptions WHERE provider_node = 'n3'",
            "disabled",
        )?;
        three.eventually("SELECT count(*) FROM pg_replication_slots WHERE active", "1")?;
        three.exec("UPDATE filtered0 SET n = 9; UPDATE keyless0 SET n = 9; UPDATE listed0 SET n = 9; UPDATE parted0 SET n = 9")?;
        cluster.sync(3, 1)?;
        three.stop(Stop::Fast)?;
        self.nodes = 2;
        // A column that is added while a group is down gets its default from each change that lacks it, unless it is private.
        for (number, sql) in [
            (1, "ALTER TABLE listed0 ADD late int"),
            (2, "UPDATE listed0 SET late = 1 WHERE k = 1"),
            (1, "UPDATE listed0 SET n = 8 WHERE k = 1"),
        ] {
            cluster.node(number)?.exec(sql)?;
            self.sync_from(number)?;
        }
        two.expect("SELECT n, late FROM listed0 WHERE k = 1", "8 | 1")?;

        let before = self.marks(true)?;
        one.exec("SELECT ha.node_part('n3', force => true)")?;
        self.require_kept(&before, &self.marks(true)?, 0)?;
        two.expect("SELECT count(*) FROM keyless0 WHERE n = 9", "6")?;
        self.phase(3)?;
        is_sound(one).and(is_sound(two))
    }

    fn phase(&mut self, phase: usize) -> Result<()> {
        self.add_tables(phase)?;
        let mut before = self.marks(false)?;
        for step in 1..=STEPS {
            let origin = self.generator.random.usize(1..=self.nodes);
            self.migrate(origin)?;
            let now = self.marks(false)?;
            self.require_kept(&before, &now, origin)?;
            before = now;
            if step % 24 == 0 {
                self.write_marks()?;
                before = self.marks(false)?;
            }
        }
        // Before the copy, which would hide a difference.
        is_sound(self.cluster.node(1)?)?;
        let (before, target) = (self.marks(true)?, 1 + phase % 2);
        writeln!(self.script, "-- n{target} copies all tables")?;
        resync(
            self.cluster.node(target)?,
            3 - target,
            "SELECT relation FROM ha.replication_set_tables",
        )?;
        self.require_kept(&before, &self.marks(true)?, 0)
    }

    fn sync_from(&self, origin: usize) -> Result<()> {
        (1..=self.nodes)
            .filter(|other| *other != origin)
            .try_for_each(|other| self.cluster.sync(origin, other))
    }

    fn add_tables(&mut self, phase: usize) -> Result<()> {
        self.cluster
            .node(1)?
            .exec(&as_owner(&TABLES.replace('#', &phase.to_string())))?;
        self.sync_from(1)?;
        for name in ["local", "filtered", "keyless", "own", "listed"] {
            let oid = |number| {
                self.cluster
                    .node(number)?
                    .number(&format!("SELECT '{name}{phase}'::regclass::oid"))
            };
            let oids = (1..=self.nodes).map(oid).collect::<Result<_>>()?;
            self.tables.push(Private {
                oids,
                has_own_rows: name != "listed",
            });
        }
        self.write_marks()
    }

    /// A migration may have dropped a table, or added a constraint that refuses the row.
    fn write_marks(&mut self) -> Result<()> {
        for number in 1..=self.nodes {
            for table in &self.tables {
                let (key, value) = (
                    self.generator.random.u32(1000..1_000_000),
                    self.generator.random.u32(0..6),
                );
                let write = if table.has_own_rows {
                    format!(
                        "INSERT INTO %s (k, n, mark) VALUES (-{key}, nullif({value}, 0), mark() || -{key})"
                    )
                } else {
                    "UPDATE ONLY %s SET mark = mark()".to_owned()
                };
                let oid = table.oids[number - 1];
                self.cluster.node(number)?.exec(&format!("DO $$ BEGIN SET CONSTRAINTS ALL IMMEDIATE; EXECUTE format('{write}', {oid}::regclass); EXCEPTION WHEN OTHERS THEN END $$"))?;
            }
            self.sync_from(number)?;
        }
        Ok(())
    }

    /// Unless `all`, without those that another group may delete: in shared rows, and through ON DELETE CASCADE.
    fn marks(&self, all: bool) -> Result<Marks> {
        let mut marks = Marks::new();
        for number in 1..=self.nodes {
            let tables = self.tables.iter().filter(|table| all || table.has_own_rows);
            let oids = Vec::from_iter(tables.map(|table| table.oids[number - 1]));
            let query = format!(
                "SELECT oid, query_to_xml(format('SELECT mark FROM ONLY %s WHERE mark IS NOT NULL ORDER BY 1', oid::regclass), false, false, '')
                   FROM pg_class c WHERE oid = ANY (ARRAY{oids:?}::oid[])
                    AND ({all} OR NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND confdeltype = 'c'))"
            );
            for row in self.cluster.node(number)?.rows(&query)?.chunks(1).map(sql::show) {
                let (oid, found) = row.split_once(" | ").context("no marks")?;
                marks.insert((number, oid.to_owned()), found.to_owned());
            }
        }
        Ok(marks)
    }

    /// Only the node that has run a migration may have changed its marks.
    fn require_kept(&self, before: &Marks, now: &Marks, origin: usize) -> Result<()> {
        ensure!(
            before.values().any(|marks| marks.contains("private-")),
            "there are no marks"
        );
        for (place @ (number, oid), marks) in now.iter().filter(|((number, _), _)| *number != origin) {
            let former = before.get(place).unwrap_or(marks);
            let name = || {
                self.cluster
                    .node(*number)?
                    .text(&format!("SELECT {oid}::regclass"))
            };
            ensure_rows!(
                former == marks,
                "{} of n{number} had {former}, and has {marks}",
                name()?
            );
        }
        Ok(())
    }

    /// One statement, or a transaction of several.
    fn migrate(&mut self, origin: usize) -> Result<()> {
        let mut session = self.cluster.node(origin)?.session()?;
        session.exec("SET SESSION AUTHORIZATION owner; SET ha.drop_private_data = on")?;
        let count = self.generator.random.choice([1, 1, 2, 3]).unwrap_or(1);
        let mut is_done = count == 1 || self.send(&mut session, origin, "BEGIN")?;
        for _ in 0..count {
            if is_done {
                let mut look_up = |query: &str| Ok(session.rows(query)?.chunks(1).map(sql::show).collect());
                let statement = self.generator.statement("statements", &mut look_up)?;
                // A join cannot restore a function with this clause.
                let statement = statement.replace("SET role = owner RETURN", "RETURN");
                is_done = self.send(&mut session, origin, &statement)?;
            }
        }
        is_done &= count == 1 || self.send(&mut session, origin, "COMMIT")?;
        self.outcomes[usize::from(!is_done)] += 1;
        session.exec("DISCARD TEMP")?;
        self.sync_from(origin)
    }

    /// Returns whether the statement has succeeded.
    fn send(&mut self, session: &mut Session, origin: usize, statement: &str) -> Result<bool> {
        writeln!(self.script, "n{origin}: {statement};")?;
        let Err(error) = session.exec(statement) else {
            return Ok(true);
        };
        let is_ordinary = |it: &sql::ServerError| {
            !["XX", "57", "08", "55P03"]
                .iter()
                .any(|class| it.sqlstate.starts_with(class))
        };
        let error = sql::server_error(&error).filter(is_ordinary).ok_or(error)?;
        writeln!(self.script, "    -- {}", error.sqlstate)?;
        Ok(false)
    }
}
