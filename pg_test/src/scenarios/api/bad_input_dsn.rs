//! Failure story: a connection string is wrong, and the answer is libpq's raw text, the password included; or half
//! of the node exists afterwards; or the call hangs.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::harness::cluster::Plan;
use crate::harness::node::{Node, free_port};
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{SECRET, inventory, left_nothing, no_secret_in_logs};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "bad_input_dsn",
    "a wrong connection string shows its password, hangs, or leaves half a node behind",
    run,
)
.full_only()];

const HBA: &str = "local all all trust\nhost all link,bare,weak 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n";

/// (what is wrong with it, connection string, SQLSTATEs, words in the answer)
type InvalidDsn = (
    &'static str,
    String,
    &'static [&'static str],
    &'static [&'static str],
);

fn invalid_dsns(database: &str, node: &Node, silent: &TcpListener) -> Result<Vec<InvalidDsn>> {
    let silent = silent.local_addr()?.port();
    let (port, closed) = (node.port, free_port()?);
    let invalid: &[&str] = &["22023", "42601"];
    let unreachable: &[&str] = &["08001", "08006"];
    let denied: &[&str] = &["28P01", "28000", "08001", "08006", "42501"];
    let here = format!("host=127.0.0.1 port={port}");
    Ok(vec![
        (
            "does not parse",
            format!("host=127.0.0.1 password={SECRET} dbname"),
            invalid,
            &[],
        ),
        (
            "unknown option",
            format!("{here} dbname={database} colour=red password={SECRET}"),
            invalid,
            &["colour"],
        ),
        (
            "bad URI",
            format!("postgresql://u:{SECRET}@[::1/{database}"),
            invalid,
            &[],
        ),
        ("empty", String::new(), &["22023", "42601", "08001", "08006"], &[]),
        (
            "does not resolve",
            format!("host=no-such-host.invalid dbname={database} user=link password={SECRET}"),
            unreachable,
            &["no-such-host.invalid"],
        ),
        (
            "a closed port",
            format!("host=127.0.0.1 port={closed} dbname={database} user=link password={SECRET}"),
            unreachable,
            &["refused"],
        ),
        (
            "no answer",
            format!(
                "host=127.0.0.1 port={silent} dbname={database} user=link password={SECRET} connect_timeout=2"
            ),
            unreachable,
            &["did not respond"],
        ),
        (
            "wrong password",
            format!("{here} dbname={database} user=link password={SECRET}x"),
            denied,
            &["authentication"],
        ),
        (
            "no such role",
            format!("{here} dbname={database} user=stranger"),
            denied,
            &["stranger"],
        ),
        (
            "no such database",
            format!("{here} dbname=nowhere user=postgres"),
            &["3D000", "08001", "08006"],
            &["nowhere"],
        ),
        (
            "a role without REPLICATION",
            format!("{here} dbname={database} user=weak password={SECRET}"),
            &["42501"],
            &["weak", "replication"],
        ),
        (
            "a role outside ha_replication",
            format!("{here} dbname={database} user=bare password={SECRET}"),
            &["42501"],
            &["bare", "ha_replication"],
        ),
    ])
}

fn run(stage: &Stage) -> Result<()> {
    let mut plan = Plan::nodes(3);
    for number in 1..=3 {
        plan = plan.node(number, |spec| spec.hba = Some(HBA.to_owned()));
    }
    let cluster = stage.cluster(plan)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let database = cluster.database.as_str();
    cluster.create_database()?;
    cluster.everywhere("CREATE EXTENSION pg_ha")?;
    cluster.everywhere(&format!(
        "CREATE ROLE link LOGIN REPLICATION PASSWORD '{SECRET}' IN ROLE ha_replication;
         CREATE ROLE bare LOGIN REPLICATION PASSWORD '{SECRET}';
         CREATE ROLE weak LOGIN PASSWORD '{SECRET}' IN ROLE ha_replication"
    ))?;
    cluster.create_node(one)?;
    cluster.create_node(two)?;
    // The third server stays without a node: it is where node_create is refused.
    three.on("postgres").exec("CREATE DATABASE other")?;

    let before = inventory(three)?;
    // The kernel accepts its connections, and nothing answers them.
    let silent = TcpListener::bind("127.0.0.1:0")?;
    for (what, dsn, states, words) in invalid_dsns(database, three, &silent)? {
        let statement = format!("SELECT ha.node_create('n3', {})", literal(&dsn));
        promptly(what, || three.rejects(&statement, states, words).map(drop))?;
        left_nothing(three, &before)?;
    }
    let elsewhere: &[&str] = &["22023", "55000", "42710"];
    let lead_astray = [
        ("another server", one.dsn(), "server"),
        ("another database", three.on("other").dsn(), "other"),
    ];
    for (what, dsn, word) in lead_astray {
        let statement = format!("SELECT ha.node_create('n3', {})", literal(&dsn));
        three
            .rejects(&statement, elsewhere, &[word])
            .map_err(|error| error.context(what))?;
        left_nothing(three, &before)?;
    }

    let (before_one, before_two) = (inventory(one)?, inventory(two)?);
    let unchanged = || left_nothing(two, &before_two).and_then(|()| left_nothing(one, &before_one));
    for (what, dsn, states, words) in invalid_dsns(database, one, &silent)? {
        let statement = format!("SELECT ha.sub_create('s', {})", literal(&dsn));
        promptly(what, || two.rejects(&statement, states, words).map(drop))?;
        unchanged()?;
    }
    let statement = format!("SELECT ha.sub_create('s', {})", literal(&two.dsn()));
    two.rejects(&statement, &["22023", "55000", "42710"], &["itself"])?;
    unchanged()?;

    // The right string, to show that only what was wrong was refused.
    let dsn = format!(
        "host=127.0.0.1 port={} dbname={database} user=link password={SECRET}",
        one.port
    );
    let name = cluster.subscribe_through(&dsn, 1, 2)?;
    cluster.wait_status(two, &name, "replicating")?;
    no_secret_in_logs(&cluster)
}

const PROMPT: Duration = Duration::from_secs(20);

fn promptly(what: &str, call: impl FnOnce() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    call().map_err(|error| error.context(format!("a connection string: {what}")))?;
    let took = started.elapsed();
    ensure!(
        took < PROMPT,
        "a connection string ({what}) was refused only after {took:?}"
    );
    Ok(())
}
