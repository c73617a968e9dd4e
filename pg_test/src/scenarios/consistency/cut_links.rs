//! Guards against a cut of some links between three synchronous groups that stops more writes than it must.

mod balancer;
mod clients;
mod cut;
mod oracle;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use testkit::proxy::{Link, Proxy};

use self::balancer::Balancer;
use self::clients::TOKEN_TIMEOUT;
use self::cut::{Cut, GROUPS};
use super::history::{BUMP, READ};
use super::support::{CURRENT, HOLDER, Pending, SYNCHRONOUS, TROUBLE, app, set_up, strict_regions};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::injection::Points;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

/// The cuts for one holder are shared out among so many scenarios.
const PARTS: usize = 3;

const fn part(name: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    let story = "some set of cut links stops a group that could write, or lets one read stale rows";
    Scenario::new(name, story, run).needs(&[Need::Root]).full_only()
}

pub(super) const SCENARIOS: &[Scenario] = &[
    part("cut_links_n1_a", every_cut::<1, 0>),
    part("cut_links_n1_b", every_cut::<1, 1>),
    part("cut_links_n1_c", every_cut::<1, 2>),
    part("cut_links_n2_a", every_cut::<2, 0>),
    part("cut_links_n2_b", every_cut::<2, 1>),
    part("cut_links_n2_c", every_cut::<2, 2>),
    part("cut_links_n3_a", every_cut::<3, 0>),
    part("cut_links_n3_b", every_cut::<3, 1>),
    part("cut_links_n3_c", every_cut::<3, 2>),
    part("cut_links_standbys", standbys).weight(2),
    part("cut_links_haproxy", haproxy).needs(&[Need::Root, Need::Haproxy]),
    Scenario::new(
        "cut_links_one",
        "a write on a group that lacks one link takes the token along, and all groups stop",
        one_link,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "cut_links_move",
        "an error, a crash or a cut in the middle of a move loses the token, or doubles it",
        interrupted_move,
    )
    .needs(&[Need::Root, Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "synchronous_round_trips",
        "a commit, or the move of a token, takes a round trip more than it needs",
        round_trips,
    )
    .full_only(),
];

const SCHEMA: &str = "CREATE TABLE counter (id int PRIMARY KEY, n int); INSERT INTO counter VALUES (1, 0)";

fn with_settings(plan: Plan) -> Plan {
    plan.in_namespaces()
        .with("ha.http", "on")
        .with("ha.http_listen_addresses", "*")
        .with("ha.token_timeout", &format!("{}ms", TOKEN_TIMEOUT.as_millis()))
        .with("ha.stale_reads", "error")
}

fn make_synchronous(cluster: &Cluster) -> Result<()> {
    cluster.node(1)?.exec(SYNCHRONOUS)?;
    GROUPS
        .into_iter()
        .try_for_each(|group| cluster.node(group)?.eventually(CURRENT, "t"))
}

/// Three single servers, which reconnect at the default intervals.
fn start(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(with_settings(plan), "")?;
    set_up(&cluster, SCHEMA)?;
    make_synchronous(&cluster)?;
    Ok(cluster)
}

fn check_end(cluster: &Cluster) -> Result<()> {
    let last = cluster.node(1)?.text(BUMP)?;
    for group in GROUPS {
        cluster.node(group)?.eventually(READ, &last)?;
        cluster.node(group)?.expect(TROUBLE, "0 | 0 | 0")?;
    }
    Ok(())
}

fn every_cut<const GROUP: usize, const PART: usize>(stage: &Stage) -> Result<()> {
    let cluster = start(stage, Plan::nodes(3))?;
    let cuts = Cut::all(GROUP).into_iter().skip(PART).step_by(PARTS);
    oracle::run(
        stage,
        &cluster,
        None,
        &Vec::from_iter(cuts.map(|cut| (GROUP, cut))),
    )?;
    check_end(&cluster)
}

/// One link, one direction of packets, one stream to the holder and one from it, and a group that is cut off.
fn few_cuts() -> [(usize, Cut); 5] {
    [
        (2, Cut::Packets(vec![(2, 3), (3, 2)])),
        (3, Cut::Packets(vec![(3, 1)])),
        (1, Cut::Streams(vec![(3, 1)])),
        (2, Cut::Streams(vec![(2, 1)])),
        (1, Cut::Packets(vec![(1, 3), (3, 1), (2, 3), (3, 2)])),
    ]
}

fn standbys(stage: &Stage) -> Result<()> {
    let members = GROUPS.map(|group| vec![group, group + 3]);
    let (cluster, _) = strict_regions(stage, members, with_settings, SCHEMA)?;
    make_synchronous(&cluster)?;
    oracle::run(stage, &cluster, None, &few_cuts())?;
    check_end(&cluster)
}

fn haproxy(stage: &Stage) -> Result<()> {
    let named = |plan: Plan, group: usize| {
        plan.node(group, |spec| {
            spec.settings
                .push(("ha.node_name".to_owned(), format!("n{group}")))
        })
    };
    let cluster = start(stage, GROUPS.into_iter().fold(Plan::nodes(3), named))?;
    let balancer = Balancer::start(stage, &cluster)?;
    oracle::run(stage, &cluster, Some(&balancer), &few_cuts())?;
    check_end(&cluster)
}

/// Every doctor names this holder, and a cut link of n3. Only that of n3 must count it as a fault.
fn doctors_agree(cluster: &Cluster, cut: &Cut, holder: &str) -> Result<()> {
    let sql = "SET LOCAL ha.connect_timeout = '500ms'; SELECT ok, found FROM ha.doctor() WHERE check_name LIKE '%token'";
    cluster.on_all(|node| {
        wait::until(
            &format!("the doctor of {} names the holder and the link", node.name),
            TIMEOUT,
            || {
                let row = sql::show(&node.rows(sql)?);
                let names_both =
                    row.contains(&format!("held by group \"{holder}\"")) && cut.is_named_in(&row, 3);
                Ok(Probe::when(
                    names_both && (node.number != 3 || row.starts_with('f')),
                    row,
                ))
            },
        )
    })
}

fn one_link(stage: &Stage) -> Result<()> {
    let cluster = start(stage, Plan::nodes(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    // The request comes before the stream counts as silent.
    two.expect(BUMP, "1")?;
    Cut::Streams(vec![(2, 3)]).apply(&cluster)?;
    three.rejects(BUMP, &["55P03"], &[&cut::name(2, 3)])?;
    two.expect(HOLDER, "n2")?;

    let cut = Cut::Packets(vec![(2, 3), (3, 2)]);
    cut.apply(&cluster)?;
    two.expect(BUMP, "2")?;
    one.expect(BUMP, "3")?;
    three.rejects(BUMP, &["55P03"], &[&cut::name(2, 3)])?;
    for (node, status) in [(one, 200), (two, 200), (three, 503)] {
        let found = oracle::current(&cluster, node)?;
        ensure!(found == status, "/current of {} gives {found}", node.name);
    }
    let lock = "SELECT pg_try_advisory_xact_lock(7)";
    let refused = Pending::start(app(three)?, lock);
    wait::holds("n3 keeps no lock from n1", Duration::from_secs(2), || {
        one.expect(lock, "t")
    })?;
    refused.expect("55P03")?;
    doctors_agree(&cluster, &cut, "n1")?;
    two.expect(BUMP, "4")?;
    doctors_agree(&cluster, &cut, "n2")?;
    cluster.network()?.heal()?;
    three.eventually(BUMP, "5")?;
    check_end(&cluster)
}

fn interrupted_move(stage: &Stage) -> Result<()> {
    const POINT: &str = "token_move_written";
    let points = Points::new(stage, "n2")?;
    let cluster = start(stage, points.attach(Plan::nodes(3), 2))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let patient = format!("SET ha.token_timeout = '60s'; {BUMP}");

    // After an error the worker tries again.
    two.expect(BUMP, "1")?;
    let failure = points.fail(POINT)?;
    three.expect(BUMP, "2")?;
    failure.wait_reached()?;
    failure.release();

    // A move that a crash has rolled back has reached no group.
    two.expect(BUMP, "3")?;
    let (pause, waiter) = (points.pause(POINT)?, Pending::start(app(three)?, &patient));
    pause.wait_reached()?;
    two.kill_server()?;
    pause.release();
    three.expect(HOLDER, "n2")?;
    two.start()?;
    waiter.expect("4")?;

    // A third group relays a move that is committed into a cut.
    let cut_move = |cut: Cut| {
        let (pause, waiter) = (points.pause(POINT)?, Pending::start(app(three)?, BUMP));
        pause.wait_reached()?;
        cut.apply(&cluster).map(|()| waiter)
    };
    two.expect(&patient, "5")?;
    cut_move(Cut::Packets(vec![(2, 3), (3, 2)]))?.expect("6")?;
    one.expect(BUMP, "7")?;
    cluster.network()?.heal()?;

    // If none can, the token is stranded. No group takes it.
    two.expect(&patient, "8")?;
    cluster.sync_all()?;
    cut_move(Cut::Packets(vec![(2, 3), (1, 3)]))?.expect("55P03")?;
    for node in [one, two] {
        node.rejects(BUMP, &["55P03"], &[&cut::name(3, node.number)])?;
    }
    cluster.network()?.heal()?;
    one.expect(&patient, "9")?;
    check_end(&cluster)
}

fn round_trips(stage: &Stage) -> Result<()> {
    const ROUND_TRIP: Duration = Duration::from_millis(200);
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    let link = Link {
        latency: ROUND_TRIP / 2,
        bytes_per_second: u64::MAX,
    };
    let mut proxies = Vec::new();
    for (from, to) in cluster.pairs() {
        let proxy = Proxy::start(from.port, link)?;
        cluster.subscribe_through(
            &format!("{} port={}", from.dsn(), proxy.port),
            from.number,
            to.number,
        )?;
        proxies.push(proxy);
    }
    cluster.wait_replicating()?;
    set_up(&cluster, SCHEMA)?;
    make_synchronous(&cluster)?;
    let (mut fetching, mut holding) = (Vec::new(), Vec::new());
    for node in cluster.nodes.iter().cycle().skip(1).take(12) {
        let mut session = app(node)?;
        for times in [&mut fetching, &mut holding] {
            let started = Instant::now();
            session.exec(BUMP)?;
            times.push(started.elapsed());
        }
    }
    let [fetching, holding] = [fetching, holding].map(|mut times| {
        times.sort();
        times[times.len() / 2].div_duration_f64(ROUND_TRIP)
    });
    let found = format!("a commit takes {holding:.2} round trips, and {fetching:.2} if it fetches the token");
    ensure!((1.0..1.5).contains(&holding) && fetching < 3.0, "{found}");
    stage.measured(found);
    Ok(())
}
