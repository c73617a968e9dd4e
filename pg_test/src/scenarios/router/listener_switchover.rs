//! Failure story: a switchover disconnects a listener, or a listener stays connected although it has missed a notification.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use super::listeners::SHARED;
use super::unconfirmed::Stalled;
use super::wire::Wire;
use super::{connect, reconfigure, trio};
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_listen_switchover",
    "a listener misses a notification at a switchover, or is disconnected without need",
    scenario,
)
.full_only()];

fn listener(cluster: &Cluster, node: &Node, role: &str) -> Result<Wire> {
    let mut client = Wire::connect(node.router_port(), role, &cluster.database, &[])?;
    client.run("LISTEN n").map(|_| client)
}

/// Makes the next member the primary, and returns it.
pub(super) fn switch<'a>(cluster: &'a Cluster, primary: &Node) -> Result<&'a Node> {
    group::switch_over(primary, cluster.node(primary.number % 3 + 1)?)?;
    let new = group::other_primary(cluster, primary)?;
    group::wait_complete(cluster).map(|()| new)
}

fn expect_notified(primary: &Node, listeners: &mut [Wire]) -> Result<()> {
    primary.exec("NOTIFY n, 'here'")?;
    for client in listeners {
        ensure!(client.notification()? == "here");
    }
    Ok(())
}

fn expect_disconnected(client: &mut Wire) -> Result<()> {
    ensure!(client.expect("ERROR 57P01")?.status.is_none());
    Ok(())
}

fn scenario(stage: &Stage) -> Result<()> {
    // A loaded machine must not cut the drain short.
    let cluster = trio(stage, |plan| plan.with("ha.switchover_drain_timeout", "60s"))?;
    let first = cluster.node(1)?;
    first.exec("CREATE ROLE app LOGIN; CREATE TABLE sent (sender int, number int)")?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM sent", "0"))?;
    let listeners = cluster
        .nodes
        .iter()
        .map(|node| listener(&cluster, node, "postgres"));
    let mut listeners = listeners.collect::<Result<Vec<_>>>()?;
    let primary = under_load(&cluster, &mut listeners, stage.repetitions(3, 20)).context("under load")?;

    // One router has an open transaction that outlasts the drain, and one listener's role cannot log in again.
    cluster.on_all(|node| reconfigure(node, &[("ha.switchover_drain_timeout", "500ms")]))?;
    listeners[0].run("BEGIN; SELECT 1")?;
    let mut locked_out = listener(&cluster, first, "app")?;
    primary.exec("ALTER ROLE app NOLOGIN")?;
    let primary = switch(&cluster, primary)?;
    expect_disconnected(&mut locked_out).context("a listener that cannot follow")?;
    listeners[0].check("SELECT 1", "ERROR 40001")?;
    listeners[0].run("ROLLBACK")?;
    expect_notified(primary, &mut listeners).context("beside a long transaction")?;

    fenced(&cluster, primary).context("a closed fence")?;
    expect_notified(primary, &mut listeners).context("after a short fence")?;

    listeners.remove(primary.number - 1);
    primary.kill_server()?;
    listeners
        .iter_mut()
        .try_for_each(expect_disconnected)
        .context("after a crash")
}

/// Sends numbers, each with a row, until it is stopped. Only a direct client may lose its connection.
fn send(cluster: &Cluster, sender: usize, is_done: &AtomicBool) -> Result<()> {
    let node = cluster.node(sender % 3 + 1)?;
    let mut routed = (sender < 3).then(|| connect(cluster, node)).transpose()?;
    let mut direct = None;
    for number in (0..).take_while(|_| !is_done.load(Relaxed)) {
        let sql = format!("INSERT INTO sent VALUES ({sender}, {number}); NOTIFY n, '{sender} {number}'");
        if let Some(client) = &mut routed {
            client.run(&sql)?;
        } else {
            let client = direct.take().map_or_else(
                || Wire::connect(node.port, "postgres", &cluster.database, &[]),
                Ok,
            );
            direct = client
                .and_then(|mut client| client.run(&sql).map(|_| client))
                .ok();
        }
        wait::pause(Duration::from_millis(match (&routed, &direct) {
            (Some(_), _) => 20,
            (_, Some(_)) => 1,
            _ => 200,
        }));
    }
    Ok(())
}

/// Each listener must get exactly the notifications of the rows that exist, and all in the same order.
fn under_load<'a>(cluster: &'a Cluster, listeners: &mut [Wire], switchovers: usize) -> Result<&'a Node> {
    let (is_done, mut primary) = (&AtomicBool::new(false), cluster.node(1)?);
    thread::scope(|scope| {
        // One sender for each router, and two for each server's own port.
        let senders: Vec<_> = (0..9)
            .map(|sender| scope.spawn(move || send(cluster, sender, is_done)))
            .collect();
        let result = (0..switchovers).try_for_each(|_| {
            let count = || primary.number("SELECT count(*) FROM sent");
            let before = count()?;
            wait::until("the load goes on", TIMEOUT, || {
                Ok(Probe::when(count()? > before + 30, ""))
            })?;
            primary = switch(cluster, primary)?;
            listeners
                .iter_mut()
                .try_for_each(|client| client.check("SELECT pg_listening_channels()", "n").map(drop))
        });
        is_done.store(true, Relaxed);
        let joined = senders
            .into_iter()
            .map(|sender| sender.join().map_err(|_| anyhow!("a sender has panicked"))?);
        result.and(joined.collect::<Result<()>>())
    })?;
    let rows =
        connect(cluster, primary)?.run("SELECT sender || ' ' || number FROM sent ORDER BY sender, number")?;
    listeners
        .iter_mut()
        .try_for_each(|client| client.run("").map(drop))?;
    let mut heard = listeners[0].notifications.clone();
    ensure_rows!(
        listeners.iter().all(|client| client.notifications == heard),
        "the listeners got different notifications"
    );
    heard.sort_by_key(|payload| payload.as_bytes()[0]);
    let difference = heard
        .iter()
        .map(String::as_str)
        .zip(rows.lines())
        .find(|(heard, row)| heard != row);
    ensure_rows!(
        heard.len() == rows.lines().count() && difference.is_none(),
        "{} notifications for {} rows; the first difference is {difference:?}",
        heard.len(),
        rows.lines().count()
    );
    primary.expect(SHARED, "3")?;
    Ok(primary)
}

/// A transaction that only notifies must not pass it.
fn fenced(cluster: &Cluster, primary: &Node) -> Result<()> {
    const CONTROLLER: &str = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha controller'";
    primary.exec("SELECT ha.pause()")?;
    let mut direct = Wire::connect(primary.port, "postgres", &cluster.database, &[])?;
    let others = cluster.nodes.iter().filter(|node| node.number != primary.number);
    let stalled = others.map(|node| Stalled::new(std::slice::from_ref(node), CONTROLLER));
    let stalled = stalled.collect::<Result<Vec<_>>>()?;
    primary.eventually("SHOW transaction_read_only", "on")?;
    direct.check("NOTIFY n, 'fenced'", "ERROR 25006")?;
    direct.check(
        "DO $$ BEGIN PERFORM pg_notify('n', 'fenced'); END $$",
        "ERROR 25006",
    )?;
    direct.check("SELECT 1", "1")?;
    drop(stalled);
    primary.eventually("SHOW transaction_read_only", "off")?;
    primary.exec("SELECT ha.resume()")
}
