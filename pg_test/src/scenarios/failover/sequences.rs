//! Failure story: a client gets a value that another transaction has logged ahead. That record has not reached a standby
//! when the primary dies, and the new one hands the value out again.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use postgres::{Config, NoTls};

use crate::harness::node::Node;
use crate::harness::sql::Session;
use crate::harness::{group, process, sql};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_fence_sequences",
    "a new primary hands out values of a sequence that clients have got already",
    run,
)
.full_only()];

/// Has a transaction that stays open log a new sequence ahead. Returns its session, and the position before that record.
fn log_ahead(primary: &Node, table: &str) -> Result<(Session, String)> {
    primary.exec(&format!("CREATE TABLE {table} (id serial)"))?;
    let mut open = primary.session()?;
    let before = open.text("SELECT pg_current_wal_insert_lsn()")?;
    open.exec(&format!("BEGIN; INSERT INTO {table} DEFAULT VALUES"))?;
    Ok((open, before))
}

fn run(stage: &Stage) -> Result<()> {
    let plan = group::plan(3)
        .with("wal_writer_delay", "4s")
        .with("autovacuum", "off");
    let cluster = group::start(stage, plan)?;
    let primary = cluster.node(1)?;
    primary.exec("SELECT ha.config_set('sync_strict', 'on')")?;
    let mut config = Config::new();
    config
        .host_path(&primary.directory)
        .port(primary.port)
        .user("postgres")
        .dbname(&primary.database);
    let mut client = config.connect(NoTls)?;
    client.batch_execute("CREATE TEMPORARY TABLE scratch (id bigint)")?;

    // The last statement of each draws, in the extended protocol.
    for (table, before, draw) in [
        ("autocommit", "", "SELECT nextval('$')"),
        ("block", "BEGIN", "SELECT nextval('$')"),
        ("nested", "", "DO 'BEGIN PERFORM nextval(''$''); END'"),
        ("unlogged_row", "", "INSERT INTO scratch VALUES (nextval('$'))"),
    ] {
        let (_open, logged) = log_ahead(primary, table)?;
        client.batch_execute(before)?;
        client.execute(&draw.replace('$', &format!("{table}_id_seq")), &[])?;
        let is_confirmed = primary.text(&format!(
            "SELECT max(flush_lsn) > '{logged}' FROM pg_stat_replication"
        ))?;
        ensure_rows!(
            is_confirmed == "t",
            "{table}: no standby has the sequence's record"
        );
        client.batch_execute("ROLLBACK")?;
    }

    // Without standbys, only what would hand a value out waits, and it can be canceled.
    primary.exec("CREATE TABLE waiting (id serial); CREATE UNLOGGED SEQUENCE unlogged")?;
    let senders = primary.rows("SELECT pid FROM pg_stat_replication")?;
    let senders: Vec<u32> = senders
        .iter()
        .flatten()
        .flatten()
        .map(|pid| pid.parse())
        .collect::<Result<_, _>>()?;
    let signal = |signal| senders.iter().for_each(|pid| process::signal(*pid, signal));
    signal(Signal::SIGSTOP);
    let mut writer = primary.session()?;
    writer.exec("SET statement_timeout = '1s'")?;
    writer.exec("BEGIN; INSERT INTO waiting DEFAULT VALUES RETURNING id; SELECT count(*) FROM waiting")?;
    primary.expect("SELECT nextval('unlogged')", "1")?;
    let drawn = writer.exec("SELECT nextval('waiting_id_seq')");
    signal(Signal::SIGCONT);
    let error = drawn
        .err()
        .as_ref()
        .and_then(sql::server_error)
        .context("a draw has not waited")?;
    ensure!(
        error.sqlstate == "57014",
        "a draw has failed with {}",
        error.full_text()
    );

    let (_open, _) = log_ahead(primary, "orders")?;
    let mut other = primary.session()?;
    for wanted in 2..=11 {
        ensure!(other.number("SELECT nextval('orders_id_seq')")? == wanted);
    }
    primary.kill_server()?;
    let next = group::other_primary(&cluster, primary)?.number("SELECT nextval('orders_id_seq')")?;
    ensure_rows!(next > 11, "the new primary hands out {next} again");
    Ok(())
}
