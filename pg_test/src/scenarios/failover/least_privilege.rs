//! Failure story: a group works only as superuser with trust. With passwords and a least-privilege role, members cannot
//! connect, the old primary does not rejoin, or the password appears in a log.

use anyhow::{Result, ensure};

use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{SECRET, no_secret_in_logs};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_least_privilege",
    "members that reach each other by a password and a role that only has ha_replication do not \
         replace a primary, do not take it back, or write the password to a log",
    scenario,
)
.weight(2)
.full_only()];

/// The harness itself comes by the socket.
const HBA: &str = "local all all trust\nlocal replication all trust\nhost demo link 127.0.0.1/32 scram-sha-256\n\
                   host replication link 127.0.0.1/32 scram-sha-256\nhost all all 0.0.0.0/0 reject\n";

fn scenario(stage: &Stage) -> Result<()> {
    let mut plan = group::plan(3).with("password_encryption", "scram-sha-256");
    for number in 1..=3 {
        plan = plan.node(number, |spec| spec.hba = Some(HBA.to_owned()));
    }
    let cluster = stage.cluster(plan)?;
    let database = cluster.database.as_str();
    let one = cluster.node(1)?;
    one.on("postgres").exec(&format!("CREATE DATABASE {database}"))?;
    one.exec("CREATE EXTENSION pg_ha")?;
    one.exec(&format!(
        "CREATE ROLE link LOGIN REPLICATION PASSWORD '{SECRET}' IN ROLE ha_replication;
             CREATE TABLE t (id int PRIMARY KEY)"
    ))?;
    call(&cluster, one, "node_create")?;
    for node in cluster.nodes.iter().skip(1) {
        call(&cluster, node, "standby_create")?;
        node.copy_with(one, &[])?;
        node.start()?;
    }
    group::wait_complete(&cluster)?;
    // From now on each message of a member to another one, which may have the password in it.
    for node in &cluster.nodes {
        node.configure(&[("log_min_duration_statement", "0")])?;
        node.on("postgres").exec("SELECT pg_reload_conf()")?;
    }

    // A primary that is killed during writes must be rewound when it rejoins.
    let mut old = one;
    for round in 1..=2 {
        old.exec(&format!("INSERT INTO t VALUES ({round})"))?;
        old.kill_server()?;
        let new = group::other_primary(&cluster, old)?;
        new.exec(&format!("INSERT INTO t VALUES (-{round})"))?;
        old.start()?;
        group::wait_complete(&cluster)?;
        old = new;
    }
    for node in &cluster.nodes {
        let log = node.log_since(0)?;
        ensure!(
            log.contains("SELECT ha.control("),
            "the log of {} has no message of another member",
            node.name
        );
        ensure!(
            !log.contains("$1 = '\\x"),
            "the log of {} shows the traffic between members",
            node.name
        );
    }
    no_secret_in_logs(&cluster)
}

/// Registers a member on node 1, with a DSN that has a password.
fn call(cluster: &Cluster, node: &Node, function: &str) -> Result<()> {
    let dsn = format!(
        "host={} port={} dbname={} user=link password={SECRET}",
        node.address, node.port, cluster.database
    );
    cluster.node(1)?.exec(&format!(
        "SELECT ha.{function}({}, {})",
        literal(&node.name),
        literal(&dsn)
    ))
}
