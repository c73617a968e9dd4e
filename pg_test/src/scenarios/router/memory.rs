//! Failure story: a driver prepares each batch of rows as a statement of its own, and the pool's backends keep them all.

use anyhow::{Context, Result, ensure};

use super::wire::{Wire, execute, message, parse};
use super::{connect, single};
use crate::harness::cluster::Plan;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_statement_memory",
    "a pooled backend grows with every large statement that a client has prepared",
    scenario,
)
.full_only()];

const INSERTS: usize = 100;
/// What the router's own hooks and directives may add to a backend.
const ALLOWANCE: u64 = 1 << 20;

fn memory(client: &mut Wire) -> Result<u64> {
    Ok(client
        .run("SELECT sum(total_bytes) FROM pg_backend_memory_contexts")?
        .parse()?)
}

/// Prepares and runs inserts of 1,000 rows, each under its number.
fn insert(client: &mut Wire, closes: bool) -> Result<()> {
    for number in 0..INSERTS {
        let rows: Vec<_> = (0..1000)
            .map(|row| format!("({number}, {row}, 'row {row}')"))
            .collect();
        let (name, text) = (
            number.to_string(),
            format!("INSERT INTO t VALUES {}", rows.join(", ")),
        );
        client.check_batch(&[&parse(&name, &text), &execute(&name)], "12CZ", "")?;
        if closes {
            client.check_batch(&[&message(b'C', &[b"S", name.as_bytes(), b"\0"])], "3Z", "")?;
        }
    }
    Ok(())
}

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = single(stage, Plan::nodes(1).with("ha.router_pool_size", "1"))?;
    let node = cluster.node(1)?;
    cluster.everywhere("CREATE UNLOGGED TABLE t (a int, b int, c text)")?;
    let mut direct = Wire::connect(node.port, "postgres", &cluster.database, &[])?;
    let (mut a, mut b) = (connect(&cluster, node)?, connect(&cluster, node)?);
    let pid = b.run("SELECT pg_backend_pid()")?;

    insert(&mut direct, true)?;
    insert(&mut a, true)?;
    let (plain, pooled) = (memory(&mut direct)?, memory(&mut b)?);
    ensure!(
        pooled < plain + ALLOWANCE,
        "closed statements leave {pooled} bytes, and directly {plain}"
    );

    insert(&mut direct, false)?;
    insert(&mut a, false)?;
    let (all, pooled) = (memory(&mut direct)?, memory(&mut b)?);
    ensure!(
        pooled < all / 3,
        "open statements take {pooled} bytes, and directly {all}"
    );
    a.check_batch(&[&execute("0")], "2CZ", "")
        .context("a statement whose copy was closed")?;
    b.check("SELECT count(*) FROM t WHERE a = 0", "5000")?;

    drop(a);
    node.eventually("SELECT count(*) FROM ha.status_router_clients", "1")?;
    let pooled = memory(&mut b)?;
    ensure!(
        pooled < plain + ALLOWANCE,
        "a client that has gone leaves {pooled} bytes"
    );
    b.check("SELECT pg_backend_pid()", &pid).map(drop)
}
