//! Failure story: a repair overwrites a row that an application has just written, revives one that it has just deleted,
//! or gives a row a version that beats later changes.

use std::thread;

use anyhow::{Result, anyhow};

use super::table_diff::{mesh, plant};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "table_repair_races",
    "a repair undoes a write or a delete that commits while it runs, on the source or on the repaired node",
    races,
)];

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
