//! Failure story: the servers' messages are in another language, and pg_ha decides by the English words. It then waits
//! for what cannot succeed, overlooks a refusal, or does not show a cause.

use std::fs;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use testkit::command::trimmed_output;

use super::access::block_rules;
use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    german(
        "command_german_import",
        "an import does not show why a subscription fails",
        |stage| repeat(stage, "import_stops"),
    ),
    german(
        "command_german_run",
        "a container reports a server that starts as a failed login",
        |stage| repeat(stage, "command_run_lost_volume"),
    )
    .weight(2),
    german(
        "command_german_maintenance",
        "restart, reinit, backup or part does not end",
        |stage| repeat(stage, "command_maintenance"),
    )
    .weight(2),
    german(
        "command_german_regions",
        "a join, or the removal of a region, does not end",
        |stage| repeat(stage, "command_regions"),
    )
    .weight(2),
    german(
        "command_german_logins",
        "a refused login is retried or overlooked, or lacks its hint",
        |stage| in_german(stage, logins),
    ),
    german(
        "command_german_router",
        "a standalone router takes a role's connection limit for a full server",
        |stage| repeat(stage, "router_standalone_limits"),
    ),
];

const fn german(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run)
        .needs(&[Need::Debian, Need::Locales])
        .full_only()
}

/// Runs the scenario of this name in German.
fn repeat(stage: &Stage, name: &str) -> Result<()> {
    let mut declared = crate::scenarios::families().flatten();
    let scenario = declared.find(|scenario| scenario.name == name);
    in_german(stage, scenario.context("there is no such scenario")?.run)
}

fn in_german(stage: &Stage, run: fn(&Stage) -> Result<()>) -> Result<()> {
    let locales = stage.install.base.join(format!("{}-locales", stage.name));
    let install = Arc::new(stage.install.in_german(&locales)?);
    let stage = Stage::new(
        &Scenario::new(stage.name, "", run),
        &install,
        stage.seed,
        stage.long,
    );
    run(&stage).map_err(|error| anyhow!("{error:#}\n{}", stage.describe()))
}

fn logins(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    for name in ["n1", "n2"] {
        let dsn = superuser(&user, name)?;
        refused(
            user.program("psql").args(["-X", &dsn, "-c", "SELECT 1 / 0"]),
            1,
            "Division durch Null",
        )?;
    }
    wrong_password(&user)?;
    unverified_peer(&user)?;
    rejecting_member(&user)
}

fn wrong_password(user: &Operator<'_>) -> Result<()> {
    let mut prune = user.program("pg_ha");
    prune.args(["run", "--prune"]).envs([
        ("POSTGRES_PASSWORD", "not the right one"),
        ("PG_HA_PEERS", &format!("127.0.0.1:{}", user.port("n1")?)),
    ]);
    prune.env(
        "POSTGRES_USER",
        user.sql(&superuser(user, "n1")?, "SELECT current_user")?,
    );
    let message = refused(&mut prune, 1, "Passwort-Authentifizierung")?;
    ensure!(!message.contains("retrying"), "{message}");
    Ok(())
}

/// Such a failure has no SQLSTATE but that which pg_ha derives from libpq's message.
fn unverified_peer(user: &Operator<'_>) -> Result<()> {
    let peer = format!(
        "{} dbname=shop sslmode=verify-full sslrootcert=missing.crt",
        user.dsn("n2")?
    );
    let statement = format!("SELECT ha.sub_create('s', '{peer}')");
    let mut psql = user.program("psql");
    psql.args([
        "-X",
        "-v",
        "VERBOSITY=verbose",
        &superuser(user, "n1")?,
        "-c",
        &statement,
    ]);
    let message = refused(&mut psql, 1, "FEHLER:  28000: could not connect")?;
    ensure!(
        message.contains("to server at"),
        "libpq has translated: {message}"
    );
    Ok(())
}

fn rejecting_member(user: &Operator<'_>) -> Result<()> {
    let file = user.home.join("n2/pg_hba.conf");
    let rules = fs::read_to_string(&file)?;
    let kept = rules
        .split_inclusive('\n')
        .filter(|line| !line.starts_with("host") || line.contains("ha_link"));
    block_rules(user, "n2")?;
    fs::write(&file, kept.collect::<String>())?;
    trimmed_output(user.program("pg_ctl").args(["reload", "-D", "n2"]))?;
    let dsn = superuser(user, "n2")?;
    wait::until("n2 rejects this host", TIMEOUT, || {
        Ok(Probe::when(user.sql(&dsn, "SELECT").is_err(), "a login"))
    })?;
    refused(&mut user.on("n2", &["status"])?, 1, "pg_ha allow 127.0.0.1")?;
    refused(
        &mut user.setup("standby", "n3", Some("n1"))?,
        1,
        "pg_hba.conf-Eintrag",
    )?;
    ensure!(
        !user.home.join("n3/PG_VERSION").exists(),
        "the standby was copied all the same"
    );
    Ok(())
}
