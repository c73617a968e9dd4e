//! Failure story: each client has a name and a statement of its own, and the router keeps a little of each.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::single;
use super::wire::{Wire, execute, message, parse, startup};
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Node};
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_login_memory",
    "a router grows with every login that has a name and a statement of its own",
    scenario,
)
.full_only()];

const HBA: &str =
    "local all postgres trust\nhost all remote 127.0.0.1/32 password\nhost all all 127.0.0.1/32 trust\n";
const CLIENTS: usize = 4;
/// What the allocator may add after the first quarter of the logins, in kB.
const ALLOWANCE: u64 = 384;

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = single(
        stage,
        Plan::nodes(1).node(1, |spec| spec.hba = Some(HBA.to_owned())),
    )?;
    let node = cluster.node(1)?;
    // The server checks each login of a standalone router, and SCRAM would take most of the time.
    node.exec(
        "CREATE ROLE local LOGIN; SET password_encryption = md5; CREATE ROLE remote LOGIN PASSWORD 'secret'",
    )?;

    stays_flat(stage, members_router(node)?, node.router_port(), "local", 100_000)
        .context("a member's router")?;
    let router = StandaloneRouter::start(stage, None, &addresses([node]), &[])?;
    stays_flat(
        stage,
        router.pid(),
        router.port,
        "remote",
        stage.repetitions(4000, 100_000),
    )
    .context("a standalone router")
}

fn members_router(node: &Node) -> Result<u32> {
    let postmaster = testkit::server::postmaster(&node.data())
        .context("no postmaster")?
        .to_string();
    for entry in fs::read_dir("/proc")?.flatten() {
        let line = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        if let [_, "serve", _, pid, ..] = line.split('\0').collect::<Vec<_>>()[..]
            && pid == postmaster
        {
            return Ok(entry.file_name().to_string_lossy().parse()?);
        }
    }
    anyhow::bail!("the server has no router")
}

/// Its own resident memory in kB, without the pages of its program.
fn memory(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .context("no RssAnon")?;
    Ok(line.trim_end_matches("kB").trim().parse()?)
}

fn visit(port: u16, role: &str, number: usize) -> Result<()> {
    let name = format!("client {number}");
    let mut client = Wire::open(port)?;
    client.send(&[&startup(
        0,
        &[
            ("user", role),
            ("database", DATABASE),
            ("application_name", &name),
        ],
    )])?;
    if role == "remote" {
        client.send(&[&message(b'p', &[b"secret\0"])])?;
    }
    client.expect("")?;
    let text = format!("SELECT {number} /* {} */", name.repeat(50));
    client.check_batch(
        &[&parse(&name, &text), &execute(&name)],
        "12DCZ",
        &number.to_string(),
    )
}

fn stays_flat(stage: &Stage, pid: u32, port: u16, role: &str, count: usize) -> Result<()> {
    let mut sizes = vec![memory(pid)?];
    for quarter in 0..4 {
        let numbers = quarter * count / 4..(quarter + 1) * count / 4;
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|index| {
                    let mut own = numbers.clone().skip(index).step_by(CLIENTS);
                    scope.spawn(move || own.try_for_each(|number| visit(port, role, number)))
                })
                .collect();
            clients
                .into_iter()
                .try_for_each(|client| client.join().ok().context("a client has panicked")?)
        })?;
        sizes.push(memory(pid)?);
    }
    stage.measured(format!(
        "kB at each quarter of {count} logins of \"{role}\": {sizes:?}"
    ));
    ensure!(
        sizes[4] <= sizes[1] + ALLOWANCE,
        "kB at each quarter of {count} logins: {sizes:?}"
    );
    Ok(())
}
