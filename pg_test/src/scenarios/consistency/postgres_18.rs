//! Guards against a kind of key or column of PostgreSQL 18 that the applier cannot handle.

use anyhow::Result;

use super::support::{TROUBLE, fails, groups};
use crate::harness::cluster::Plan;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "postgres_18_temporal_key",
        "rows with a key WITHOUT OVERLAPS are not found, or overlapping ones leave the groups different",
        temporal_key,
    )
    .needs(&[Need::Postgres(18)]),
    Scenario::new(
        "postgres_18_virtual_check",
        "a CHECK constraint on a virtual generated column makes the applier fail",
        virtual_check,
    )
    .needs(&[Need::Postgres(18)]),
    Scenario::new(
        "postgres_18_not_null",
        "a null below a NOT NULL constraint that is NOT VALID stops a copy or a rewrite",
        not_null,
    )
    .needs(&[Need::Postgres(18)]),
];

const BOOKINGS: &str = "
    CREATE TABLE bookings (room int4range, days int4multirange, guest text, PRIMARY KEY (room, days WITHOUT OVERLAPS));
    INSERT INTO bookings VALUES ('[1,2)', '{[1,5)}', 'a'), ('[1,2)', '{[5,9)}', 'b'), ('[2,3)', '{[1,2),[8,9)}', 'c')";

fn temporal_key(stage: &Stage) -> Result<()> {
    let cluster = groups(stage, Plan::nodes(2), BOOKINGS)?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    let expect = |wanted: &str| {
        cluster.sync_all()?;
        let rows = "SELECT string_agg(days || ' ' || guest, ', ' ORDER BY room, days) FROM bookings";
        cluster.expect_all(rows, wanted)
    };
    first.exec(
        "UPDATE bookings SET days = '{[1,3)}' WHERE guest = 'a';
         INSERT INTO bookings VALUES ('[1,2)', '{[3,5)}', 'd');
         UPDATE bookings SET guest = 'e' WHERE guest = 'd';
         DELETE FROM bookings WHERE guest = 'b'",
    )?;
    expect("{[1,3)} a, {[3,5)} e, {[1,2),[8,9)} c")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")?;

    disable(&cluster, first, second)?;
    disable(&cluster, second, first)?;
    first.exec(
        "UPDATE bookings SET guest = 'earlier' WHERE guest = 'a';
         INSERT INTO bookings VALUES ('[1,2)', '{[10,12)}', 'earlier'), ('[1,2)', '{[20,22)}', 'earlier');
         DELETE FROM bookings WHERE guest = 'c'",
    )?;
    // The index keeps only the outer bounds of a multirange, so it takes the last of these rows for the deleted one.
    second.exec(
        "UPDATE bookings SET guest = 'same row' WHERE guest = 'a';
         INSERT INTO bookings VALUES ('[1,2)', '{[10,12)}', 'same key'), ('[1,2)', '{[21,23)}', 'overlap');
         DELETE FROM bookings WHERE guest = 'c';
         INSERT INTO bookings VALUES ('[2,3)', '{[1,9)}', 'same bounds')",
    )?;
    enable(first, second)?;
    enable(second, first)?;
    expect("{[1,3)} same row, {[3,5)} e, {[10,12)} same key, {[21,23)} overlap, {[1,9)} same bounds")?;
    cluster.expect_all(
        "SELECT (SELECT count(*) FROM ha.exceptions), (SELECT count(*) FROM ha.waiting_rows)",
        "0 | 1",
    )
}

fn virtual_check(stage: &Stage) -> Result<()> {
    // The applier leaves out the second constraint, and so compiles the first itself.
    let schema = "
        CREATE TABLE t (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (id * 2) VIRTUAL CHECK (twice < 100));
        ALTER TABLE t ADD CHECK (id > 0) NOT VALID";
    let cluster = groups(stage, Plan::nodes(2), schema)?;
    cluster
        .node(1)?
        .exec("INSERT INTO t VALUES (1); UPDATE t SET id = 2")?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT twice FROM t", "4")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

fn not_null(stage: &Stage) -> Result<()> {
    let schema = "
        CREATE TABLE t (id int PRIMARY KEY, a int); INSERT INTO t VALUES (1, NULL), (2, 2);
        ALTER TABLE t ADD CONSTRAINT filled NOT NULL a NOT VALID";
    let cluster = groups(stage, Plan::nodes(2), schema)?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    first.exec("ALTER TABLE t ADD drawn float8 DEFAULT random()")?;
    cluster.sync_all()?;
    let rows = "SELECT string_agg(t::text, ' ' ORDER BY id) FROM t";
    let wanted = first.text(rows)?;
    second.expect(rows, &wanted)?;

    second.exec("SELECT ha.sub_resync_table('sub_n2_n1', 't')")?;
    second.expect("SELECT ha.sub_wait_for_sync('sub_n2_n1', '60 s')", "t")?;
    second.expect(rows, &wanted)?;
    fails(&mut second.session()?, "INSERT INTO t VALUES (3, NULL)", "23502")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}
