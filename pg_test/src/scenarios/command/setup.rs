//! Failure story: the three commands do not give a working cluster, or an operator's command does not do what it says.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::command::trimmed_output;

use super::operator::{Operator, refused};
use crate::harness::subcommands::perform;
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_group",
        "three commands give a group that loses a row or cannot be operated when its primary dies",
        group,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_regions",
        "three commands give regions that do not all take writes, or a region cannot be removed",
        regions,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_maintenance",
        "restart, reinit, backup or part returns before it is done, or does not work with a witness",
        maintenance,
    )
    .weight(2),
    Scenario::new(
        "command_one_server",
        "failover cannot be paused, a database added, a certificate or password replaced, or pg_ha removed again",
        one_server,
    ),
    Scenario::new(
        "command_interrupted",
        "after Ctrl-C the same command cannot finish the set-up",
        |stage| interrupted(stage, Signal::SIGINT),
    )
    .full_only(),
    Scenario::new(
        "command_killed_setup",
        "after kill -9 the same command cannot finish the set-up",
        |stage| interrupted(stage, Signal::SIGKILL),
    )
    .full_only(),
];

const ORDERS: &str = "CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text)";
const ORDER: &str = "INSERT INTO orders (item) VALUES ('tea')";
const COUNT: &str = "SELECT count(*) FROM orders";

/// The login of the first database's application.
pub(super) fn application(user: &Operator<'_>, name: &str) -> Result<String> {
    user.owner(name, "shop")
}

pub(super) fn init(user: &Operator<'_>, options: &[&str]) -> Result<String> {
    perform(
        user.setup("init", "n1", None)?
            .args(["--dbname", "shop"])
            .args(options),
    )
}

fn group(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["-c", "log_statement=all", "-c", "max_connections=40"])?;
    user.add("standby", "n2", "n1")?;
    // Through a standby, and never to be promoted.
    trimmed_output(user.setup("standby", "n3", Some("n2"))?.args(["--priority", "0"]))?;
    let status = user.run("n1", &["status"])?;
    ensure!(
        status.contains("\n!! Backups: none.") && status.ends_with("No other findings."),
        "{status}"
    );
    user.sql(&application(&user, "n3")?, ORDERS)?;
    user.sql(&application(&user, "n2")?, ORDER)?;

    let superuser = format!("{} dbname=shop", user.dsn("n3")?);
    ensure!(
        user.sql(&superuser, "SHOW max_connections")? == "40",
        "a standby did not inherit a setting"
    );
    ensure!(user.sql(&superuser, "SHOW ha.router_refuse_after")? == "10s");
    ensure!(user.sql(&superuser, "SHOW ha.router_retry")? == "on");
    let link = user.sql(&superuser, super::link_password::LINK_PASSWORD)?;
    let (log, saved) = (
        fs::read_to_string(user.home.join("n1.log"))?,
        fs::read_to_string(user.home.join(".pgpass"))?,
    );
    let mut passwords = saved
        .lines()
        .filter_map(|line| line.rsplit(':').next())
        .chain([link.as_str()]);
    ensure!(
        passwords.all(|password| password.len() == 32 && !log.contains(password)),
        "a password is in the log"
    );

    user.run("n2", &["allow", "192.0.2.7/24"])?;
    let rules = "SELECT count(*) FROM pg_hba_file_rules WHERE address = '192.0.2.0' AND error IS NULL";
    ensure!(user.sql(&superuser, rules)? == "2");
    user.run("n2", &["pause"])?;
    user.wait_for("n1", &["status"], "pg_ha resume")?;
    refused(&mut user.on("n1", &["doctor"])?, 1, "")?;
    user.run("n2", &["resume"])?;

    user.crash("n1")?;
    user.wait_for_value(
        &application(&user, "n3")?,
        &format!("{COUNT} WHERE NOT pg_is_in_recovery()"),
        "1",
    )?;
    user.wait_for("n3", &["status"], "standby UNREACHABLE")?;
    user.wait_for("n3", &["status"], "remove it with \"pg_ha part\"")?;
    user.wait_for("n3", &["status", "--json"], "\"state\": \"unreachable\"")?;
    // The same command again starts a member, whatever its role has become.
    init(&user, &[])?;
    user.wait_for("n2", &["doctor"], "checks passed")?;
    let switchover = user.on("n2", &["switchover", "n1"])?.output()?;
    let steps = String::from_utf8_lossy(&switchover.stderr);
    ensure!(
        switchover.status.success() && switchover.stdout == b"Node \"n1\" is the primary.\n",
        "{steps}"
    );
    ensure!(!steps.contains("terminating connection"), "{steps}");
    ensure!(
        user.run("n1", &["history"])?.lines().count() == 4,
        "three epochs and a heading"
    );

    user.crash("n2")?;
    user.crash("n3")?;
    user.wait_for("n1", &["status"], "primary FENCED")?;
    refused(&mut user.on("n1", &["promote", "--force"])?, 1, "--yes")?;
    user.wait_for("n1", &["promote", "--force", "--yes"], "\"n1\" is the primary")?;
    user.sql(&application(&user, "n1")?, ORDER).map(drop)
}

fn regions(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["--region", "us"])?;
    user.sql(&application(&user, "n1")?, ORDERS)?;
    user.sql(&application(&user, "n1")?, ORDER)?;
    // The names suggest the same node id.
    for (name, region, from) in [("eu1", "eu", "n1"), ("ap1", "ap", "eu1")] {
        trimmed_output(user.setup("join", name, Some(from))?.args(["--region", region]))?;
    }
    user.add("standby", "eu2", "eu1")?;
    user.sql(&application(&user, "ap1")?, "ALTER TABLE orders ADD note text")?;
    for name in ["n1", "eu2", "ap1"] {
        user.sql(&application(&user, name)?, ORDER)?;
    }
    for name in ["n1", "eu1", "ap1"] {
        user.wait_for_value(
            &application(&user, name)?,
            &format!("{COUNT} WHERE note IS NULL"),
            "4",
        )?;
    }
    // Only the other groups themselves know these rows.
    user.wait_for("n1", &["status"], "standby streaming")?;
    user.wait_for("n1", &["status"], "ap1 eu1 replicating")?;
    a_stopped_stream_shows_everywhere(&user)?;
    user.add("join", "ap1", "n1")?;

    // A change under a replication origin of its own is not sent.
    let hidden = "SELECT pg_replication_origin_create('other'), pg_replication_origin_session_setup('other')";
    let mut psql = user.program("psql");
    psql.args([
        "-Xw",
        "-d",
        &format!("{} dbname=shop", user.dsn("ap1")?),
        "-v",
        "ON_ERROR_STOP=1",
    ]);
    trimmed_output(psql.args(["-c", hidden, "-c", "INSERT INTO orders (item) VALUES ('stray')"]))?;
    refused(&mut user.on("eu2", &["diff", "orders"])?, 1, "")?;
    let json = user
        .on("n1", &["diff", "--json", "--max-rate", "1GB"])?
        .output()?;
    let rows: serde_json::Value = serde_json::from_slice(&json.stdout)?;
    ensure!(
        rows[0]["remote_row"]["item"] == "stray",
        "pg_ha diff --json printed {rows}"
    );
    refused(&mut user.on("n1", &["repair", "--source", "n1"])?, 1, "--yes")?;
    ensure!(
        user.run("n1", &["repair", "--source", "n1", "--yes"])?
            .contains("Rows repaired: 1.")
    );
    ensure!(user.run("n1", &["diff"])? == "No differences.");

    refused(&mut user.on("n1", &["part", "ap1"])?, 1, "whole group")?;
    user.run("n1", &["part", "ap1", "--yes"])?;
    user.wait_for("ap1", &["status"], "takes no writes: parted")?;
    user.crash("eu1")?;
    user.crash("eu2")?;
    user.wait_for("n1", &["status"], "could not be asked")?;
    user.run("n1", &["part", "eu1", "--force", "--yes"])?;
    let status = user.run("n1", &["status"])?;
    ensure!(!status.contains("ap1") && !status.contains("eu1"), "{status}");
    Ok(())
}

/// Neither a standby nor another group may report that all is well.
fn a_stopped_stream_shows_everywhere(user: &Operator<'_>) -> Result<()> {
    let subscriber = format!("{} dbname=shop", user.dsn("eu1")?);
    user.sql(&subscriber, "SELECT ha.sub_disable('from_n1')")?;
    user.wait_for("eu2", &["status"], "SELECT ha.sub_enable('from_n1')")?;
    user.wait_for("eu2", &["status"], "eu1 n1 DISABLED")?;
    user.wait_for("eu2", &["status"], "n1 ap1 replicating")?;
    user.wait_for("n1", &["status"], "subscription \"from_n1\" on eu1: disabled")?;
    let doctor = user.on("eu2", &["doctor"])?.output()?;
    ensure!(String::from_utf8_lossy(&doctor.stdout).contains("This is a standby."));
    user.sql(&subscriber, "SELECT ha.sub_enable('from_n1')")?;
    user.wait_for("eu2", &["status"], "eu1 n1 replicating")
}

fn maintenance(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["--backup-to", "backups"])?;
    user.add("standby", "n2", "n1")?;
    let said = user.add("witness", "w", "n2")?;
    ensure!(said.contains("commits alone"), "pg_ha witness has said: {said}");
    user.wait_for("w", &["status"], "witness running")?;
    user.run("w", &["doctor"])?;
    let superuser = |name| Ok::<_, anyhow::Error>(format!("{} dbname=shop", user.dsn(name)?));

    user.sql(
        &superuser("n1")?,
        "SELECT ha.parameter_set('max_connections', '123')",
    )?;
    user.wait_for("n1", &["status"], "restart pending")?;
    user.run("n1", &["restart"])?;
    for name in ["n1", "n2"] {
        ensure!(user.sql(&superuser(name)?, "SHOW max_connections")? == "123");
    }
    ensure!(
        user.run("n1", &["history"])?.lines().count() == 2,
        "the restart caused a failover"
    );
    let events = user.run("n1", &["events"])?;
    ensure!(events.contains("n2") && events.contains("was added"), "{events}");

    let stray = user.home.join("n2/base/stray");
    fs::write(&stray, "")?;
    refused(&mut user.on("n1", &["reinit", "n2"])?, 1, "--yes")?;
    user.run("n1", &["reinit", "n2", "--yes"])?;
    ensure!(!stray.exists(), "reinit returned before the data was replaced");

    // The schedule takes the first backup by itself.
    user.wait_for("n2", &["backup", "list"], "completed")?;
    ensure!(user.run("n2", &["backup"])?.ends_with("is complete."));
    ensure!(
        user.run("n2", &["backup", "verify"])?
            .ends_with("passed its verification.")
    );
    user.wait_for("n1", &["backup", "list"], "can be restored")?;

    refused(&mut user.on("n2", &["part", "n1", "--yes"])?, 1, "only group")?;
    for name in ["w", "n2"] {
        user.run("n1", &["part", name, "--yes"])?;
    }
    ensure!(user.sql(&superuser("n1")?, "SELECT count(*) FROM ha.nodes")? == "1");
    Ok(())
}

fn one_server(stage: &Stage) -> Result<()> {
    const VERIFIER: &str = "SELECT md5(rolpassword) FROM pg_authid WHERE rolname = 'ha_link'";
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let admin = user.superuser("n1", "shop")?;
    for verb in ["pause", "resume"] {
        user.run("n1", &[verb])?;
        let has_changed = user.sql(&admin, &format!("SELECT ha.{verb}()"))?;
        ensure!(has_changed == "f", "pg_ha {verb} has had no effect");
    }

    user.run("n1", &["database", "add", "wiki"])?;
    user.wait_for("n1", &["database", "list"], "wiki")?;
    user.sql(&user.owner("n1", "wiki")?, &format!("{ORDERS}; {ORDER}"))?;

    let file = user.home.join("n1/pg_ha_tls/server.pem");
    let certificate = fs::read(&file)?;
    user.run("n1", &["tls", "renew"])?;
    ensure!(fs::read(&file)? != certificate, "the certificate is the old one");
    fs::write(user.home.join("root.crt"), user.run("n1", &["tls", "root"])?)?;
    let verifier = user.sql(
        &format!("{admin} sslmode=verify-full sslrootcert=root.crt"),
        VERIFIER,
    )?;
    user.run("n1", &["rotate-password"])?;
    ensure!(
        user.sql(&admin, VERIFIER)? != verifier,
        "the password is the old one"
    );

    user.run("n1", &["uninstall", "--yes"])?;
    user.wait_for_value(
        &user.superuser("n1", "wiki")?,
        &format!("{COUNT} WHERE to_regnamespace('ha') IS NULL"),
        "1",
    )
}

/// Each command is interrupted later and later, until it gets to its end.
fn interrupted(stage: &Stage, signal: Signal) -> Result<()> {
    let user = Operator::new(stage)?;
    for (verb, name, from) in [
        ("init", "n1", None),
        ("standby", "n2", Some("n1")),
        ("witness", "w", Some("n1")),
        ("join", "eu1", Some("n1")),
    ] {
        let mut delay = Duration::from_millis(stage.random(100..300));
        loop {
            let mut command = user.setup(verb, name, from)?;
            command.args(
                from.is_none()
                    .then_some(["--dbname", "shop"])
                    .into_iter()
                    .flatten(),
            );
            let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
            wait::let_run(delay)?;
            testkit::process::signal(child.id(), signal);
            let output = child.wait_with_output()?;
            if output.status.success() {
                break;
            }
            let message = String::from_utf8_lossy(&output.stderr);
            // Without an exit code, the signal was SIGKILL, or came before the handler was installed.
            ensure!(
                message.contains("pg_ha: interrupted") || output.status.code().is_none(),
                "{verb}: {message}"
            );
            delay = delay.mul_f64(1.3);
            ensure!(delay < wait::TIMEOUT, "{verb} never ends: {message}");
        }
    }
    user.sql(&application(&user, "n2")?, ORDERS)
        .context("the application cannot log in")?;
    user.sql(&application(&user, "n2")?, ORDER)?;
    user.wait_for_value(&application(&user, "eu1")?, COUNT, "1")?;
    user.wait_for("n1", &["doctor"], "checks passed")
}
