//! Failure story: a statement of PostgreSQL 19 runs on the wrong member, or one of its settings cuts a switchover short.

use anyhow::Result;

use super::wire::Wire;
use super::{connect, trio};
use crate::harness::group;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_postgres_19",
    "WAIT, REPACK or ON CONFLICT DO SELECT fails through the router, or a new setting breaks the group",
    scenario,
)
.needs(&[Need::Postgres(19)])];

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan.with("wal_sender_shutdown_timeout", "0"))?;
    let (primary, database) = (cluster.node(1)?, &cluster.database);
    primary.exec(
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1);
         CREATE ROLE app LOGIN SUPERUSER; ALTER ROLE app SET ha.router_split_reads = on",
    )?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM pg_roles WHERE rolname = 'app'", "1"))?;
    let mut splitter = Wire::connect(primary.router_port(), "app", database, &[])?;
    let mut reader = Wire::connect(primary.router_read_port(), "postgres", database, &[])?;
    for client in [&mut splitter, &mut reader] {
        wait::until("a read goes to a standby", TIMEOUT, || {
            Ok(
                match client.run("SELECT current_setting('in_hot_standby')")?.as_str() {
                    "on" => Probe::Ready(()),
                    other => Probe::NotYet(other.to_owned()),
                },
            )
        })?;
    }
    let insert = "INSERT INTO t VALUES (1) ON CONFLICT (id) DO SELECT RETURNING id";
    splitter.check(insert, "1")?;
    reader.check(insert, "ERROR 25006")?;
    splitter.run("REPACK t")?;
    splitter.run("REPACK (CONCURRENTLY) t")?;

    primary.exec("INSERT INTO t VALUES (2)")?;
    let wait = format!(
        "WAIT FOR LSN '{}'",
        primary.text("SELECT pg_current_wal_flush_lsn()::text")?
    );
    reader.run("BEGIN")?;
    reader.check(&wait, "success")?;
    reader.check("SELECT count(*) FROM t", "2")?;
    reader.run("COMMIT")?;
    // The read-write port leads it to the primary.
    splitter.check(&format!("{wait} WITH (MODE 'primary_flush')"), "success")?;
    splitter.check(&wait, "ERROR 55000")?;

    primary.rejects(
        "SELECT ha.parameter_set('ssl_sni', 'on')",
        &["22023"],
        &["must stay"],
    )?;
    // A switchover needs the old primary's last record.
    let second = cluster.node(2)?;
    second.expect(
        "SELECT current_setting('primary_conninfo') ~ 'wal_sender_shutdown_timeout=-1'",
        "t",
    )?;
    // The server keeps a slot for such a subscription, which would hold back vacuum from a standby.
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'pg_conflict_detection'";
    primary.exec(
        "CREATE SUBSCRIPTION s CONNECTION '' PUBLICATION p WITH (connect = false, retain_dead_tuples)",
    )?;
    primary.eventually(slots, "1")?;
    group::switch_over(primary, second)?;
    connect(&cluster, second)?.check("INSERT INTO t VALUES (3) RETURNING id", "3")?;
    primary.eventually("SELECT count(*) FROM t", "3")?;
    primary.expect(slots, "0")?;
    second.eventually(slots, "1")
}
