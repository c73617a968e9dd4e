//! Guards against two holders of a token, or one that lacks writes, when servers and links fail.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use super::support::{TROUBLE, app, strict_with_standbys};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::region::Region;
use crate::harness::sql::Session;
use crate::harness::wait::{self, Probe};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "strict_bank",
    "under faults, money is lost, or a name or a job is given out twice",
    run,
)
.needs(&[Need::Root])
.weight(4)
.full_only()];

const SCHEMA: &str = "
    CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL CHECK (balance >= 0));
    INSERT INTO accounts SELECT g, 100 FROM generate_series(0, 9) g;
    CREATE TABLE names (id serial PRIMARY KEY, name int UNIQUE);
    CREATE TABLE jobs (id int PRIMARY KEY, is_done boolean NOT NULL DEFAULT false);
    INSERT INTO jobs SELECT generate_series(1, 20000);
    CREATE INDEX ON jobs (id) WHERE NOT is_done;
    CREATE FUNCTION work(source int, target int, OUT name int, OUT job int) LANGUAGE plpgsql AS $$
    DECLARE
        had int;
        has int;
    BEGIN
        SELECT balance INTO had FROM accounts WHERE id = source FOR UPDATE;
        SELECT balance INTO has FROM accounts WHERE id = target FOR UPDATE;
        UPDATE accounts SET balance = CASE id WHEN source THEN had - had / 2 ELSE has + had / 2 END WHERE id IN (source, target);
        INSERT INTO names (name) SELECT coalesce(max(n.name), 0) + 1 FROM names n RETURNING names.name INTO name;
        UPDATE jobs SET is_done = true
         WHERE id = (SELECT id FROM jobs WHERE NOT is_done ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id INTO job;
    END $$";

/// Longer than a damped failover and a rejoin.
const LONG_TIMEOUT: Duration = Duration::from_secs(150);

/// What was acknowledged to the clients.
#[derive(Default)]
struct Acknowledged {
    names_and_jobs: Mutex<Vec<(String, String)>>,
    by_region: [AtomicU64; 3],
    is_over: AtomicBool,
}

impl Acknowledged {
    /// A client of one server. It reconnects after an error, and so writes whenever that server is a primary.
    fn client(&self, cluster: &Cluster, number: usize, region: usize) -> Result<()> {
        let mut session: Option<Session> = None;
        for turn in 0.. {
            if self.is_over.load(Relaxed) {
                break;
            }
            let call = format!(
                "SELECT * FROM work({}, {})",
                turn % 10,
                (turn + 1 + turn / 10 % 9) % 10
            );
            let connected = session.take().map_or_else(|| app(cluster.node(number)?), Ok);
            match connected.and_then(|mut open| Ok((open.rows(&call)?, open))) {
                Ok((rows, open)) => {
                    let [name, job] = [0, 1].map(|column| rows[0][column].clone().unwrap_or_default());
                    self.names_and_jobs
                        .lock()
                        .map_err(|_| anyhow!("a client panicked"))?
                        .push((name, job));
                    self.by_region[region].fetch_add(1, Relaxed);
                    session = Some(open);
                    wait::pause(Duration::from_millis(20));
                }
                Err(_) => wait::pause(Duration::from_millis(200)),
            }
        }
        Ok(())
    }

    fn wait_for_all_regions(&self) -> Result<()> {
        let counts = || self.by_region.each_ref().map(|count| count.load(Relaxed));
        let before = counts();
        wait::until("every region writes", LONG_TIMEOUT, || {
            let now = counts();
            Ok(Probe::when(
                now.iter().zip(before).all(|(now, before)| *now >= before + 10),
                format!("{before:?} to {now:?}"),
            ))
        })
    }
}

pub(super) fn inject(cluster: &Cluster, regions: &[Region; 3], round: usize, region: usize) -> Result<()> {
    let (victim, network) = (regions[region].primary()?, cluster.network()?);
    let outage = || wait::let_run(Duration::from_secs(5));
    match round % 4 {
        0 => victim
            .kill_server()
            .and_then(|()| outage())
            .and_then(|()| victim.launch()),
        1 => victim
            .freeze()
            .and_then(|()| outage())
            .and_then(|()| victim.thaw()),
        2 => network
            .isolate(victim.number)
            .and_then(|()| outage())
            .and_then(|()| network.heal()),
        _ => {
            let old = regions[0].primary()?;
            let target = regions[0]
                .nodes()?
                .into_iter()
                .find(|node| node.number != old.number);
            group::switch_over(old, target.context("no standby")?)
        }
    }
}

fn run(stage: &Stage) -> Result<()> {
    let (cluster, regions) = strict_with_standbys(stage, Plan::in_namespaces, SCHEMA)?;
    let acknowledged = Acknowledged::default();
    thread::scope(|scope| {
        let (cluster, acknowledged) = (&cluster, &acknowledged);
        let clients = [(1, 0), (4, 0), (5, 0), (2, 1), (3, 2)]
            .map(|(number, region)| scope.spawn(move || acknowledged.client(cluster, number, region)));
        // Each fault meets the group with standbys, and then another.
        let outcome = (0..stage.repetitions(7, 40)).try_for_each(|round| {
            let region = if round / 4 % 2 == 0 {
                0
            } else {
                stage.random(1..3) as usize
            };
            acknowledged.wait_for_all_regions()?;
            inject(cluster, &regions, round, region)
                .and_then(|()| regions[0].wait_complete())
                .with_context(|| format!("in round {round}"))
        });
        let outcome = outcome.and_then(|()| acknowledged.wait_for_all_regions());
        acknowledged.is_over.store(true, Relaxed);
        clients
            .into_iter()
            .try_for_each(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
            .and(outcome)
    })?;
    let acknowledged = acknowledged
        .names_and_jobs
        .into_inner()
        .map_err(|_| anyhow!("a client panicked"))?;
    let (names, jobs): (BTreeSet<String>, BTreeSet<String>) = acknowledged.iter().cloned().unzip();
    ensure!(
        names.len() == acknowledged.len() && jobs.len() == acknowledged.len(),
        "{} calls got {} names and {} jobs",
        acknowledged.len(),
        names.len(),
        jobs.len()
    );
    let [names, jobs] = [names, jobs].map(|all| Vec::from_iter(all).join(","));
    let check = format!(
        "SELECT (SELECT sum(balance) FROM accounts), (SELECT count(*) FROM names WHERE name IN ({names})),
                (SELECT count(*) FROM jobs WHERE is_done AND id IN ({jobs})),
                (SELECT count(*) FROM names) = (SELECT count(*) FROM jobs WHERE is_done)"
    );
    for region in &regions {
        region
            .primary()?
            .eventually(&check, &format!("1000 | {0} | {0} | t", acknowledged.len()))?;
        region.primary()?.expect(TROUBLE, "0 | 0 | 0")?;
    }
    let moves = cluster
        .node(2)?
        .text("SELECT token_number FROM ha.status_write_sets")?;
    stage.measured(format!(
        "{} transactions, {moves} moves of the token",
        acknowledged.len()
    ));
    Ok(())
}
