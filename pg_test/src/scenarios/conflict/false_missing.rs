//! Failure story (C11): while the applier looks a row up by its index, a local update moves the row. The scan sees
//! neither version, the row is taken for missing, and the remote update is thrown away.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::forwarding::basic::read;
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "converges_c11_false_missing",
        "a row that is being updated locally is taken for missing, and the remote update of it is \
         thrown away",
        run,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "false_place",
        "a row is looked for where it was left, and another one stands there, or the table does not \
         reach that far any more",
        stale_tid,
    ),
];

fn stale_tid(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    cluster
        .everywhere("CREATE TABLE t (id serial PRIMARY KEY, v int DEFAULT 0); INSERT INTO t VALUES (1)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.subscribe(1, 2)?;
    for (meanwhile, others) in [
        ("SELECT", 0),
        ("DELETE FROM t; VACUUM t", 0),
        (
            "DELETE FROM t; VACUUM (TRUNCATE off) t; INSERT INTO t SELECT generate_series(2, 21)",
            20,
        ),
        ("UPDATE t SET id = 0, v = 0 WHERE id = 1", 21),
        ("VACUUM FULL t", 21),
    ] {
        meanwhile
            .split("; ")
            .try_for_each(|statement| cluster.node(2)?.exec(statement))?;
        for _ in 0..2 {
            cluster.node(1)?.exec("UPDATE t SET v = v + 1")?;
        }
        cluster.sync(1, 2)?;
        let wanted = format!("{} {others}", read(&cluster, 1, "SELECT v FROM t")?);
        let found = read(
            &cluster,
            2,
            "SELECT sum(v) || ' ' || count(*) FILTER (WHERE id <> 1) FROM t",
        )?;
        ensure!(found == wanted, "after {meanwhile}: {found} instead of {wanted}");
    }
    Ok(())
}

// The indexed column changes with every update, so that no update is HOT and each adds index entries.
const TABLE: &str = "CREATE TABLE hot (id int PRIMARY KEY, v bigint, pad text); CREATE INDEX ON hot (v)";
const ROWS: u64 = 20;
const HAMMERS: u64 = 2;

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(3), TABLE)?;
    add_everywhere(&cluster, "default", &["hot"])?;
    let insert = format!("INSERT INTO hot SELECT g, g, repeat('x', 50) FROM generate_series(1, {ROWS}) AS g");
    cluster.node(1)?.exec(&insert)?;
    cluster.sync_all()?;

    let (stop, updates) = (AtomicBool::new(false), AtomicU64::new(0));
    // Writers are quicker than appliers: so many updates are applied in good time on a slow machine too.
    let (seconds, most) = if stage.long { (60, 200_000) } else { (6, 6_000) };
    let outcomes: Vec<Result<()>> = thread::scope(|scope| {
        let mut running = Vec::new();
        for node in &cluster.nodes {
            for number in 0..HAMMERS {
                let seed = stage.random(0..u64::MAX) ^ number;
                let (cluster, stop, updates) = (&*cluster.database, &stop, &updates);
                running.push(scope.spawn(move || hammer(node, cluster, seed, stop, (updates, most))));
            }
        }
        let waited = wait::let_run(Duration::from_secs(seconds));
        stop.store(true, Ordering::Relaxed);
        let ended = running.into_iter().map(|thread| thread.join());
        let mut outcomes: Vec<Result<()>> = ended
            .map(|outcome| outcome.unwrap_or_else(|_| Err(anyhow!("a hammer panicked"))))
            .collect();
        outcomes.push(waited);
        outcomes
    });
    outcomes.into_iter().collect::<Result<()>>()?;
    let done = updates.load(Ordering::Relaxed);
    ensure!(
        done > 500,
        "only {done} updates in {seconds} s: too few for a race to happen"
    );

    cluster.sync_all()?;
    nothing_missing(&cluster)?;
    compare::identical(&cluster, &["hot"])?;
    let count = cluster.node(1)?.number("SELECT count(*) FROM hot")?;
    ensure_rows!(
        u64::try_from(count) == Ok(ROWS),
        "{count} of {ROWS} rows are left"
    );
    Ok(())
}

fn hammer(
    node: &Node,
    database: &str,
    seed: u64,
    stop: &AtomicBool,
    (updates, most): (&AtomicU64, u64),
) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut session = node.on(database).session()?;
    while !stop.load(Ordering::Relaxed) && updates.load(Ordering::Relaxed) < most {
        let (id, v) = (random.u64(1..=ROWS), random.u32(..));
        session.exec(&format!("UPDATE hot SET v = {v} WHERE id = {id}"))?;
        updates.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// No row was ever deleted, so a conflict of the kind "missing" or "deleted" is a false one.
fn nothing_missing(cluster: &Cluster) -> Result<()> {
    let question =
        "SELECT count(*) FROM ha.conflicts WHERE conflict_type IN ('update_missing', 'update_deleted')";
    for node in &cluster.nodes {
        let wrong = node.number(question)?;
        ensure_rows!(wrong == 0, "{} took {wrong} rows for missing", node.name);
    }
    Ok(())
}
