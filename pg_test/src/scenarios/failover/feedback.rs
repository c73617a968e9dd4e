//! Failure story: the primary keeps the row versions of a second's updates for its standbys, and every update of a hot row
//! reads them; or it removes those that a standby's query needs.

use anyhow::{Result, bail};

use crate::harness::group;
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_feedback",
    "a busy standby's horizon waits for the walreceiver's interval, passes a query, or outlasts hot_standby_feedback",
    run,
)
.full_only()];

const XMIN: &str = "(SELECT xmin FROM pg_replication_slots WHERE active)";

/// Each commit waits for the standby's status update.
fn update_often(primary: &Node) -> Result<()> {
    primary.exec("DO $$ BEGIN FOR i IN 1..300 LOOP UPDATE hot SET n = n + 1; COMMIT; PERFORM pg_sleep(0.001); END LOOP; END $$")
}

fn set_feedback(standby: &Node, value: &str) -> Result<()> {
    standby.exec(&format!("ALTER SYSTEM SET hot_standby_feedback = {value}"))?;
    standby.exec("SELECT pg_reload_conf()")
}

/// Writes until the standby's slot has passed this transaction.
fn advance_past(primary: &Node, xid: &str) -> Result<()> {
    for _ in 0..20 {
        update_often(primary)?;
        if primary.text(&format!("SELECT age({XMIN}) < age('{xid}'::xid)"))? == "t" {
            return Ok(());
        }
    }
    bail!("the standby's horizon has not passed transaction {xid}")
}

fn run(stage: &Stage) -> Result<()> {
    // The walreceiver itself then reports only after a reload.
    let plan = group::plan(2).with("wal_receiver_status_interval", "1h");
    let cluster = group::start(stage, plan.with("max_standby_streaming_delay", "0"))?;
    let (primary, standby) = (cluster.node(1)?, cluster.node(2)?);
    primary.exec("CREATE TABLE hot AS SELECT 0 AS n")?;
    set_feedback(standby, "on")?;
    primary.eventually(&format!("SELECT {XMIN} IS NOT NULL"), "t")?;
    update_often(primary)?;
    advance_past(primary, &primary.text("SELECT pg_current_xact_id()::xid")?)?;

    let mut reader = standby.session()?;
    reader.exec("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
    let before = reader.text("SELECT n FROM hot")?;
    update_often(primary)?;
    primary.exec("VACUUM (TRUNCATE false) hot")?;
    let end = primary.text("SELECT pg_current_wal_flush_lsn()")?;
    standby.eventually(&format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t")?;
    let after = reader.text("SELECT n FROM hot")?;
    ensure_rows!(
        before == after,
        "the query's row has changed from {before} to {after}"
    );
    reader.exec("COMMIT")?;
    advance_past(primary, &primary.text("SELECT pg_current_xact_id()::xid")?)?;

    set_feedback(standby, "off")?;
    primary.eventually(&format!("SELECT {XMIN} IS NULL"), "t")?;
    update_often(primary)?;
    primary.expect(&format!("SELECT {XMIN} IS NULL"), "t")?;
    primary.eventually(
        "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name ~ 'feedback'",
        "0",
    )
}
