//! Failure story: Citus keeps the address of a former primary; or a shard group's switchover does not wait for the
//! coordinator's clients, or waits for a coordinator that is gone.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use postgres::{Client, NoTls};

use super::stand_in::{Groups, Members};
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::Session;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "shard_addresses",
        "after a kill, a freeze or a switchover, also in two groups at once, Citus has a former primary's address",
        addresses,
    )
    .needs(&[Need::Compiler]).full_only(),
    Scenario::new(
        "shard_drain",
        "a shard group's switchover does not wait for the coordinator's clients, or waits for a dead coordinator",
        drain,
    )
    .needs(&[Need::Compiler]).full_only(),
];

const PORTS: &str = "SELECT array_agg(nodeport ORDER BY nodeid) FROM pg_dist_node";

fn addresses(stage: &Stage) -> Result<()> {
    const GROUPS: [Members; 2] = [1..=3, 4..=6];
    let all = Groups::start(stage, &GROUPS, |plan| plan)?;
    all.shard(4)?;
    let [coordinator, shard] = &GROUPS;
    // All members that run have the primaries' addresses, and the coordinator has resolved its transactions there.
    let followed = || {
        let primaries = [all.primary(coordinator)?, all.primary(shard)?];
        let ports = format!("{{{},{}}}", primaries[0].port, primaries[1].port);
        for node in all
            .cluster
            .nodes
            .iter()
            .filter(|node| node.is_running() && !node.is_frozen())
        {
            node.eventually(PORTS, &ports)?;
        }
        primaries[0].eventually(
            &format!("SELECT count(*) > 0 FROM recoveries WHERE ports = '{ports}'"),
            "t",
        )?;
        primaries[0].eventually(
            "SELECT string_agg(primary_name, ' ' ORDER BY group_name) FROM ha.status_shard_groups",
            &format!("{} {}", primaries[0].name, primaries[1].name),
        )?;
        Ok::<_, anyhow::Error>(primaries)
    };
    let old = all.primary(shard)?;
    group::switch_over(old, all.cluster.node(5)?)?;
    old.eventually("SELECT pg_is_in_recovery()", "t")?;
    all.await_complete(shard)?;

    // Neither successor has heard of the other.
    let [killed, frozen] = followed()?;
    ensure!(
        frozen.number == 5,
        "{} is the primary after the switchover",
        frozen.name
    );
    frozen.freeze()?;
    killed.kill_server()?;
    let successors = followed()?;
    // The former primaries come back with old addresses, and one of them takes itself for the primary at first.
    frozen.thaw()?;
    killed.start()?;
    GROUPS
        .iter()
        .try_for_each(|members| all.await_complete(members))?;
    let [last, old] = followed()?;
    ensure!(
        [last.number, old.number] == successors.map(|node| node.number),
        "a former primary has taken over again"
    );
    last.expect(
        &format!(
            "SELECT count(*) FROM ha.events WHERE kind = 'shard_primary_changed' AND details->>'primary' = '{}'",
            old.name
        ),
        "1",
    )?;

    old.kill_server()?;
    followed().map(drop)
}

fn through_router(node: &Node) -> Result<Session> {
    let dsn = format!(
        "host=127.0.0.1 port={} user=postgres dbname={}",
        node.router_port(),
        node.database
    );
    wait::until("the router accepts clients", TIMEOUT, || {
        Ok(Probe::Ready(Session::of(
            Client::connect(&dsn, NoTls)?,
            &node.name,
        )))
    })
}

fn drain(stage: &Stage) -> Result<()> {
    const SHARD: Members = 3..=4;
    let all = Groups::start(stage, &[1..=2, SHARD], |plan| {
        plan.with("ha.router", "transaction")
            .with("ha.switchover_drain_timeout", "1min")
    })?;
    all.shard(3)?;
    let node = |number| all.cluster.node(number);
    let (coordinator, standby, first, second) = (node(1)?, node(2)?, node(3)?, node(4)?);
    let keeps_waiting = |primary: &Node| {
        wait::holds(
            "the switchover waits for the coordinator's client",
            Duration::from_secs(1),
            || primary.expect("SHOW transaction_read_only", "off"),
        )
    };

    // The router of the coordinator's standby counts too.
    let (mut open, mut later) = (through_router(standby)?, through_router(coordinator)?);
    open.exec("BEGIN; SELECT 1")?;
    thread::scope(|scope| {
        let switchover = scope.spawn(|| group::switch_over(first, second));
        // A client that is held gets its answer only when the address is the new one.
        let held = scope.spawn(|| {
            let wanted = format!("{{{},{}}}", coordinator.port, second.port);
            let mut longest = Duration::ZERO;
            wait::until("the client sees the new address", TIMEOUT, || {
                let started = Instant::now();
                let ports = later.text(PORTS)?;
                let took = started.elapsed();
                longest = longest.max(took);
                Ok(if ports == wanted {
                    Probe::Ready((took, longest))
                } else {
                    Probe::NotYet(ports)
                })
            })
        });
        let waited = keeps_waiting(first).and_then(|()| keeps_waiting(first));
        open.exec("COMMIT")?;
        waited?;
        switchover
            .join()
            .map_err(|_| anyhow!("the switchover panicked"))??;
        let (last, longest) = held.join().map_err(|_| anyhow!("the client panicked"))??;
        ensure!(
            last == longest && last > Duration::from_millis(500),
            "the client was not held until the address changed: it waited {longest:?}, but {last:?} for the new one"
        );
        Ok(())
    })?;
    all.await_complete(&SHARD)?;

    open.exec("BEGIN; SELECT 1")?;
    thread::scope(|scope| {
        let switchover = scope.spawn(|| group::switch_over(second, first));
        let waited = keeps_waiting(second);
        let since = Instant::now();
        standby.kill_server()?;
        coordinator.kill_server()?;
        waited?;
        switchover
            .join()
            .map_err(|_| anyhow!("the switchover panicked"))??;
        first.eventually("SHOW transaction_read_only", "off")?;
        let took = since.elapsed();
        stage.measured(format!(
            "switchover ended {} ms after the coordinator's death",
            took.as_millis()
        ));
        ensure!(
            took < Duration::from_secs(30),
            "the drain waited {took:?} for a dead coordinator"
        );
        Ok(())
    })
}
