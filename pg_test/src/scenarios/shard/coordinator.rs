//! Failure story: a coordinator commits on the shards what its successor does not know of; or it keeps acting on them
//! after its group may have replaced it.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::site::{Host, Site, patiently};
use super::{REAL_CITUS, bank};
use crate::faults::Direction;
use crate::harness::process;
use crate::harness::sql::Session;
use crate::harness::wait::{self, Probe};
use crate::runner::scenario::Scenario;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "shard_unconfirmed_decision",
        "after a cancel or a terminate, shards commit a transaction whose decision a failover loses",
        |stage| Site::run(stage, "c1 c2 c3 a1 b1", unconfirmed_decision),
    )
    .needs(REAL_CITUS)
    .weight(2)
    .full_only(),
    Scenario::new(
        "shard_local_tables",
        "a coordinator's crash keeps half of a transaction on a shard and a table that Citus does not manage",
        |stage| Site::run(stage, "c1 c2 c3 a1 b1", local_tables),
    )
    .needs(REAL_CITUS)
    .weight(2)
    .full_only(),
    Scenario::new(
        "shard_fenced_coordinator",
        "a coordinator that is cut off from its group writes to shards, or rolls back its successor's transactions",
        |stage| Site::run(stage, "c1 c2 c3 a1 b1", fenced),
    )
    .needs(REAL_CITUS)
    .weight(2)
    .full_only(),
];

const PREPARED: &str = "SELECT count(*) FROM pg_prepared_xacts";

/// Sets the cluster up. Returns an account of either shard group.
fn prepare(site: &Site<'_>) -> Result<[i32; 2]> {
    site.set_up("cab")?;
    let mut owner = site.owner(site.primary('c')?)?.session()?;
    bank::create(&mut owner, 2)?;
    owner.exec("CREATE TABLE on_coordinator (id int PRIMARY KEY)")?;
    let places = bank::accounts_by_place(&mut owner)?;
    let firsts: Vec<i32> = places.iter().filter_map(|ids| ids.first().copied()).collect();
    firsts
        .try_into()
        .ok()
        .context("the accounts are not on two groups")
}

/// Begins a transaction with a transfer.
fn begin_transfer(session: &mut Session, id: i32, accounts: [i32; 2]) -> Result<()> {
    session.exec("BEGIN")?;
    for (account, amount) in accounts.into_iter().zip([-7, 7]) {
        session.exec(&format!(
            "UPDATE accounts SET balance = balance + {amount} WHERE id = {account}"
        ))?;
        session.exec(&format!("INSERT INTO legs VALUES ({account}, {id}, {amount})"))?;
    }
    Ok(())
}

/// Stops the coordinator's walsenders, and commits. Returns the backend's process id, and the thread that awaits its answer.
fn commit_unconfirmed(
    coordinator: &Host<'_>,
    mut client: Session,
) -> Result<(String, JoinHandle<Result<()>>)> {
    let backend = client.text("SELECT pg_backend_pid()")?;
    for pid in coordinator.sql("SELECT pid FROM pg_stat_replication")?.lines() {
        process::signal(pid.parse()?, Signal::SIGSTOP);
    }
    let commit = thread::spawn(move || client.exec("COMMIT"));
    let waiting = format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {backend}");
    patiently("the decision waits for a standby", || {
        let event = coordinator.sql(&waiting)?;
        Ok(Probe::when(event == "SyncRep" || commit.is_finished(), event))
    })?;
    Ok((backend, commit))
}

fn local_tables(site: &Site<'_>) -> Result<()> {
    let [account, _] = prepare(site)?;
    let old = site.primary('c')?;
    let mut client = site.owner(old)?.session()?;
    client.exec("BEGIN")?;
    client.exec(&format!("INSERT INTO legs VALUES ({account}, 1, 0)"))?;
    client.exec("INSERT INTO on_coordinator VALUES (1)")?;
    let (_, commit) = commit_unconfirmed(old, client)?;
    site.host("a1")?.expect(PREPARED, "1")?;
    old.kill()?;
    let new = site.successor(old)?;
    ensure_rows!(
        commit.join().is_ok_and(|answer| answer.is_err()),
        "the lost commit was acknowledged"
    );
    site.await_nothing_prepared("cab")?;
    let halves = [new.sql("TABLE legs")?, new.sql("TABLE on_coordinator")?];
    ensure_rows!(halves == ["(no rows)"; 2], "the transaction has left {halves:?}");
    Ok(())
}

fn unconfirmed_decision(site: &Site<'_>) -> Result<()> {
    let accounts = prepare(site)?;
    let shards = [site.host("a1")?, site.host("b1")?];
    // In the first, the coordinator itself writes nothing but the decision.
    for (id, last, function) in [
        (1, "SET LOCAL synchronous_commit = off", "pg_cancel_backend"),
        (2, "INSERT INTO on_coordinator VALUES (2)", "pg_terminate_backend"),
    ] {
        let old = site.primary('c')?;
        let mut client = site.owner(old)?.session()?;
        begin_transfer(&mut client, id, accounts)?;
        client.exec(last)?;
        let (backend, commit) = commit_unconfirmed(old, client)?;
        // If the coordinator went on, this shard would be left to its successor, and the other would commit.
        shards[0].expect(
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE query LIKE 'PREPARE TRANSACTION%'",
            "1",
        )?;
        old.expect(&format!("SELECT {function}({backend})"), "t")?;
        wait::holds(
            &format!("the shards wait after {function}()"),
            Duration::from_secs(1),
            || {
                // A terminated session's client is released.
                ensure!(
                    function == "pg_terminate_backend" || !commit.is_finished(),
                    "the client has an answer"
                );
                shards.iter().try_for_each(|shard| shard.expect(PREPARED, "1"))
            },
        )?;
        old.kill()?;
        let new = site.successor(old)?;
        ensure_rows!(
            commit.join().is_ok_and(|answer| answer.is_err()),
            "the lost commit was acknowledged"
        );
        site.await_nothing_prepared("cab")?;
        let booked = bank::audit(&mut site.owner(new)?.session()?)?;
        ensure!(booked.is_empty(), "a transfer without a decision is booked");
        new.expect("SELECT count(*) FROM on_coordinator", "0")?;
        old.start()?;
        site.await_complete('c')?;
    }
    let mut client = site.owner(site.primary('c')?)?.session()?;
    begin_transfer(&mut client, 3, accounts)?;
    client.exec("COMMIT")?;
    ensure_rows!(
        bank::audit(&mut client)?.len() == 1,
        "a later transfer is missing"
    );
    Ok(())
}

/// The rows and the relations, as a shard group sees them.
fn contents(shard: &Host<'_>) -> Result<String> {
    let mut parts = Vec::new();
    for query in [
        "SELECT sum(id * balance) FROM accounts",
        "SELECT count(*) FROM legs",
        "SELECT count(*) FROM pg_attribute",
    ] {
        parts.push(shard.sql(query)?);
    }
    Ok(parts.join(", "))
}

fn fenced(site: &Site<'_>) -> Result<()> {
    let accounts @ [one, _] = prepare(site)?;
    let (old, shard) = (site.primary('c')?, site.host("a1")?);
    // Citus's own recovery would run all the time, if pg_ha let it.
    old.sql("ALTER SYSTEM SET citus.recover_2pc_interval = '100ms'")?;
    old.sql("SELECT pg_reload_conf()")?;
    let before = contents(shard)?;
    // The shards get no PREPARE for a transaction that writes to only one of them.
    let (mut two_phase, mut one_phase, mut idle) = (old.session()?, old.session()?, old.session()?);
    begin_transfer(&mut two_phase, 1, accounts)?;
    one_phase.exec("BEGIN")?;
    one_phase.exec(&format!("INSERT INTO legs VALUES ({one}, 2, 0)"))?;
    idle.exec("PREPARE write (int) AS UPDATE accounts SET balance = balance + 0 WHERE id = $1")?;
    for _ in 0..7 {
        idle.exec("EXECUTE write (400)")?;
    }

    // No member reaches another, so no successor changes the shards either.
    for (from, to) in [(1, 2), (1, 3), (2, 3)] {
        site.network.cut(from, to, Direction::BothWays)?;
    }
    old.eventually("SHOW transaction_read_only", "on")?;
    shard.sql("BEGIN; PREPARE TRANSACTION 'citus_0_4000000_1_0'")?;
    for session in [&mut two_phase, &mut one_phase] {
        ensure!(
            session.exec("COMMIT").is_err(),
            "a fenced coordinator has committed"
        );
    }
    for statement in [
        "EXECUTE write (400)",
        &format!("UPDATE accounts SET balance = 0 WHERE id = {one}"),
        "UPDATE accounts SET balance = 0",
        &format!("INSERT INTO legs VALUES ({one}, 3, 0)"),
        &format!("COPY legs FROM PROGRAM 'echo {one},4,0' (FORMAT csv)"),
        "INSERT INTO legs SELECT id, 5, 0 FROM accounts",
        "TRUNCATE accounts",
        "ALTER TABLE accounts ADD note text",
        "CREATE INDEX CONCURRENTLY ON legs (transfer)",
    ] {
        ensure!(
            idle.exec(statement).is_err(),
            "a fenced coordinator ran {statement}"
        );
    }
    wait::holds(
        "a successor's prepared transaction stays",
        Duration::from_secs(12),
        || {
            wait::pause(Duration::from_millis(200));
            shard.expect("SELECT gid FROM pg_prepared_xacts", "citus_0_4000000_1_0")
        },
    )?;
    let after = contents(shard)?;
    ensure!(after == before, "the shards had {before}, and have {after}");

    // A coordinator that may act resolves it.
    site.network.heal()?;
    site.await_complete('c')?;
    site.await_nothing_prepared("cab")?;
    let booked = bank::audit(&mut site.owner(site.primary('c')?)?.session()?)?;
    ensure_rows!(booked.is_empty(), "a refused transfer is booked");
    Ok(())
}
