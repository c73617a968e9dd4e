//! Failure story: one client idles in a transaction, and a restart of the router refuses all others until it gives up on that.

use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::{PASSWORD, ROLE, connect, with_passwords};
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Node};
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{Wire, message, startup};
use crate::runner::scenario::Stage;

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(with_passwords(Plan::nodes(1), 1))?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec(&format!(
        "{ROLE}; CREATE TABLE t (a int); GRANT INSERT ON t TO app"
    ))?;
    in_place(stage, node).context("SIGUSR2")?;
    inherited(stage, node).context("a socket of systemd")?;
    stored(stage, node).context("systemd's store")?;
    successor(stage, node).context("a router that waits for the port")
}

/// Runs `work` while a client connects for one query after another, none of which may fail. `work` can wait for some more.
fn under_load(port: u16, work: impl FnOnce(&dyn Fn() -> Result<()>) -> Result<()>) -> Result<()> {
    let is_over = AtomicBool::new(false);
    let served = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_over.load(Relaxed) {
                let mut client = Wire::open(port)?;
                client.send(&[
                    &startup(0, &[("user", "app"), ("database", DATABASE)]),
                    &message(b'p', &[PASSWORD.as_bytes(), b"\0"]),
                ])?;
                client.expect("")?;
                client.check("SELECT 1", "1")?;
                served.fetch_add(1, Relaxed);
            }
            anyhow::Ok(())
        });
        let result = work(&|| {
            let before = served.load(Relaxed);
            wait::until("new clients are served", TIMEOUT, || {
                Ok(Probe::when(
                    served.load(Relaxed) > before + 2 || load.is_finished(),
                    "too few",
                ))
            })
        });
        is_over.store(true, Relaxed);
        load.join()
            .ok()
            .context("the load has panicked")?
            .context("a new client")?;
        result
    })
}

fn await_starts(router: &StandaloneRouter, count: usize) -> Result<()> {
    wait::until("the router has started again", TIMEOUT, || {
        let log = router.log();
        Ok(Probe::when(log.matches("for HTTP").count() == count, log))
    })
}

/// The first transaction ends in time, and the second never does.
fn in_place(stage: &Stage, node: &Node) -> Result<()> {
    let router = StandaloneRouter::start(stage, None, &addresses([node]), &[])?;
    let steps = |await_clients: &dyn Fn() -> Result<()>| {
        for (row, starts) in [(1, 2), (2, 3)] {
            let mut open = connect(&router)?;
            open.run(&format!("BEGIN; INSERT INTO t VALUES ({row})"))?;
            router.signal(Signal::SIGUSR2);
            await_clients()?;
            open.check("SELECT 'still open'", "still open")?;
            if row == 1 {
                open.run("COMMIT")?;
                open.expect("ERROR 57P01")?;
            }
            await_starts(&router, starts)?;
            await_clients()?;
        }
        router.await_response("/readiness", 200, "ready")
    };
    under_load(router.port, steps).map_err(|error| router.explain(error))?;
    node.expect("SELECT string_agg(a::text, ',') FROM t", "1")
}

/// The scenario keeps the socket, and passes it to each router as systemd does.
fn inherited(stage: &Stage, node: &Node) -> Result<()> {
    let program = |port| {
        let mut shell = stage.install.command("/bin/sh", None);
        shell
            .args([
                "-c",
                "LISTEN_PID=$$ LISTEN_FDS=1 exec \"$0\" \"$@\" 3<&0 </dev/null",
            ])
            .arg(stage.install.bin.join("pg_ha"))
            .stdin(OwnedFd::from(TcpListener::bind(("127.0.0.1", port))?));
        Ok(shell)
    };
    let mut router = StandaloneRouter::start_with(stage, program, None, &addresses([node]), &[])?;
    let result = under_load(router.port, |await_clients| {
        let mut open = connect(&router)?;
        open.run("BEGIN")?;
        router.signal(Signal::SIGTERM);
        router.await_response("/readiness", 503, "stopping")?;
        await_clients()?;
        open.run("COMMIT")?;
        ensure!(router.await_exit()?.success());
        router.start_again(stage)?.wait()?;
        await_clients()
    });
    result.map_err(|error| router.explain(error))
}

/// The descriptors of a message stay open until that is read.
fn stored(stage: &Stage, node: &Node) -> Result<()> {
    let name = format!("pg_ha_test {}", node.port);
    let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    systemd.set_read_timeout(Some(TIMEOUT))?;
    let program = |_| {
        let mut command = stage.install.command("pg_ha", None);
        command.env("NOTIFY_SOCKET", format!("@{name}"));
        Ok(command)
    };
    let mut router = StandaloneRouter::start_with(stage, program, None, &addresses([node]), &[])?;
    router.signal(Signal::SIGTERM);
    ensure!(router.await_exit()?.success());
    for port in router.port..router.port + 3 {
        TcpStream::connect(("127.0.0.1", port)).with_context(|| format!("port {port}"))?;
    }
    let mut text = [0; 64];
    let length = systemd.recv(&mut text)?;
    ensure!(text[..length] == *b"FDSTORE=1\nREADY=1");
    Ok(())
}

fn successor(stage: &Stage, node: &Node) -> Result<()> {
    let mut router = StandaloneRouter::start(stage, None, &addresses([node]), &[])?;
    let mut open = connect(&router)?;
    open.run("BEGIN")?;
    router.signal(Signal::SIGTERM);
    let mut old = router.start_again(stage)?;
    let mut steps = || {
        router.await_log("waiting 10 seconds")?;
        connect(&router)?.check("SELECT 1", "1")?;
        open.run("COMMIT")?;
        await_starts(&router, 2)?;
        connect(&router)?.check("SELECT 1", "1")?;
        router.await_response("/readiness", 200, "ready")
    };
    let result = steps().map_err(|error| router.explain(error));
    ensure!(old.wait()?.success());
    result
}
