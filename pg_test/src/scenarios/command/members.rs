//! Failure story: a command that was meant to remove one standby removes a region, or a lost server cannot be replaced.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::{Operator, refused};
use super::setup::{application, init};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_lost_founder",
        "the server that created a group is lost, and its replacement cannot have its name",
        lost_founder,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_part_standby",
        "pg_ha part --force with a standby's name removes its whole group",
        part_standby,
    )
    .weight(2)
    .full_only(),
];

const NODES: &str = "SELECT string_agg(node_name, ' ' ORDER BY node_name) FROM ha.nodes";

pub(super) fn superuser(user: &Operator<'_>, name: &str) -> Result<String> {
    Ok(format!("{} dbname=shop", user.dsn(name)?))
}

fn lost_founder(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    user.add("standby", "n3", "n1")?;
    let tables = "CREATE TABLE orders (id int PRIMARY KEY); CREATE UNLOGGED TABLE cache (id int)";
    user.sql(&application(&user, "n1")?, tables)?;
    user.add("join", "eu1", "n1")?;
    let copied = "SELECT min(cardinality(copied_to)) FROM ha.status_slots WHERE slot_type = 'logical'";
    user.wait_for_value(&superuser(&user, "n1")?, copied, "2")?;
    let founder = "SELECT node_id || ' ' || node_uid FROM ha.node_catalog WHERE node_name = 'n1'";
    let before = user.sql(&superuser(&user, "n1")?, founder)?;
    user.crash("n1")?;
    user.wait_for_value(&application(&user, "n2")?, "SHOW transaction_read_only", "off")?;

    let replace = |verb: &str, from: &str| {
        let mut command = user.program("pg_ha");
        command.args([verb, "-D", "new", "--name", "n1", "--from", &user.dsn(from)?]);
        command.args(["--port", &user.port("new")?.to_string()]);
        Ok::<_, anyhow::Error>(command)
    };
    refused(&mut replace("standby", "n2")?, 1, "run \"pg_ha part n1\"")?;
    user.run("n2", &["part", "n1", "--yes"])?;
    let kind = "SELECT kind FROM ha.nodes WHERE node_name = 'n1'";
    user.wait_for_value(&superuser(&user, "eu1")?, kind, "former")?;
    for (verb, from) in [("witness", "n2"), ("join", "n2"), ("standby", "eu1")] {
        refused(&mut replace(verb, from)?, 1, "Only a standby of that group")?;
    }
    ensure!(!user.home.join("new").exists(), "a refusal came too late");
    trimmed_output(&mut replace("standby", "n2")?)?;
    ensure!(user.sql(&superuser(&user, "new")?, founder)? == before);

    user.sql(&application(&user, "n2")?, "INSERT INTO cache VALUES (1)")?;
    user.run("n2", &["switchover", "n1"])?;
    let (here, there) = (application(&user, "new")?, application(&user, "eu1")?);
    // As the manual warns.
    user.wait_for_value(&here, "SELECT count(*) FROM cache", "0")?;
    user.sql(&here, "INSERT INTO orders VALUES (1)")?;
    user.sql(&there, "INSERT INTO orders VALUES (2)")?;
    for dsn in [&here, &there] {
        user.wait_for_value(dsn, "SELECT sum(id) FROM orders", "3")?;
    }
    user.wait_for("new", &["doctor"], "checks passed")?;
    user.wait_for("eu1", &["doctor"], "checks passed")
}

fn part_standby(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("join", "eu1", "n1")?;
    for name in ["eu2", "eu3", "eu4"] {
        user.add("standby", name, "eu1")?;
    }
    let here = superuser(&user, "n1")?;
    user.wait_for_value(&here, NODES, "eu1 eu2 eu3 eu4 n1")?;
    for (connected, standby, left) in [("n1", "eu4", "eu1 eu2 eu3 n1"), ("eu1", "eu3", "eu1 eu2 n1")] {
        let said = user.run(connected, &["part", standby, "--force", "--yes"])?;
        ensure!(
            said.starts_with(&format!("Node \"{standby}\" was removed")),
            "{said}"
        );
        user.wait_for_value(&here, NODES, left)?;
    }
    user.crash("eu1")?;
    user.crash("eu2")?;
    let mut part = user.on("n1", &["part", "eu2", "--force", "--yes"])?;
    refused(&mut part, 1, "pg_ha part --group --force eu1")?;
    user.run("n1", &["part", "--group", "--force", "eu1", "--yes"])?;
    ensure!(user.sql(&here, NODES)? == "n1");
    Ok(())
}
