//! Failure story: two members return that a forced promotion has left behind. Their read ports answer with the lost commits,
//! or one that was removed takes itself back.

use std::time::Duration;

use anyhow::{Result, anyhow};

use super::trio;
use super::wire::{Wire, startup};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, http};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_left_behind",
    "members that have missed a forced promotion serve its lost commits, or return after their removal",
    run,
)
.full_only()];

const ROWS: &str = "SELECT string_agg(id::text, ',' ORDER BY id) FROM acknowledged";

fn run(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan.with("ha.http", "on"))?;
    let old = [cluster.node(1)?, cluster.node(2)?];
    let new = cluster.node(3)?;
    new.kill_server()?;
    old[0].exec("INSERT INTO acknowledged VALUES (1)")?;
    old.iter().try_for_each(|node| node.kill_server())?;
    new.start()?;
    wait::until("n3 is promoted", TIMEOUT, || {
        new.exec("SELECT ha.promote(force => true)").map(Probe::Ready)
    })?;
    new.eventually("SHOW transaction_read_only", "off")?;
    new.exec("INSERT INTO acknowledged VALUES (2)")?;

    old.iter().try_for_each(|node| node.start())?;
    for node in old {
        node.eventually("SELECT count(*) FROM ha.events WHERE kind = 'left_behind'", "1")?;
        node.eventually("SELECT pg_is_in_recovery()", "t")?;
    }
    for node in old {
        await_read(node, &cluster.database, "2")?;
    }

    new.exec("SELECT ha.node_drop('n2')")?;
    new.rejects("SELECT ha.rejoin('n2')", &["42704"], &["not a member"])?;
    std::thread::scope(|scope| {
        let rejoin = scope.spawn(|| new.exec("SELECT ha.rejoin('n1', discard => true)"));
        let watched = watch_rejoin(old[0], &cluster.database);
        rejoin
            .join()
            .map_err(|_| anyhow!("the call panicked"))?
            .and(watched)
    })?;
    old[0].eventually(ROWS, "2")?;
    new.exec(&format!("SELECT ha.standby_create('n2', '{}')", old[1].dsn()))?;
    old[1].eventually(ROWS, "2")?;
    group::wait_complete(&cluster)?;

    // An ordinary member is removed, and keeps running.
    new.exec("SELECT ha.node_set('n1', 'nosync', 'on')")?;
    wait::until("n1 is dropped", TIMEOUT, || {
        new.exec("SELECT ha.node_drop('n1')").map(Probe::Ready)
    })?;
    old[0].eventually("SELECT count(*) FROM ha.events WHERE kind = 'left'", "1")?;
    new.exec("INSERT INTO acknowledged VALUES (3)")?;
    await_read(old[0], &cluster.database, "2,3")
}

/// Until a member is rewound, neither its read port nor its health check leads to its lost commits.
fn watch_rejoin(node: &Node, database: &str) -> Result<()> {
    let pause = Duration::from_millis(5);
    wait::poll("the member is rewound", TIMEOUT, pause, || {
        let is_advertised = http::get(node, "/replica").is_ok_and(|response| response.status == 200);
        let own = node.text(ROWS).unwrap_or_default();
        let reader = Wire::connect(node.router_read_port(), "postgres", database, &[]);
        let routed = reader.and_then(|mut reader| reader.run(ROWS)).unwrap_or_default();
        Ok(if routed == "1" || is_advertised && own == "1" || own == "2" {
            Probe::Ready((is_advertised, own, routed))
        } else {
            Probe::NotYet(own)
        })
    })
    .and_then(|(is_advertised, own, routed)| {
        ensure_rows!(
            routed != "1" && own == "2",
            "with the rows {own}, the read port gives {routed:?}, and /replica passes: {is_advertised}"
        );
        Ok(())
    })
}

/// Waits until the read port gives the group's rows, or refuses.
fn await_read(node: &Node, database: &str, wanted: &str) -> Result<()> {
    wait::until(
        "the read port leads to the new primary, or refuses",
        TIMEOUT,
        || {
            let hello = startup(0, &[("user", "postgres"), ("database", database)]);
            let mut reader = Wire::open(node.router_read_port())?;
            if reader.ask(&[&hello])?.lines == ["ERROR 57P03"] {
                return Ok(Probe::Ready(()));
            }
            reader.check(ROWS, wanted).map(|_| Probe::Ready(()))
        },
    )
}
