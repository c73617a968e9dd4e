//! Failure story: a driver prepares each batch of rows as a statement of its own, and the pool's backends keep them all.
//! Or a few clients prepare so much that the router aborts.

use anyhow::{Context, Result, ensure};

use super::standalone::{ROLE, with_passwords};
use super::wire::{SYNC, Wire, execute, message, parse};
use super::{connect, single};
use crate::harness::cluster::Plan;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_statement_memory",
        "a pooled backend grows with every large statement that a client has prepared",
        scenario,
    )
    .full_only(),
    Scenario::new(
        "router_memory_limit",
        "a few clients' statements abort a router that has 256 MB",
        limit,
    ),
];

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

/// Prepares statements of so many kilobytes, which no other client has. Returns whether the client is still served.
fn prepare(client: &mut Wire, names: impl Iterator<Item = String>, kilobytes: usize) -> Result<bool> {
    for name in names {
        let text = format!(
            "SELECT '{name}' /* {} {} */",
            client.key.escape_ascii().to_string().replace(['*', '/'], ""),
            " ".repeat(kilobytes << 10)
        );
        // The router may end the connection while this is on its way.
        _ = client.send(&[&parse(&name, &text), SYNC]);
        let answer = client.answer()?;
        if answer.tags != "1Z" {
            ensure!(answer.lines == ["ERROR 54000"], "it got {answer:?}");
            return Ok(false);
        }
    }
    Ok(true)
}

fn limit(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(with_passwords(Plan::nodes(1), 1))?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec(ROLE)?;
    for resource in ["as", "data"] {
        let mut limited = stage.install.command("/usr/bin/prlimit", None);
        limited
            .arg(format!("--{resource}={}", 256 << 20))
            .arg(stage.install.bin.join("pg_ha"));
        let router = StandaloneRouter::start_with(stage, |_| Ok(limited), None, &addresses([node]), &[])?;
        fill(|| router.log_in(router.port, "app", &cluster.database, "secret"))
            .map_err(|error| router.explain(error).context(resource))?;
    }
    Ok(())
}

fn fill(connect: impl Fn() -> Result<Wire>) -> Result<()> {
    let mut bystander = connect()?;
    let names = |count: usize| (0..count).map(|number| format!("s{number}"));

    let mut clients = Vec::new();
    for is_served in [true, false, false] {
        let mut client = connect()?;
        ensure!(
            prepare(&mut client, names(5), 11 << 10)? == is_served,
            "client {}",
            clients.len()
        );
        clients.push(client);
    }
    clients[0].check_batch(&[&execute("s0")], "2DCZ", "s0")?;
    // Its list would take several times its statements.
    clients[0].check("TABLE pg_prepared_statements", "ERROR 54000")?;

    // What those had is free again. Unnamed statements count too.
    let mut clients: Vec<_> = (0..150).map(|_| connect()).collect::<Result<_>>()?;
    for client in &mut clients {
        prepare(client, [String::new()].into_iter(), 1020)?;
    }
    let mut served = 0;
    for client in &mut clients {
        served += usize::from(client.run("").is_ok());
    }
    ensure!((80..125).contains(&served), "{served} clients are left");
    ensure!(prepare(&mut bystander, names(100), 1)?);
    Ok(())
}
