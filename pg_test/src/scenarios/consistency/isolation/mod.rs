//! Guards against concurrent sessions on two synchronous groups getting a result that one server forbids. The schedules are
//! those of PostgreSQL's isolation suite.

mod oracle;
mod spec;
mod tester;

use std::fs;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use self::spec::{Spec, Step};
use self::tester::Tester;
use super::support::{CURRENT, STRICT, SYNCHRONOUS, TROUBLE};
use crate::harness::cluster::{Cluster, Plan};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::oracle::suite::source;
use crate::scenarios::replication::mesh;

pub(super) const SCENARIOS: &[Scenario] = &[
    part("synchronous_specs_1", |stage| run(stage, 0)),
    part("synchronous_specs_2", |stage| run(stage, 1)),
    part("synchronous_specs_3", |stage| run(stage, 2)),
    Scenario::new(
        "synchronous_specs_oracle",
        "the check of the isolation specs accepts a stale read",
        |stage| Servers::start(stage)?.ensure_stale_read_is_found(),
    )
    .full_only(),
];
const PARTS: usize = 3;

const fn part(name: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    let failure =
        "a spec of PostgreSQL's isolation suite gives a result on two groups that one server forbids";
    Scenario::new(name, failure, run)
        .needs(&[Need::Suites, Need::Compiler])
        .full_only()
}

const LEFT_OUT: &[&str] = &[
    // Its index expression is not immutable: it reads a setting that only its sessions have.
    "insert-conflict-specconflict",
    // It loads a million rows.
    "multiple-row-versions",
    // It creates a tablespace, which exists only in the group that creates it.
    "tablespace-dependency-locking",
    // It terminates its own session.
    "temp-schema-cleanup",
];

/// These must only leave the groups equal and the streams running.
const UNCOMPARED: &[&str] = &[
    // They show one server's queue, pages, statistics or locks, or cancel one of its sessions.
    "async-notify",
    "detach-partition-concurrently-3",
    "detach-partition-concurrently-4",
    "horizons",
    "partition-drop-index-locking",
    "stats",
    "vacuum-no-cleanup-lock",
    // The locks of LOCK TABLE, TRUNCATE and ALTER SEQUENCE do not exclude another group's reads and draws.
    "deadlock-simple",
    "inherit-temp",
    "sequence-ddl",
    "timeouts",
    // It renames a TOAST table, whose name differs between groups.
    "reindex-concurrently-toast",
    // Advisory locks in parallel workers are refused.
    "deadlock-parallel",
];

struct Servers {
    groups: Arc<Cluster>,
    plain: Arc<Cluster>,
}

#[derive(Default)]
struct Tally {
    runs: usize,
    excused: usize,
    findings: Vec<String>,
}

impl Servers {
    fn start(stage: &Stage) -> Result<Servers> {
        let plan = |count| {
            Plan::nodes(count)
                .database("isolation_regression")
                .with("fsync", "off")
        };
        let plain = stage.cluster(plan(1).with("shared_preload_libraries", ""))?;
        plain.create_database()?;
        // The specs show generated ids.
        let groups = mesh::pair(stage, plan(2).with("ha.sequence_stride", "1"))?;
        groups.node(1)?.exec(SYNCHRONOUS)?;
        Ok(Servers { groups, plain })
    }

    fn check(&self, stage: &Stage, name: &str, mut spec: Spec, tally: &mut Tally) -> Result<()> {
        stage.shuffle(&mut spec.permutations);
        spec.permutations.truncate(stage.repetitions(4, usize::MAX));
        let nodes = [self.groups.node(1)?, self.groups.node(2)?];
        let first = stage.random(0..2) as usize;
        let mut groups = Tester::connect(&spec, &nodes, |session| (first + session) % 2)?;
        let mut plain = Tester::connect(&spec, &[self.plain.node(1)?], |_| 0)?;
        for permutation in &spec.permutations {
            self.groups.on_all(|node| node.eventually(CURRENT, "t"))?;
            let steps = spec.schedule(permutation)?;
            let run = groups.run(&steps).with_context(|| permutation.clone())?;
            tally.runs += 1;
            tally.excused +=
                usize::from((0..steps.len()).any(|index| oracle::is_excused(&steps, &run.records, index)));
            if UNCOMPARED.contains(&name) {
                ensure_rows!(
                    run.tables[0] == run.tables[1],
                    "{permutation}: the tables are {:?}",
                    run.tables
                );
            } else if let Some(difference) = oracle::difference(&mut plain, &steps, &run)? {
                tally
                    .findings
                    .push(format!("{name}: {permutation}\n{difference}"));
            }
        }
        self.groups.sync_all()?;
        self.groups.expect_all(TROUBLE, "0 | 0 | 0")
    }

    /// Tests the oracle, with a group that misses a commit.
    fn ensure_stale_read_is_found(&self) -> Result<()> {
        let (nodes, spec) = ([self.groups.node(1)?, self.groups.node(2)?], Spec::empty(2));
        let mut groups = Tester::connect(&spec, &nodes, |session| session)?;
        for node in [nodes[0], self.plain.node(1)?] {
            node.exec("CREATE SCHEMA kept; CREATE TABLE kept.t (id int PRIMARY KEY)")?;
        }
        nodes[0].exec(STRICT)?;
        self.groups.sync_all()?;
        nodes[1].exec("SELECT ha.sub_disable('from_n1')")?;
        nodes[1].eventually(
            "SELECT status, workers FROM ha.status_subscriptions",
            "disabled | 0",
        )?;
        let steps = [
            (0, "INSERT INTO kept.t VALUES (1)"),
            (1, "TABLE kept.t"),
            (0, "DELETE FROM kept.t"),
        ];
        let steps = steps.map(|(session, sql)| Step {
            session,
            sql: sql.to_owned(),
        });
        let mut plain = Tester::connect(&spec, &[self.plain.node(1)?], |_| 0)?;
        let found = oracle::difference(&mut plain, &steps, &groups.run(&steps)?)?.unwrap_or_default();
        ensure!(
            found.contains("but one server gives 1 [\"1\"]"),
            "the oracle accepts a stale read: {found}"
        );
        Ok(())
    }
}

fn run(stage: &Stage, part: usize) -> Result<()> {
    let suite = source::directory(stage.install.major)?.with_file_name("isolation");
    let schedule = fs::read_to_string(suite.join("isolation_schedule"))?;
    let names = schedule.lines().filter_map(|line| line.strip_prefix("test: "));
    let names: Vec<&str> = names.filter(|name| !LEFT_OUT.contains(name)).collect();
    ensure!(names.len() > 80, "the suite has only {names:?}");
    let names: Vec<&str> = names.into_iter().skip(part).step_by(PARTS).collect();
    let (mut servers, mut tally) = (Servers::start(stage)?, Tally::default());
    for name in &names {
        if let Err(error) =
            Spec::read(&suite, name).and_then(|spec| servers.check(stage, name, spec, &mut tally))
        {
            tally.findings.push(format!("{name}: {error:#}"));
            // A stream that has stopped would fail all later specs.
            stage.release(&servers.groups);
            stage.release(&servers.plain);
            servers = Servers::start(stage)?;
        }
    }
    stage.measured(format!(
        "{} specs, {} permutations, {} with 40001 or 40P01 where groups overlap",
        names.len(),
        tally.runs,
        tally.excused
    ));
    ensure_rows!(tally.findings.is_empty(), "{}", tally.findings.join("\n\n"));
    Ok(())
}
