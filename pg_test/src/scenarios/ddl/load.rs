//! Guards against rows that cross DDL on their way: lost, quarantined, or failing in the application.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};

use super::support::{all_equal, run, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "ddl_under_load",
    "a migration fails writers, or leaves their rows different",
    under_load,
)
.full_only()];

pub(super) const SCHEMA: &str = "CREATE TABLE hot (id int PRIMARY KEY, n int); INSERT INTO hot VALUES (1, 0);
                      CREATE TABLE items (id serial PRIMARY KEY, v int, old int)";

/// It reads the altered table before it writes to it, and meanwhile holds a row that all nodes update.
const TRANSACTION: &str =
    "BEGIN; UPDATE hot SET n = n + 1; SELECT max(id) FROM items; INSERT INTO items (v) VALUES (1);
                           UPDATE items SET v = v + 1 WHERE id = (SELECT min(id) FROM items); COMMIT;
                           SELECT pg_sleep(0.01)";

const MIGRATIONS: &[&str] = &[
    "ALTER TABLE items ADD flag int DEFAULT 5 NOT NULL",
    "ALTER TABLE items ADD note text DEFAULT 'x'; ALTER TABLE items ALTER note DROP DEFAULT",
    "ALTER TABLE items RENAME old TO older; UPDATE items SET older = id",
    "ALTER TABLE items ALTER id TYPE bigint",
    "ALTER TABLE items DROP older",
    "ALTER TABLE items ALTER v SET NOT NULL; CREATE INDEX ON items (v)",
    "ALTER TABLE items ADD token uuid DEFAULT gen_random_uuid()",
    "ALTER TABLE items ADD UNIQUE (token); CREATE TABLE child (id int PRIMARY KEY, item bigint REFERENCES items)",
    "DROP TABLE child",
];

/// Runs the migrations on each of the first `nodes` in turn, while all of them write.
pub(super) fn migrate_beside_writers(cluster: &Cluster, nodes: usize) -> Result<()> {
    let (stop, commits) = (AtomicBool::new(false), AtomicU64::new(0));
    let write = |number| -> Result<()> {
        let mut session = cluster.node(number)?.session()?;
        while !stop.load(Relaxed) {
            session.exec(TRANSACTION)?;
            commits.fetch_add(1, Relaxed);
        }
        Ok(())
    };
    let migrate = || -> Result<()> {
        for (index, migration) in MIGRATIONS.iter().enumerate() {
            let wanted = commits.load(Relaxed) + 9;
            wait::until("the writers go on", TIMEOUT, || {
                Ok(Probe::when(commits.load(Relaxed) >= wanted, "not yet"))
            })?;
            run(cluster, index % nodes + 1, migration)?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let writers: Vec<_> = (1..=nodes)
            .map(|number| scope.spawn(move || write(number)))
            .collect();
        let migrated = migrate();
        stop.store(true, Relaxed);
        for writer in writers {
            writer.join().map_err(|_| anyhow!("a writer panicked"))??;
        }
        migrated
    })?;
    all_equal(cluster)?;
    cluster
        .node(2)?
        .expect("SELECT count(*) FROM items", &commits.load(Relaxed).to_string())
}

fn under_load(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), SCHEMA)?;
    migrate_beside_writers(&cluster, 3)?;
    tightening(&cluster)?;
    let start = Instant::now();
    run(&cluster, 1, "ALTER TABLE items ADD last int")?;
    cluster.on_all(|node| node.exec("SELECT last FROM items LIMIT 1"))?;
    stage.measured(format!(
        "ALTER TABLE visible on three nodes after {} ms",
        start.elapsed().as_millis()
    ));
    all_equal(&cluster)
}

/// SET NOT NULL sees a NULL that another node has committed and not delivered yet. Other tables take writes meanwhile.
fn tightening(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    run(cluster, 1, "CREATE TABLE tight (id int PRIMARY KEY, v int)")?;
    cluster.sync_all()?;
    disable(cluster, two, one)?;
    two.exec("INSERT INTO tight VALUES (1, NULL)")?;
    let outcome = thread::scope(|scope| {
        let alter = scope.spawn(|| run(cluster, 1, "ALTER TABLE tight ALTER v SET NOT NULL"));
        two.eventually(
            "SELECT count(*) FROM pg_locks WHERE relation = 'tight'::regclass AND granted",
            "1",
        )?;
        two.exec("UPDATE hot SET n = 0")?;
        enable(two, one)?;
        alter.join().map_err(|_| anyhow!("the session panicked"))
    })?;
    let state = outcome
        .err()
        .as_ref()
        .and_then(sql::server_error)
        .map(|error| error.sqlstate);
    ensure!(
        state.as_deref() == Some("23502"),
        "SET NOT NULL ended with {state:?}"
    );
    two.exec("INSERT INTO tight VALUES (2, NULL)")
}
