//! Failure story: a node is removed, and its last changes are on some of the others only; or it returns, and takes writes
//! that nobody receives.

use anyhow::{Result, anyhow, ensure};

use super::support::{bank, books_agree, has_peers, join, writer};
use crate::harness::cluster::Plan;
use crate::harness::injection::Points;
use crate::harness::sql::literal;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "part_dead",
        "a node dies having reached one peer only, and the survivors stay different or take it back",
        dead,
    )
    .full_only(),
    Scenario::new(
        "part_alive",
        "a transaction that is open or on its way when its node parts is lost",
        alive,
    )
    .full_only(),
    Scenario::new(
        "part_two_dead",
        "a dead node cannot be parted while another is down, or the other never catches up",
        two_dead,
    )
    .full_only(),
    Scenario::new(
        "part_leftover_slot",
        "a standby is promoted with its copy of a parted node's slot, which retains WAL for ever",
        leftover_slot,
    )
    .full_only(),
    Scenario::new(
        "part_slot_already_dropped",
        "a part fails because the parting node has dropped its slot first",
        slot_already_dropped,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
];

const WRITE: &str = "UPDATE pgbench_branches SET filler = 'late'";

fn dead(stage: &Stage) -> Result<()> {
    let cluster = bank(stage, Plan::nodes(3))?;
    join(&cluster, 2, 1)?;
    join(&cluster, 3, 1)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    two.exec("SELECT ha.sub_disable('from_n3')")?;
    let last = writer(stage, &cluster, 3, Some(30))?.finish()?;
    cluster.sync(3, 1)?;
    three.kill_server()?;
    two.rejects("SELECT ha.node_part('n3')", &["08001"], &["n3", "force"])?;
    two.rejects("SELECT ha.node_part('n9', true)", &["42704"], &["n9"])?;

    let writers = [
        writer(stage, &cluster, 1, Some(500))?,
        writer(stage, &cluster, 2, Some(500))?,
    ];
    two.exec("SELECT ha.node_part('n3', force => true)")?;
    let [first, second] = writers.map(|writer| writer.stop());
    books_agree(&cluster, &[1, 2], &[(1, &first?), (2, &second?), (3, &last)])?;
    has_peers(one, 1)?;
    has_peers(two, 1)?;
    one.exec("SELECT ha.node_part('n3', force => true)")?;

    three.start()?;
    three.eventually("SELECT state, step FROM ha.status_join", "parted | parted")?;
    three.rejects(WRITE, &["25006"], &["parted"])?;
    has_peers(three, 0)?;
    for (subscriber, provider) in [(three, one), (one, three)] {
        let call = format!("SELECT ha.sub_create('again', {})", literal(&provider.dsn()));
        subscriber.rejects(&call, &["55000"], &["n3", "parted"])?;
        has_peers(one, 1)?;
    }
    Ok(())
}

fn alive(stage: &Stage) -> Result<()> {
    let cluster = bank(stage, Plan::nodes(3))?;
    join(&cluster, 2, 1)?;
    join(&cluster, 3, 1)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);

    // A part that cannot finish leaves the node as it was.
    two.exec("SELECT ha.sub_disable('from_n3')")?;
    one.rejects("SELECT ha.node_part('n3')", &["55000"], &["from_n3", "disabled"])?;
    let written = writer(stage, &cluster, 3, Some(200))?.finish()?;
    two.exec("SELECT ha.sub_enable('from_n3')")?;

    let mut open = three.session()?;
    open.exec(&format!("BEGIN; {WRITE}"))?;
    std::thread::scope(|scope| {
        let parting = scope.spawn(|| one.exec("SELECT ha.node_part('n3')"));
        let checked = three
            .eventually("SELECT state FROM ha.status_join", "parting")
            .and_then(|()| three.rejects("TRUNCATE pgbench_history", &["25006"], &["parting"]));
        open.exec("COMMIT")?;
        ensure!(matches!(parting.join(), Ok(Ok(()))), "ha.node_part() failed");
        checked
    })?;
    books_agree(&cluster, &[1, 2], &[(3, &written)])?;
    for node in [one, two] {
        node.expect("SELECT count(*) FROM pgbench_branches WHERE filler = 'late'", "2")?;
        has_peers(node, 1)?;
    }
    has_peers(three, 0)?;
    three.restart()?;
    three.rejects(WRITE, &["25006"], &["ha.node_accept_writes"])?;
    three.expect("SELECT ha.node_accept_writes()", "t")?;
    three.exec(WRITE)?;

    two.exec("SELECT ha.node_part('n2')")?;
    has_peers(one, 0)?;
    one.rejects("SELECT ha.node_part('n1')", &["55000"], &["only group"])?;
    two.exec("SELECT ha.node_drop('n2')")?;
    two.exec(WRITE)
}

fn leftover_slot(stage: &Stage) -> Result<()> {
    const SLOTS: &str = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'";
    let cluster = bank(stage, Plan::nodes(3))?;
    join(&cluster, 2, 1)?;
    join(&cluster, 3, 1)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let parted = one.text(&format!("{SLOTS} AND slot_name LIKE 'pg_ha_3%'"))?;
    let kept = one.text(&format!("{SLOTS} AND slot_name LIKE 'pg_ha_2%'"))?;
    one.exec("SELECT ha.node_part('n3')")?;
    two.exec("SELECT ha.sub_disable('from_n1')")?;
    one.eventually(&format!("{SLOTS} AND NOT active"), &kept)?;
    one.exec(&format!(
        "SELECT pg_create_logical_replication_slot('{parted}', 'pg_ha')"
    ))?;
    one.eventually(SLOTS, &kept)
}

fn slot_already_dropped(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "n1")?;
    let cluster = bank(stage, points.attach(Plan::nodes(2), 1))?;
    join(&cluster, 2, 1)?;
    let one = cluster.node(1)?;
    // The scenario drops the slot in the parting node's place.
    cluster.node(2)?.kill_server()?;
    std::thread::scope(|scope| {
        let pause = points.pause("part_found_slot")?;
        let parting = scope.spawn(|| one.exec("SELECT ha.node_part('n2', force => true)"));
        pause.wait_reached()?;
        one.expect(
            "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots \
              WHERE slot_name LIKE 'pg_ha_2%'",
            "1",
        )?;
        pause.release();
        parting
            .join()
            .map_err(|_| anyhow!("the part's thread panicked"))?
    })?;
    has_peers(one, 0)
}

fn two_dead(stage: &Stage) -> Result<()> {
    let cluster = bank(stage, Plan::nodes(4))?;
    (2..=4).try_for_each(|number| join(&cluster, number, 1))?;
    let (one, three, four) = (cluster.node(1)?, cluster.node(3)?, cluster.node(4)?);
    three.kill_server()?;
    let last = writer(stage, &cluster, 4, Some(30))?.finish()?;
    cluster.sync(4, 1)?;
    cluster.sync(4, 2)?;
    four.kill_server()?;
    one.exec("SELECT ha.node_part('n4', force => true)")?;
    // Both had everything, so nothing was copied after the join.
    let copies = "SELECT count(*) FROM ha.subscription_tables WHERE existing_rows = 'truncate'";
    for number in [1, 2] {
        cluster.node(number)?.expect(copies, "0")?;
    }

    three.start()?;
    three.eventually(
        "SELECT count(*) FROM ha.status_subscriptions WHERE status = 'replicating'",
        "2",
    )?;
    one.eventually(
        "SELECT count(*) FROM ha.status_subscriptions WHERE status = 'replicating'",
        "2",
    )?;
    one.expect("SELECT count(*) FROM ha.nodes", "3")?;
    cluster.wait_replicating_on(cluster.node(2)?)?;
    one.exec("SELECT ha.node_part('n4', force => true)")?;
    books_agree(&cluster, &[1, 2, 3], &[(4, &last)])?;
    has_peers(three, 2)
}
