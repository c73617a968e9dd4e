//! The clients whose transaction block is open when the primary is lost.

use anyhow::{Context, Result, ensure};

use super::super::wire::{SYNC, Wire, execute, message, parse, query};
use super::Shop;
use crate::harness::group;
use crate::runner::scenario::Stage;

const INSERT: &str = "INSERT INTO orders (client) VALUES (1)";
const LOST: &str = "ERROR 40001";

/// After these a rollback would leave state that no other backend has.
const STATEFUL: [&[&str]; 11] = [
    &["BEGIN", "SELECT pg_advisory_lock(1)"],
    &["BEGIN", "SELECT pg_try_advisory_lock_shared(1, 2)"],
    &["BEGIN", "DO $$ BEGIN PERFORM pg_advisory_lock(2); END $$"],
    &["BEGIN; SAVEPOINT s; SELECT pg_advisory_lock(3); ROLLBACK TO s"],
    &["BEGIN", "PREPARE p AS SELECT 1"],
    &["BEGIN", "SELECT setseed(0.5)"],
    &["BEGIN", "SET work_mem = '7MB'", "COMMIT AND CHAIN"],
    &["BEGIN", "CREATE TEMP TABLE t ()", "COMMIT AND CHAIN"],
    &[
        "BEGIN",
        "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
        "COMMIT AND CHAIN",
    ],
    &["SELECT set_config('app.a', 'x', false); COMMIT; BEGIN"],
    &["LISTEN n; COMMIT; BEGIN"],
];

/// After these it would leave none.
const STATELESS: [&[&str]; 6] = [
    &[
        "BEGIN",
        "SELECT pg_advisory_xact_lock(4), pg_advisory_unlock_all()",
    ],
    &["BEGIN", "SET work_mem = '7MB'", "CREATE TEMP TABLE t ()"],
    &["BEGIN", "DECLARE c CURSOR WITH HOLD FOR SELECT 1"],
    &["BEGIN", "SET LOCAL work_mem = '7MB'", "COMMIT AND CHAIN"],
    &[
        "BEGIN",
        "SELECT pg_advisory_lock(5), pg_advisory_unlock(5)",
        "COMMIT",
        "BEGIN",
    ],
    &["SET app.a = 'x'; COMMIT; BEGIN", "COMMIT", "BEGIN"],
];

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, |plan| plan)?;
    let old = shop.cluster.node(1)?;
    let open = |statements: &[&str]| -> Result<Wire> {
        let mut client = shop.connect(2, true)?;
        for sql in statements.iter().chain([&INSERT]) {
            client.run(sql)?;
        }
        Ok(client)
    };
    let stateful: Vec<_> = STATEFUL.into_iter().map(open).collect::<Result<_>>()?;
    let stateless: Vec<_> = STATELESS.into_iter().map(open).collect::<Result<_>>()?;
    let mut deallocating = open(&["BEGIN"])?;
    let mut closing = open(&["BEGIN"])?;
    for client in [&mut deallocating, &mut closing] {
        client.check_batch(&[&parse("a", INSERT), &parse("b", INSERT)], "11Z", "")?;
    }
    // The client has heard of this lock before any ReadyForQuery.
    let mut unsynced = shop.connect(2, true)?;
    unsynced.run("BEGIN")?;
    let lock = parse("", "SELECT pg_advisory_lock(6)");
    unsynced.send(&[&lock, &execute(""), &message(b'H', &[])])?;
    while unsynced.receive()?.context("the connection has ended")?.0 != b'C' {}

    old.kill_server()?;
    let new = group::other_primary(&shop.cluster, old)?;

    for (mut client, statements) in stateful.into_iter().zip(STATEFUL) {
        let answer = client
            .expect("ERROR 57P01")
            .with_context(|| statements.join("; "))?;
        ensure!(answer.status.is_none(), "after {statements:?} it got {answer:?}");
    }
    ensure!(unsynced.expect("ERROR 57P01")?.status.is_none());
    for (mut client, statements) in stateless.into_iter().zip(STATELESS) {
        client
            .check("SELECT 1", LOST)
            .with_context(|| statements.join("; "))?;
        client.check("ROLLBACK; SHOW work_mem", "4MB")?;
    }
    // As PDO ends a function with two prepared statements.
    for name in ["a", "b"] {
        deallocating.check(&format!("DEALLOCATE {name}"), "")?;
        closing.check_batch(&[&message(b'C', &[b"S", name.as_bytes(), b"\0"])], "3Z", "")?;
    }
    deallocating.send(&[&query("COMMIT")])?;
    closing.send(&[&parse("", "COMMIT"), &execute(""), SYNC])?;
    for mut client in [deallocating, closing] {
        ensure!(client.expect(LOST)?.status == Some('I'));
        client.check("SELECT count(*) FROM orders", "0")?;
    }
    new.expect("SELECT count(*) FROM orders", "0")
}
