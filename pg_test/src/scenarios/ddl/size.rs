//! Guards against a large schema that fills the lock table, or makes each new partition cost as much as all others.

use anyhow::{Result, ensure};

use super::support::all_equal;
use crate::harness::cluster::Plan;
use crate::harness::sql::Session;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "ddl_large_schema",
    "adopting a table takes more than two locks, or a new partition locks the others",
    run,
)
.full_only()];

/// More sequences than one request has.
const SCHEMA: &str = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id);
    DO $$ BEGIN FOR n IN 1..210 LOOP
        EXECUTE format('CREATE TABLE t%s (id serial PRIMARY KEY); INSERT INTO t%1$s VALUES (100)', n);
    END LOOP; END $$";

/// Commits a statement, and returns how many of the user's objects it has locked.
fn locked(session: &mut Session, statement: &str) -> Result<i64> {
    session.exec(&format!("BEGIN; {statement}"))?;
    let count = session.number(
        "SELECT count(DISTINCT coalesce(relation, objid)) FROM pg_locks
          WHERE pid = pg_backend_pid() AND (relation IN (SELECT oid FROM pg_class WHERE relnamespace = 'public'::regnamespace)
                                            OR classid = 'pg_trigger'::regclass)",
    )?;
    session.exec("COMMIT").map(|()| count)
}

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    cluster.everywhere(SCHEMA)?;
    cluster.mesh()?;
    let mut session = cluster.node(1)?.session()?;
    let count = locked(&mut session, "SELECT ha.set_schema_mode('automatic')")?;
    ensure!(count <= 2 * 210 + 2, "{count} locks for 210 tables");
    cluster.expect_all(
        "SELECT count(*) FROM ha.status_sequences WHERE kind = 'interleaved' AND nextval(relation) > 100",
        "210",
    )?;

    let mut partition = |n| {
        locked(
            &mut session,
            &format!("CREATE TABLE p{n} PARTITION OF p FOR VALUES IN ({n})"),
        )
    };
    let counts: Vec<i64> = (1..=5).map(&mut partition).collect::<Result<_>>()?;
    ensure!(counts[1] == counts[4], "new partitions take {counts:?} locks");
    cluster.sync_all()?;
    cluster
        .node(2)?
        .exec("INSERT INTO p VALUES (1), (5); DELETE FROM p5")?;
    all_equal(&cluster)
}
