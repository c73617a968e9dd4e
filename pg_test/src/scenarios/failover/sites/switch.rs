//! Failure story: a planned switch of sites gives clients errors, leaves votes at the old site, or skips changes for a
//! logical consumer. One that was withdrawn still happens, or leaves writes depending on the link.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use postgres::{Config, NoTls};

use super::{Layout, Sites};
use crate::faults::in_namespace;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::client::Writer;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "sites_switch_under_load",
        "a switch of sites gives a router's client an error, or a logical consumer misses a row",
        under_load,
    )
    .needs(&[Need::Root])
    .weight(2)
    .full_only(),
    Scenario::new(
        "sites_switch_withdrawn",
        "a canceled switch of sites goes on or leaves its votes behind, or a scheduled one never happens",
        withdrawn,
    )
    .needs(&[Need::Root])
    .full_only(),
];

const VOTERS: &str = "SELECT string_agg(node_name, ' ' ORDER BY node_name) FROM ha.status WHERE votes";
const CHANGES: &str = "SELECT substring(data FROM 'INSERT: id\\[bigint\\]:(\\d+)') \
                         FROM pg_logical_slot_get_changes('consumer', NULL, NULL) WHERE data LIKE '%INSERT: id%'";

/// A session of a member's router, from that member's host.
fn through_router(sites: &Sites, name: &str) -> Result<Session> {
    let node = sites.node(name)?;
    let mut config = Config::new();
    config.host(&node.address).port(node.router_port());
    config.user("postgres").dbname(&node.database);
    in_namespace(sites.cluster.network()?.namespace(node.number)?, || {
        wait::until(&format!("the router of {name} answers"), TIMEOUT, || {
            Ok(Probe::Ready(Session::of(config.connect(NoTls)?, name)))
        })
    })
}

/// The clients' common state. They never reconnect, so any error ends them.
#[derive(Default)]
struct Load {
    stop: AtomicBool,
    /// The last id that was drawn.
    drawn: AtomicI64,
}

impl Load {
    /// Writes until it is stopped. Returns the longest time that a transaction took.
    fn write(&self, session: &mut Session) -> Result<Duration> {
        let mut longest = Duration::ZERO;
        while !self.stop.load(Relaxed) {
            let (id, start) = (self.drawn.fetch_add(1, Relaxed) + 1, Instant::now());
            session.exec(&format!("BEGIN; INSERT INTO acknowledged (id) VALUES ({id})"))?;
            session.exec("COMMIT")?;
            longest = longest.max(start.elapsed());
            wait::pause(Duration::from_millis(20));
        }
        Ok(longest)
    }

    fn wait_for_more(&self) -> Result<()> {
        let wanted = self.drawn.load(Relaxed) + 20;
        wait::until("the clients write", TIMEOUT, || {
            Ok(Probe::when(self.drawn.load(Relaxed) >= wanted, "they do not"))
        })
    }
}

/// Takes the slot's changes. A new primary may repeat some.
fn consume(session: &mut Session, seen: &mut BTreeSet<i64>) -> Result<()> {
    for id in session.rows(CHANGES)?.into_iter().flatten().flatten() {
        seen.insert(id.parse()?);
    }
    Ok(())
}

fn under_load(stage: &Stage) -> Result<()> {
    let layout = Layout {
        routers: true,
        ..Layout::new(3, 3)
    };
    // A loaded machine must not cut the drain short.
    let sites = Sites::start_with(stage, layout, |plan| {
        plan.with("ha.switchover_drain_timeout", "60s")
    })?;
    let first = sites.node("e1")?;
    first.exec("SELECT pg_create_logical_replication_slot('consumer', 'test_decoding')")?;
    let mut clients = [through_router(&sites, "e2")?, through_router(&sites, "w2")?];
    let mut consumer = through_router(&sites, "e3")?;
    let (load, mut seen) = (Load::default(), BTreeSet::new());

    thread::scope(|scope| {
        let (load, seen, consumer) = (&load, &mut seen, &mut consumer);
        let writers = clients
            .each_mut()
            .map(|client| scope.spawn(move || load.write(client)));
        let reader = scope.spawn(move || -> Result<()> {
            while !load.stop.load(Relaxed) {
                consume(consumer, seen)?;
                wait::pause(Duration::from_millis(500));
            }
            Ok(())
        });
        let switched = there_and_back(stage, &sites, load);
        load.stop.store(true, Relaxed);
        for (writer, site) in writers.into_iter().zip(["east", "west"]) {
            let longest = writer.join().map_err(|_| anyhow!("a client panicked"))?;
            let longest = longest.with_context(|| format!("the client in the {site}; {switched:?}"))?;
            stage.measured(format!(
                "the longest transaction in the {site}: {} ms",
                longest.as_millis()
            ));
        }
        let read = reader.join().map_err(|_| anyhow!("the consumer panicked"))?;
        read.with_context(|| format!("the consumer; {switched:?}"))?;
        switched
    })?;

    consume(&mut consumer, &mut seen)?;
    let written = load.drawn.load(Relaxed);
    let missed: Vec<i64> = (1..=written).filter(|id| !seen.contains(id)).collect();
    ensure_rows!(missed.is_empty(), "the consumer has missed {missed:?}");
    for node in sites.with_data() {
        node.eventually("SELECT count(*) FROM acknowledged", &written.to_string())?;
    }
    first.expect(
        "SELECT string_agg(node_name, ' ' ORDER BY epoch) FROM ha.history",
        "e1 w3 e1",
    )
}

/// The first target is not the relay, and the second switch is asked for at the site that it aims at.
fn there_and_back(stage: &Stage, sites: &Sites, load: &Load) -> Result<()> {
    for (asked, target, voters) in [("e2", "w3", "w1 w2 w3"), ("e3", "e1", "e1 e2 e3")] {
        load.wait_for_more()?;
        let primary = sites.wait_steady()?;
        primary.eventually("SELECT bool_and(ready) FROM ha.status_regions", "t")?;
        let start = Instant::now();
        let answer = sites
            .node(asked)?
            .text(&format!("SELECT ha.switchover('{target}')"))?;
        ensure!(answer.contains(&format!("\"{target}\" is primary")), "{answer}");
        let switched = start.elapsed().as_millis();
        sites.node(target)?.eventually(VOTERS, voters)?;
        let narrowed = start.elapsed().as_millis();
        stage.measured(format!(
            "{target} is primary after {switched} ms, and its site alone votes after {narrowed} ms"
        ));
    }
    load.wait_for_more()?;
    sites.wait_steady().map(drop)
}

/// Asks for a switch to w1, and withdraws it as soon as it has begun. Returns the error of the session that asked.
fn withdraw(primary: &Node, how: &str) -> Result<sql::ServerError> {
    let begun = "SELECT count(*) FROM ha.events WHERE message LIKE 'giving votes to the region%'";
    primary.eventually("SELECT bool_and(ready) FROM ha.status_regions", "t")?;
    let before = primary.number(begun)?;
    let mut session = primary.session()?;
    session.exec("SET application_name = asker")?;
    let asking = thread::spawn(move || session.text("SELECT ha.switchover('w1')"));
    primary.eventually(begun, &(before + 1).to_string())?;
    primary.rejects(
        "SELECT ha.config_set('failover_scope', 'group')",
        &["55000"],
        &["during a switchover"],
    )?;
    primary.exec(how)?;
    match asking.join().map_err(|_| anyhow!("the session panicked"))? {
        Ok(answer) => Err(anyhow!("the switch went on: {answer}")),
        Err(error) => sql::server_error(&error).ok_or(error),
    }
}

/// With a single voter at home, each move of a vote needs the link. A slow one leaves time to withdraw the switch.
fn withdrawn(stage: &Stage) -> Result<()> {
    let layout = Layout {
        round_trip: Duration::from_millis(300),
        ..Layout::new(1, 3)
    };
    let sites = Sites::start(stage, layout)?;
    let (first, target) = (sites.node("e1")?, sites.node("w1")?);
    let writer = Writer::start(&sites.cluster);
    first.rejects("SELECT ha.switchover()", &["55000"], &["name a standby there"])?;

    for (how, sqlstate) in [
        ("SELECT ha.switchover(at => 'infinity')", "55000"),
        (
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE application_name = 'asker'",
            "57014",
        ),
    ] {
        let error = withdraw(first, how).context(how)?;
        ensure!(error.sqlstate == sqlstate, "{how}: {error}");
        let canceled = "SELECT count(*) FILTER (WHERE message = 'the switchover was canceled') \
                             = count(*) FILTER (WHERE message LIKE 'giving votes%') FROM ha.events";
        first.eventually(canceled, "t")?;
        first.eventually(VOTERS, "e1")?;
        sites.wait_steady()?;
    }

    sites.cut();
    writer.wait_for_more(50)?;
    first.eventually("SELECT ready FROM ha.status_regions WHERE region = 'west'", "f")?;
    first.rejects("SELECT ha.switchover('w1')", &["55000"], &["w1"])?;
    target.rejects("SELECT ha.promote()", &["55000"], &["force => true"])?;
    sites.heal();
    sites.wait_steady()?;
    first.eventually("SELECT bool_and(ready) FROM ha.status_regions", "t")?;
    first.expect("SELECT count(*) FROM ha.history", "1")?;

    first.exec("SELECT ha.switchover('w1', now() + interval '1 s')")?;
    ensure!(
        group::other_primary(&sites.cluster, first)?.name == "w1",
        "the target is not the primary"
    );
    target.eventually(VOTERS, "w1 w2 w3")?;
    writer.wait_for_more(20)?;
    writer.check(&sites.cluster, 0).map(drop)
}
