//! Failure story: an operator sets up two servers and expects automatic failover; or a member's configuration is unfit
//! for a primary, which shows only when it is promoted.

use anyhow::{Result, ensure};

use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_pair",
    "two members cannot fail over and nothing warns of it, or ha.doctor() misses misconfigured members",
    run,
)
.needs(&[Need::Root])];

/// Settings that are wrong for a standby.
const UNSUITABLE_SETTINGS: &[(&str, &str)] = &[
    ("wal_log_hints", "off"),
    ("max_wal_senders", "25"),
    ("ha.restart_method", "command"),
];

fn run(stage: &Stage) -> Result<()> {
    // Few places for clients, so that they are soon taken.
    let plan = group::plan(2).node(1, |spec| {
        spec.settings
            .push(("superuser_reserved_connections".to_owned(), "45".to_owned()));
    });
    let cluster = group::bootstrap(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let temporary = two.directory.join("passing");
    two.mount_small_disk(&temporary, 64)?;
    two.configure(UNSUITABLE_SETTINGS)?;
    let temporary = two.install.inside(&temporary).join("state").display().to_string();
    two.configure(&[("ha.state_directory", temporary.as_str())])?;
    group::join(&cluster, two)?;
    group::wait_complete(&cluster)?;
    unfit(&cluster, &temporary)?;
    limits(&cluster)?;
    alone(&cluster, one, two)
}

/// The failed checks of `ha.doctor()`. A finding without a hint is marked.
fn doctor_problems(node: &Node) -> Result<String> {
    let rows = node.rows(
        "SELECT check_name, found, wanted || CASE WHEN hint IS NULL THEN ' (no hint)' ELSE '' END FROM ha.doctor()
          WHERE NOT ok ORDER BY check_name COLLATE \"C\"",
    )?;
    Ok(sql::show(&rows))
}

fn wait_doctor_problems(node: &Node, wanted: &[String]) -> Result<()> {
    let wanted = wanted.join("\n");
    wait::until(
        &format!("ha.doctor() of {} finds:\n{wanted}\n", node.name),
        TIMEOUT / 4,
        || {
            let seen = doctor_problems(node)?;
            Ok(Probe::when(seen == wanted, seen))
        },
    )
}

const CAPACITY_CHECK: &str = "the same replication limits as this member";

fn unfit(cluster: &Cluster, state_directory: &str) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut wanted = vec![
        "ha.restart_command | empty | a command, since ha.restart_method is command".to_owned(),
        format!("member \"n1\": settings | max_wal_senders is 20 there, 25 here | {CAPACITY_CHECK}"),
        format!(
            "state directory: survives | \"{state_directory}\" is on another file system (tmpfs) than the data | \
             storage as durable as the data directory"
        ),
    ];
    if two.text("SHOW data_checksums")? == "off" {
        wanted.push("wal_log_hints | off | on, or data checksums".to_owned());
    }
    wait_doctor_problems(two, &wanted)?;
    // The primary shows them too, but makes the comparison from its own side.
    wanted.retain(|finding| !finding.starts_with("member"));
    wanted.push(format!(
        "settings | max_wal_senders is 25 there, 20 here | {CAPACITY_CHECK}"
    ));
    wanted.sort();
    let on_primary: Vec<String> = wanted
        .iter()
        .map(|finding| format!("member \"n2\": {finding}"))
        .collect();
    wait_doctor_problems(one, &on_primary)
}

/// The role that members connect as is limited, or finds no place.
fn limits(cluster: &Cluster) -> Result<()> {
    let one = cluster.node(1)?;
    let dsn = one.dsn();
    let finding = |name: &str| -> Result<String> {
        let sql = format!(
            "SELECT ok, found, wanted, hint IS NOT NULL FROM ha.doctor() WHERE check_name = {}",
            literal(&format!("members: {name}"))
        );
        Ok(sql::show(&one.rows(&sql)?))
    };
    let expect_finding = |name: &str, wanted: &str| {
        let seen = finding(name)?;
        ensure!(seen == wanted, "ha.doctor() says of {name}: {seen}");
        Ok(())
    };
    // Limits do not hold for superusers.
    one.exec("ALTER ROLE postgres CONNECTION LIMIT 2")?;
    expect_finding(
        "connection limits",
        "t | role \"postgres\": 2, database: none | none, or at least 3 | f",
    )?;
    one.exec(
        "ALTER ROLE postgres CONNECTION LIMIT -1; CREATE ROLE link LOGIN REPLICATION IN ROLE ha_replication",
    )?;
    let set_dsn = |dsn: &str| {
        let statement = format!("SELECT ha.node_set('n1', 'dsn', {})", literal(dsn));
        one.exec(&statement)
    };
    set_dsn(&dsn.replace("user=postgres", "user=link"))?;
    one.exec("ALTER ROLE link CONNECTION LIMIT 2")?;
    expect_finding(
        "connection limits",
        "f | role \"link\": 2, database: none | none, or at least 3 | t",
    )?;
    one.exec("ALTER ROLE link CONNECTION LIMIT -1")?;
    if one.install.has_setting("transaction_timeout") {
        one.exec("ALTER ROLE link SET transaction_timeout = '1s'")?;
        expect_finding("transaction_timeout", "f | 1s | 0, or at least 5s | t")?;
        one.exec("ALTER ROLE link RESET transaction_timeout")?;
    }
    let clients = (0..15).map(|_| one.session()).collect::<Result<Vec<_>>>()?;
    expect_finding("free connections", "f | 0 for non-superusers | at least 3 | t")?;
    drop(clients);
    set_dsn(&dsn)
}

const NO_MAJORITY: &str = "a group of two voters has no majority without its primary: add a witness or a third member, \
     or, if the primary does not come back, call ha.promote(force => true) on the standby";

/// Neither can know whether the other is dead.
fn alone(cluster: &Cluster, one: &Node, two: &Node) -> Result<()> {
    group::wait_complete(cluster)?;
    let explained = format!("n1 | f | it is the primary\nn2 | f | {NO_MAJORITY}");
    let explain = "SELECT node_name, eligible, reason FROM ha.explain_failover() ORDER BY node_name";
    for node in [one, two] {
        let seen = sql::show(&node.rows(explain)?);
        ensure!(seen == explained, "{} explains:\n{seen}", node.name);
    }
    one.exec("INSERT INTO acknowledged VALUES (-1)")?;
    let log = two.log_position();
    one.kill_server()?;
    wait::until("the log of n2 says that no failover happens", TIMEOUT, || {
        let said = two
            .log_since(log)?
            .contains(&format!("no automatic failover: {NO_MAJORITY}"));
        Ok(Probe::when(said, "it does not"))
    })?;
    let seen = sql::show(&two.rows(explain)?);
    ensure!(seen == explained, "n2 explains:\n{seen}");
    wait::holds(
        "no standby is promoted",
        std::time::Duration::from_secs(3),
        || {
            let shown = two.text("SHOW transaction_read_only")?;
            ensure!(shown == "on", "n2 is primary");
            Ok(())
        },
    )?;
    let answer = two.text("SELECT ha.promote(force => true)")?;
    ensure!(
        answer.contains("This server has every acknowledged commit"),
        "the answer was {answer}"
    );
    wait::until("n2 accepts writes", TIMEOUT, || {
        two.exec("INSERT INTO acknowledged VALUES (-2) ON CONFLICT DO NOTHING")
            .map(Probe::Ready)
    })?;
    let there = two.text("SELECT string_agg(id::text, ',' ORDER BY id) FROM acknowledged")?;
    ensure!(there == "-2,-1", "n2 has {there}");
    Ok(())
}
