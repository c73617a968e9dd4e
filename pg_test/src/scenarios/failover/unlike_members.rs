//! Failure story: members differ in what WAL does not replicate, and no check fails before a standby stops or takes over.

use std::fs;

use anyhow::{Result, ensure};

use super::health::{wait_finding, wait_healthy};
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_unlike_tablespace",
        "CREATE TABLESPACE with a directory that only the primary has ends the standbys",
        tablespace,
    )
    .full_only(),
    Scenario::new(
        "group_unlike_configuration",
        "the doctor overlooks that no standby could stream from a member, or that clients would meet another server",
        configuration,
    )
    .full_only(),
];

fn tablespace(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    // One path that leads each server of this machine to a directory of its own.
    let create = |name: &str| format!("CREATE TABLESPACE {name} LOCATION '/proc/self/cwd/{name}'");
    let provide = |node: &Node, name: &str| node.install.private_directory(&node.data().join(name));
    let refuses = |statement: &str, words: &[&str]| one.on("postgres").rejects(statement, &["55000"], words);

    provide(one, "own")?;
    refuses(&create("own"), &["\"n2\": No such file", "\"n3\": No such file"])?;
    provide(two, "own")?;
    fs::write(three.data().join("own"), "")?;
    let error = refuses(&create("own"), &["\"n3\""])?;
    ensure!(!error.detail.contains("n2"), "{error}");
    fs::remove_file(three.data().join("own"))?;
    provide(three, "own")?;

    let shared = one.data().join("own");
    let location = literal(&one.install.inside(&shared).display().to_string());
    refuses(
        &format!("CREATE TABLESPACE shared LOCATION {location}"),
        &["same directory"],
    )?;
    ensure!(fs::read_dir(&shared)?.count() == 0, "the check has left a file");

    one.exec(&create("own"))?;
    one.exec("CREATE TABLE t TABLESPACE own AS SELECT 7 AS id")?;
    three.eventually("SELECT count(*) FROM pg_class WHERE relname = 't'", "1")?;
    three.expect("SELECT id FROM t", "7")?;

    // A member that is down does not block the statement.
    cluster.nodes.iter().try_for_each(|node| provide(node, "later"))?;
    three.stop(Stop::Fast)?;
    one.eventually(
        "SELECT state FROM ha.status WHERE node_name = 'n3'",
        "unreachable",
    )?;
    let position = one.log_position();
    // For a moment, a member that was last seen shutting down counts as one that starts, and is waited for.
    wait::until("the statement is accepted", TIMEOUT, || {
        let refusal = one.exec(&create("later")).err();
        Ok(Probe::when(refusal.is_none(), format!("{refusal:?}")))
    })?;
    let log = one.log_since(position)?;
    ensure!(log.contains("could not check directory"), "no warning in:\n{log}");
    three.start()?;
    group::wait_complete(&cluster)
}

fn configuration(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    wait_healthy(one)?;
    let usual = fs::read_to_string(two.data().join("pg_hba.conf"))?;
    let without: Vec<&str> = usual
        .lines()
        .filter(|line| !line.contains("replication"))
        .collect();
    let reload = || two.exec("SELECT pg_reload_conf()");

    two.write_file("pg_hba.conf", &without.join("\n"))?;
    wait_finding(one, "member \"n2\": pg_hba.conf | no line admits")?;
    reload()?;
    wait_finding(one, "member \"n3\": replication connection to \"n2\" |")?;
    two.write_file("pg_hba.conf", &usual)?;
    reload()?;
    wait_healthy(one)?;

    one.append_to_file("pg_hba.conf", "host all shop 127.0.0.9/32 scram-sha-256\n")?;
    wait_finding(
        one,
        "rule \"host all shop 127.0.0.9 255.255.255.255 scram-sha-256\" is missing there",
    )?;
    one.write_file("pg_hba.conf", &usual)?;

    // The members' own sessions set the first of these, and not the second.
    two.configure(&[("statement_timeout", "1h"), ("password_encryption", "md5")])?;
    reload()?;
    wait_finding(
        one,
        "member \"n2\": same for clients | password_encryption is 'md5' there",
    )?;
    wait_finding(one, "statement_timeout is '1h' there, '0' here")?;
    two.configure(&[
        ("statement_timeout", "0"),
        ("password_encryption", "scram-sha-256"),
        ("work_mem", "9MB"),
    ])?;
    reload()?;
    wait_healthy(one)
}
