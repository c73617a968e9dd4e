//! Failure story: a consumer that polls its slot with SQL functions gets a commit that no standby has, and a failover then
//! discards it.

use std::thread;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;

use super::edited_settings::WaitingCommit;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process, sql};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_sql_consumer",
    "pg_logical_slot_get_changes() or a function like it returns a commit that no standby has",
    run,
)
.full_only()];

fn inserts(function: &str) -> String {
    format!(
        "SELECT count(*) FROM pg_logical_slot_{function}('polled', NULL, NULL) WHERE strpos(data::text, \
         CASE WHEN pg_typeof(data) = 'text'::regtype THEN 'INSERT' ELSE encode('INSERT', 'hex') END) > 0"
    )
}

fn run(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let primary = cluster.node(1)?;
    primary.exec("SELECT ha.config_set('sync_strict', 'on')")?;
    primary.exec("SELECT pg_create_logical_replication_slot('polled', 'test_decoding')")?;
    primary.exec("INSERT INTO acknowledged VALUES (1)")?;
    primary.expect(&inserts("peek_changes"), "1")?;

    let mut senders = Vec::new();
    for pid in primary.rows("SELECT pid FROM pg_stat_replication")? {
        senders.push(pid.into_iter().flatten().next().context("no pid")?.parse()?);
    }
    for pid in &senders {
        process::signal(*pid, Signal::SIGSTOP);
    }
    let _unconfirmed = WaitingCommit::start(primary, "INSERT INTO acknowledged VALUES (2)")?;
    let mut impatient = primary.session()?;
    impatient.exec("SET statement_timeout = '500ms'")?;
    for function in [
        "peek_changes",
        "peek_binary_changes",
        "get_changes",
        "get_binary_changes",
    ] {
        let answer = impatient.text(&inserts(function));
        let error = answer.as_ref().err().and_then(sql::server_error);
        ensure_rows!(
            error.is_some_and(|error| error.sqlstate == "57014"),
            "{function} has not waited: {answer:?}"
        );
    }

    // The canceled calls have consumed nothing.
    let mut patient = primary.session()?;
    let pid = patient.number("SELECT pg_backend_pid()")?;
    let call = thread::spawn(move || patient.text(&inserts("get_changes")));
    let state = format!("SELECT state FROM pg_stat_activity WHERE pid = {pid}");
    primary.eventually(&state, "active")?;
    for pid in &senders {
        process::signal(*pid, Signal::SIGCONT);
    }
    wait::until("the call returns", TIMEOUT, || {
        Ok(Probe::when(call.is_finished(), "it waits"))
    })?;
    let count = call.join().ok().context("the session panicked")??;
    ensure_rows!(count == "2", "the consumer has got {count} rows");
    Ok(())
}
