//! Failure story: a repair overwrites a row that an application has just written, revives one that it has just deleted,
//! or gives a row a version that beats later changes.

use std::thread;

use anyhow::{Result, anyhow, ensure};

use super::table_diff::{mesh, plant};
use crate::harness::sql;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "table_repair_races",
        "a repair undoes a write or a delete that commits while it runs, on the source or on the repaired node",
        races,
    )
    .full_only(),
    Scenario::new(
        "table_repair_unique",
        "a repair fails with 23505 or 23P01, because rows have exchanged their values",
        exchanged_values,
    )
    .full_only(),
];

fn races(stage: &Stage) -> Result<()> {
    let table = "CREATE TABLE t (id int PRIMARY KEY, v text); SELECT ha.repset_add_table('default', 't')";
    let cluster = mesh(stage, 2, |_| table.to_owned())?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t SELECT generate_series(1, 4), 'right'")?;
    cluster.sync_all()?;
    plant(two, "UPDATE t SET v = 'damaged'; DELETE FROM t WHERE id = 3")?;

    // The repair confirms all four differences, and then waits for this transaction.
    let mut writer = two.session()?;
    writer.exec("BEGIN; UPDATE t SET v = 'written on n2' WHERE id = 1")?;
    thread::scope(|scope| {
        let repair = scope.spawn(|| {
            one.expect(
                "SELECT key ->> 'id', action FROM ha.table_repair('t', 'n1', false) ORDER BY 1",
                "1 | skip: changed meanwhile\n2 | skip: changed meanwhile\n3 | skip: changed meanwhile\n4 | update",
            )
        });
        let waiting =
            "SELECT count(*) FROM pg_stat_activity WHERE query ~ 'repair_rows' AND wait_event_type = 'Lock'";
        let raced = two.eventually(waiting, "1").and_then(|()| {
            one.exec("UPDATE t SET v = 'written on n1' WHERE id = 2; DELETE FROM t WHERE id = 3")
        });
        writer.exec("COMMIT")?;
        raced.and(repair.join().map_err(|_| anyhow!("the repair panicked"))?)
    })?;

    cluster.sync_all()?;
    let rows = "1 | written on n2\n2 | written on n1\n4 | right";
    cluster.expect_all("SELECT * FROM t ORDER BY id", rows)?;
    let written = "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin)) FROM t WHERE id = 4";
    two.expect(
        "SELECT extract(epoch FROM v.committed_at) FROM ha.row_versions v JOIN t ON t.xmin = v.holds_for WHERE id = 4",
        &one.session()?.text(written)?,
    )
}

fn exchanged_values(stage: &Stage) -> Result<()> {
    let tables = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; SET ROLE app;
        CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, a int NOT NULL UNIQUE, b text, r int4range, note text,
                        EXCLUDE USING gist (r WITH &&));
        CREATE UNIQUE INDEX ON t (lower(b));
        CREATE TABLE child (id int PRIMARY KEY REFERENCES t ON DELETE CASCADE); RESET ROLE;
        SELECT ha.repset_add_table('default', 't'), ha.repset_add_table('default', 'child')";
    let cluster = mesh(stage, 2, |_| tables.to_owned())?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "INSERT INTO t (a, b, r) SELECT g, 'b' || g, int4range(g, g + 1) FROM generate_series(1, 6000) g;
         INSERT INTO child VALUES (1), (2)",
    )?;
    cluster.sync_all()?;
    let swap = "UPDATE t SET a = -a WHERE id < 3; UPDATE t SET a = 3 + a WHERE id < 3";
    let sum = "SELECT count(*), sum(hashtext(t::text)), (SELECT count(*) FROM child) FROM t";
    let repair = |source: &str, wanted: &str| -> Result<()> {
        let call = format!(
            "SELECT action, count(*) FROM ha.table_repair('t', {source}, false) GROUP BY 1 ORDER BY 1"
        );
        let before = sql::show(&one.rows(sum)?);
        one.expect(&call, wanted)?;
        cluster.sync_all()?;
        cluster.expect_all(sum, &before)
    };

    // Without a source, the newer rows win.
    one.exec("SELECT ha.repset_remove_table('default', 't')")?;
    one.exec("UPDATE t SET b = NULL WHERE id IN (7, 8); UPDATE t SET b = 'b' || 15 - id WHERE id IN (7, 8)")?;
    one.exec("SELECT ha.repset_add_table('default', 't')")?;
    repair("NULL", "update | 2")?;

    for (changes, wanted) in [
        (swap, "update | 2"),
        // A cycle in an expression index, beside a row that needs no other.
        (
            "UPDATE t SET b = NULL WHERE id < 4; UPDATE t SET b = 'B' || id % 3 + 1 WHERE id < 4; UPDATE t SET note = 'x' WHERE id = 9",
            "update | 4",
        ),
        // An exclusion constraint; a new row takes the value of a changed one, and that the value of a deleted one.
        (
            "UPDATE t SET r = NULL WHERE id < 3; UPDATE t SET r = int4range(3 - id, 4 - id) WHERE id < 3;
             DELETE FROM t WHERE id = 5; UPDATE t SET a = 5 WHERE id = 6; INSERT INTO t (a) VALUES (6)",
            "delete | 1\ninsert | 1\nupdate | 3",
        ),
        // One cycle through all rows, which are more than a batch.
        (
            "UPDATE t SET a = -a; UPDATE t SET a = -a % 6000 + 1",
            "update | 6000",
        ),
    ] {
        plant(one, changes)?;
        repair("'n1'", wanted)?;
    }

    // What a failed build has left is no constraint.
    let mut report = two.session()?;
    report.exec("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
    let mut build = two.session()?;
    build.exec("SET lock_timeout = '1s'")?;
    ensure!(
        build
            .exec("CREATE UNIQUE INDEX CONCURRENTLY ON t (note)")
            .is_err(),
        "the index was built"
    );
    drop(report);
    plant(one, "UPDATE t SET note = 'x' WHERE id = 10")?;
    repair("'n1'", "update | 1")?;

    // A constraint that the source's rows do not satisfy.
    two.exec("CREATE UNIQUE INDEX ON t (note) WHERE id > 100")?;
    plant(one, "UPDATE t SET note = 'y' WHERE id IN (101, 102)")?;
    one.rejects(
        "SELECT ha.table_repair('t', 'n1', false)",
        &["23505"],
        &["do not satisfy"],
    )?;
    two.expect("SELECT count(*) FROM t", "6000")
}
