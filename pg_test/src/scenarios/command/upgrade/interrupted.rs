//! Failure story: the command is killed or a primary dies between the last steps of a move, and a row is lost, or both
//! groups take writes.

use std::fs;
use std::process::Stdio;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::super::load::Background;
use super::super::operator::{Operator, refused};
use super::super::setup::application;
use super::{MOVE, MOVED, await_ready, await_route, psql, superuser};
use crate::harness::injection::Points;
use crate::runner::scenario::Stage;

const INSERT: &str = "INSERT INTO orders DEFAULT VALUES RETURNING id";

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let (old, new) = (Points::new(stage, "n")?, Points::new(stage, "m")?);
    trimmed_output(
        user.setup("init", "n1", None)?
            .args(["--dbname", "shop"])
            .envs([old.variable()]),
    )?;
    for (verb, name, from, points) in [
        ("standby", "n2", "n1", &old),
        ("witness", "v", "n1", &old),
        ("join", "m1", "n1", &new),
        ("standby", "m2", "m1", &new),
        ("witness", "w", "m1", &new),
    ] {
        trimmed_output(user.setup(verb, name, Some(from))?.envs([points.variable()]))?;
    }
    user.sql(
        &application(&user, "n2")?,
        "CREATE TABLE orders (id serial PRIMARY KEY)",
    )?;
    await_ready(&user, "n1", &[])?;
    let log = user.home.join("move.log");
    let start = |more: &[&str]| -> Result<Background> {
        let mut command = user.on("n2", MOVE)?;
        Ok(Background(
            command
                .args(more)
                .stdout(Stdio::null())
                .stderr(fs::File::create(&log)?)
                .spawn()?,
        ))
    };
    let is_closed = |name| refused(&mut psql(&user, &superuser(&user, name)?, INSERT), 1, MOVED);
    let await_successor = |name: &str, primary| {
        let query = format!("SELECT eligible FROM ha.explain_failover() WHERE node_name = '{name}'");
        user.wait_for_value(&superuser(&user, primary)?, &query, "t")
    };
    let mut acknowledged = Vec::new();
    let mut only_writer = |open, closed| -> Result<()> {
        await_route(&user, &["n2", "m2"], open)?;
        is_closed(closed)?;
        for router in ["n2", "m2"] {
            acknowledged.push(user.sql(&application(&user, router)?, INSERT)?);
        }
        let stored = user.sql(&superuser(&user, open)?, "SELECT id FROM orders ORDER BY id")?;
        ensure_rows!(
            stored == acknowledged.join("\n"),
            "{open} has {stored:?} of {acknowledged:?}"
        );
        Ok(())
    };

    // The first move fails, although both groups took writes before it.
    let _failure = old.fail("move_caught_up")?;
    ensure!(!start(&[])?.succeeds()?);
    only_writer("n1", "m1")?;

    // The server completes the move of a command that was killed.
    let (pause, command) = (old.pause("move_recorded")?, start(&[])?);
    pause.wait_reached()?;
    drop(command);
    is_closed("n1").and(is_closed("m1"))?;
    pause.release();
    only_writer("m1", "n1")?;

    // The group that is about to open fails over.
    await_successor("n2", "n1")?;
    let (pause, mut command) = (new.pause("move_recorded")?, start(&["--back"])?);
    pause.wait_reached()?;
    user.crash("n1")?;
    pause.release();
    ensure!(command.succeeds()?, "{}", fs::read_to_string(&log)?);
    only_writer("n2", "m1")?;

    // The group that has just closed fails over, and the command dies with it.
    user.wait_for("n2", MOVE, "serves the clients")?;
    only_writer("m1", "n2")?;
    await_successor("m2", "m1")?;
    let (pause, command) = (new.pause("move_recorded")?, start(&["--back"])?);
    pause.wait_reached()?;
    drop(command);
    user.crash("m1")?;
    user.wait_for_value(&superuser(&user, "m2")?, "SELECT pg_is_in_recovery()", "f")?;
    is_closed("n2").and(is_closed("m2"))?;
    ensure!(start(&["--back"])?.succeeds()?, "{}", fs::read_to_string(&log)?);
    only_writer("n2", "m2")
}
