//! Failure story: what one group knows about another is wrong or out of date, and a stream stays down after a change of
//! primary, or the doctor misses or multiplies the fault.

use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::health::{FINDINGS, wait_finding, wait_healthy, wait_rows};
use crate::harness::cluster::Plan;
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::region::{self, Writer};
use crate::harness::sql::literal;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "regions_vanished_primary",
        "a primary's host drops off the network, and its walsender in the other region keeps the slot from its successor",
        vanished_primary,
    )
    .needs(&[Need::Root])
    .weight(2)
    .full_only(),
    Scenario::new(
        "regions_duplicate_id",
        "two groups have a member of the same id: nothing reports it, and the stream does not follow a switchover",
        duplicate_id,
    )
    .full_only(),
    Scenario::new(
        "regions_member_ids",
        "standbys that are added in two regions at once, or while one is down, get the same node id",
        member_ids,
    ),
    Scenario::new(
        "regions_removed_member",
        "a group that was down when another removed a standby puts it back into that group's catalog",
        removed_member,
    )
    .full_only(),
    Scenario::new(
        "doctor_other_region",
        "ha.doctor() overlooks parked rows, or reports one dead region several times",
        findings,
    ).full_only(),
];

/// From the confirmation of the new primary to the start of its stream.
const STREAM_DELAY: Duration = Duration::from_secs(2);

fn vanished_primary(stage: &Stage) -> Result<()> {
    let regions = region::start_as(stage, &[3, 1], Plan::in_namespaces)?;
    let [group, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    group.subscribe(single)?;
    let writer = Writer::start(single, 1)?;
    writer.wait_for_more(50)?;
    let old = group.primary()?;
    group.cluster().network()?.isolate(old.number)?;
    // Enough to fill the socket, so that the old walsender cannot even send its last message.
    let bulk = "INSERT INTO noted SELECT -n, repeat('x', 1000) FROM generate_series(1, 10000) n";
    single.primary()?.exec(bulk)?;
    let new = group.primary_except(Some(old))?;
    let acknowledged = writer.finish()?;
    group.sync(single)?;
    let delay = new.number(
        "SELECT (1000 * extract(epoch FROM min(at) - (SELECT max(started_at) FROM ha.history)))::int FROM ha.events \
          WHERE message LIKE '%the stream has started'",
    )?;
    stage.measured(format!("the stream started {delay} ms after the promotion"));
    ensure!(delay < STREAM_DELAY.as_millis() as i64, "it took {delay} ms");
    let arrived = new.number("SELECT count(*) FROM written")?;
    ensure_rows!(
        arrived == acknowledged.len() as i64,
        "{arrived} rows have arrived"
    );
    Ok(())
}

fn duplicate_id(stage: &Stage) -> Result<()> {
    let regions = region::start(stage, &[1, 2])?;
    let [single, group] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    single.subscribe(group)?;
    single.sync(group)?;
    let (cluster, here) = (single.cluster(), single.primary()?);
    // What release 0.2.0 left: a member of this group has the id of n3, which is therefore unknown here.
    here.exec(
        "UPDATE ha.node_catalog SET node_name = 'twin', group_name = 'n1', node_uid = gen_random_uuid() WHERE node_id = 3",
    )?;
    let finding = "node n3: id | duplicate id: node \"n3\" with id 3 in group \"n2\", and node \"twin\"";
    wait_finding(here, finding)?;
    let (old, new) = (cluster.node(2)?, cluster.node(3)?);
    group::switch_over(old, new)?;
    group.primary_except(Some(old))?;
    group.wait_complete()?;
    new.exec("INSERT INTO written VALUES (1, 'new')")?;
    single.sync(group)?;
    ensure!(here.number("SELECT count(*) FROM written")? == 1);
    here.exec("SELECT ha.node_drop('twin')")?;
    ensure!(here.text("SELECT node_name FROM ha.nodes WHERE node_id = 3")? == "n3");
    wait_rows(here, FINDINGS, |seen| !seen.contains("duplicate"))
}

/// The statement that registers a standby which never starts.
fn add_standby(node: &Node, name: &str) -> String {
    let nowhere = node.install.inside(&node.directory).join("absent");
    let dsn = literal(&format!("host={}", nowhere.display()));
    format!("SELECT ha.standby_create('{name}', {dsn})")
}

fn removed_member(stage: &Stage) -> Result<()> {
    const KNOWN: &str = "SELECT count(*) FROM ha.nodes WHERE node_name = 'gone'";
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (id int PRIMARY KEY)")?;
    let one = cluster.node(1)?;
    let two = cluster.node(2)?;
    one.exec(&add_standby(one, "gone"))?;
    two.eventually(KNOWN, "1")?;
    // What it will send when it is back.
    let request = two.text(
        "SELECT jsonb_build_object('format', 1, 'from', r -> 'node' -> 'node_uid', 'nodes', r -> 'nodes') \
           FROM ha.node_exchange('{\"format\": 1}') r",
    )?;
    two.stop(Stop::Fast)?;
    one.exec("SELECT ha.node_drop('gone')")?;

    one.exec(&format!("SELECT ha.node_exchange({})", literal(&request)))?;
    one.expect(KNOWN, "0")?;
    two.start()?;
    cluster.sync_all()?;
    two.eventually(KNOWN, "0")?;
    one.expect(KNOWN, "0")
}

fn member_ids(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (id int PRIMARY KEY)")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut sessions = [one.session()?, two.session()?];
    for (session, (node, names)) in sessions.iter_mut().zip([(one, ["a3", "a"]), (two, ["b3", "b"])]) {
        session.exec("BEGIN")?;
        for name in names {
            session.exec(&add_standby(node, name))?;
        }
    }
    sessions
        .iter_mut()
        .try_for_each(|session| session.exec("COMMIT"))?;

    // Neither hears from the other.
    for (from, to) in [(one, two), (two, one)] {
        disable(&cluster, from, to)?;
    }
    one.exec(&add_standby(one, "a4"))?;
    two.rejects(&add_standby(two, "a4"), &["42710"], &["already in use"])?;
    for (down, up, name) in [(two, one, "a5"), (one, two, "b5")] {
        down.stop(Stop::Fast)?;
        up.exec(&add_standby(up, name))?;
        down.start()?;
        wait_rows(down, "SHOW transaction_read_only", |seen| seen == "off")?;
    }
    for (from, to) in [(one, two), (two, one)] {
        enable(from, to)?;
    }
    let names = "SELECT string_agg(node_name, ' ' ORDER BY node_name) FROM ha.nodes";
    for node in [one, two] {
        wait_rows(node, names, |seen| seen == "a a3 a4 a5 b b3 b5 n1 n2")?;
    }
    Ok(())
}

fn findings(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE users (id int PRIMARY KEY, email text UNIQUE); \
                  SELECT ha.repset_add_table('default', 'users')";
    let cluster = stage.mesh(Plan::nodes(2), schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    disable(&cluster, one, two)?;
    one.exec("INSERT INTO users VALUES (1, 'ann')")?;
    two.exec("INSERT INTO users VALUES (2, 'ann')")?;
    enable(one, two)?;
    for node in [one, two] {
        wait_finding(node, "tables: parked rows | 1 in public.users")?;
    }
    two.exec("UPDATE users SET email = 'bob' WHERE id = 2")?;
    wait_healthy(one)?;
    wait_healthy(two)?;

    two.stop(Stop::Immediate)?;
    let all = "SELECT count(*), min(found), min(hint) FROM ha.doctor() WHERE NOT ok";
    wait_rows(one, all, |seen| {
        seen.starts_with("1 | down") && seen.contains("No member of group \"n2\" can be reached")
    })
}
