//! Requests that run no statement leave the outcome of a commit known.

use anyhow::{Result, ensure};

use super::super::unconfirmed::{Stalled, await_waiting};
use super::super::wire::{SYNC, message, query};
use super::Shop;
use crate::harness::group;
use crate::runner::scenario::Stage;

const INSERT: &str = "INSERT INTO orders (client) VALUES (1)";

/// What Bun's client sends behind each simple query.
fn flush_and_sync() -> Vec<u8> {
    [&message(b'H', &[]), SYNC].concat()
}

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, |plan| plan)?;
    let old = shop.cluster.node(1)?;
    let harmless = [
        (flush_and_sync(), "Z"),
        ([&message(b'C', &[b"Sgone\0"]), SYNC].concat(), "3Z"),
        (query("-- ping"), "IZ"),
    ];
    let mut clients = Vec::new();
    for _ in &harmless {
        let mut client = shop.connect(2, true)?;
        client.run("BEGIN")?;
        client.run(INSERT)?;
        clients.push(client);
    }
    // The standbys read the commits from their sockets once the primary is gone.
    let receivers = Stalled::receivers(&shop.cluster)?;
    for (client, (request, _)) in clients.iter_mut().zip(&harmless) {
        client.send(&[&[&request[..], &query("COMMIT"), request].concat()])?;
    }
    await_waiting(old, "SyncRep", clients.len())?;
    old.kill_server()?;
    drop(receivers);
    let new = group::other_primary(&shop.cluster, old)?;
    let mut committed = 0;
    for (mut client, (_, tags)) in clients.into_iter().zip(harmless) {
        let answers = [client.answer()?, client.answer()?, client.answer()?];
        let [before, commit, after] = &answers;
        let is_known = commit.tags == "CZ" || commit.lines == ["ERROR 40001"];
        ensure!(
            before.tags == tags && is_known && after.tags == tags,
            "it got {answers:?}"
        );
        committed += usize::from(commit.tags == "CZ");
        client.check("SELECT 1", "1")?;
    }
    new.expect("SELECT count(*) FROM orders", &committed.to_string())
}
