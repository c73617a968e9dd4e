//! Frozen rows after the transaction counter has wrapped around.

use anyhow::{Result, ensure};

use super::special_cases::{cut_all, heal_all};
use crate::harness::cluster::Plan;
use crate::harness::install::run;
use crate::harness::node::{Node, Stop};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "frozen_rows_after_wraparound",
    "a frozen row takes the commit time of the transaction that reuses its xmin, and beats a newer change",
    wraparound,
)
.full_only()];

/// The transaction that writes the rows, in the first epoch.
const WRITER: u32 = 3000;

/// Commits empty transactions until `xid` of the current epoch is used.
fn consume_up_to(node: &Node, xid: u32) -> Result<()> {
    let mut session = node.session()?;
    session.exec("SET synchronous_commit = off")?;
    session.exec(&format!(
        "DO $$ BEGIN WHILE txid_current() % 4294967296 < {xid} LOOP COMMIT; END LOOP; END $$"
    ))
}

fn freeze_all(node: &Node) -> Result<()> {
    for database in node
        .on("postgres")
        .rows("SELECT datname FROM pg_database")?
        .concat()
        .into_iter()
        .flatten()
    {
        node.on(&database).exec("VACUUM FREEZE")?;
    }
    Ok(())
}

/// Freezes all databases, and restarts the server with its transaction counter moved forward.
fn advance(node: &Node, epoch: u32, xid: u32) -> Result<()> {
    freeze_all(node)?;
    node.stop(Stop::Fast)?;
    // The server expects the current segment of pg_xact to exist: 32 pages of 32,768 transactions.
    let segment = node.data().join(format!("pg_xact/{:04X}", xid >> 20));
    std::fs::write(&segment, vec![0; 32 * 8192])?;
    node.install.chown_to_server(&segment)?;
    let (epoch, xid) = (epoch.to_string(), xid.to_string());
    let mut reset = node.install.command("pg_resetwal", None);
    reset.args([
        "-e",
        &epoch,
        "-x",
        &xid,
        "-u",
        &xid,
        "-c",
        &format!("{xid},{xid}"),
    ]);
    run(reset.arg(node.data()))?;
    node.start()
}

fn wraparound(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("autovacuum", "off")
            .with("ha.exception_auto_retry", "on"),
    )?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let tables = [
        "old",
        "frozen",
        "clustered",
        "vacuumed",
        "refilled",
        "emptied",
        "rewritten",
    ];
    for table in tables {
        cluster.everywhere(&format!("CREATE TABLE {table} (id int PRIMARY KEY, v text)"))?;
    }
    consume_up_to(one, WRITER - 1)?;
    cluster.everywhere(
        "INSERT INTO old VALUES (1, 'old'), (2, 'old'); INSERT INTO frozen TABLE old; INSERT INTO clustered TABLE old;
         INSERT INTO vacuumed TABLE old UNION VALUES (3, 'old'), (4, 'old');
         INSERT INTO refilled TABLE old; INSERT INTO emptied TABLE old; INSERT INTO rewritten TABLE old",
    )?;
    one.on("postgres")
        .exec("ALTER DATABASE template0 ALLOW_CONNECTIONS true")?;
    advance(one, 0, 1_500_000_000)?;
    advance(one, 0, 3_000_000_000)?;
    advance(one, 1, 1000)?;
    // Otherwise an anti-wraparound VACUUM would start at any moment.
    freeze_all(one)?;
    add_everywhere(&cluster, "default", &tables)?;
    cluster.mesh()?;

    cut_all(&cluster)?;
    two.exec(
        "UPDATE old SET v = 'n2' WHERE id = 1; DELETE FROM old WHERE id = 2;
         UPDATE frozen SET v = 'n2'; UPDATE clustered SET v = 'n2'",
    )?;
    two.exec(
        "UPDATE vacuumed SET v = 'n2' WHERE id = 1; DELETE FROM vacuumed WHERE id = 2;
         UPDATE vacuumed SET id = 5 WHERE id = 3",
    )?;
    two.exec("UPDATE rewritten SET v = 'n2'")?;
    two.exec("TRUNCATE refilled")?;
    two.exec("TRUNCATE emptied")?;
    consume_up_to(one, WRITER + 100)?;
    let committed = two.text("SELECT pg_xact_commit_timestamp(xmin) FROM old")?;
    let misdated = format!("SELECT count(*) FROM old WHERE pg_xact_commit_timestamp(xmin) > '{committed}'");
    ensure!(one.number(&misdated)? == 2, "the rows' xmin was not reused");
    // Rows that are newer keep their versions, though they are frozen at once.
    one.exec("UPDATE frozen SET v = 'n1'; UPDATE clustered SET v = 'n1'")?;
    one.exec("VACUUM FREEZE frozen")?;
    one.exec("VACUUM FULL clustered")?;
    // Nothing on this node tells these rows from the ones that were just frozen.
    one.exec("VACUUM vacuumed, emptied, rewritten")?;
    one.exec("ALTER TABLE rewritten ALTER v TYPE text USING v || ''")?;
    one.exec("INSERT INTO refilled VALUES (3, 'n1')")?;
    heal_all(&cluster)?;
    one.eventually(
        "SELECT relation, operation FROM ha.exceptions WHERE state = 'pending'",
        "public.emptied | TRUNCATE",
    )?;
    cluster.expect_all("SELECT id || '=' || v FROM old", "1=n2")?;
    cluster.expect_all(
        "SELECT string_agg(id || '=' || v, ' ' ORDER BY id) FROM vacuumed",
        "1=n2 4=old 5=old",
    )?;
    cluster.expect_all("SELECT DISTINCT v FROM rewritten", "n2")?;
    cluster.expect_all("TABLE refilled", "3 | n1")?;
    cluster.expect_all(
        "SELECT DISTINCT v FROM (TABLE frozen UNION ALL TABLE clustered) rows",
        "n1",
    )?;
    // The way out that the exception names.
    one.exec("DELETE FROM emptied")?;
    one.expect("SELECT ok FROM ha.exception_retry()", "t")
}
