//! Failure story: a member can no longer log in to the others, because a tool has dropped its line of `pg_hba.conf` or a
//! rotation has ended its password.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use testkit::process::signal;

use super::load::Background;
use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::subcommands::perform;
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_dropped_hba_line",
        "pg_ha allow cannot put back the members' line of pg_hba.conf, or puts it back without TLS",
        dropped_line,
    ),
    Scenario::new(
        "command_database_missed",
        "a member that was down when a database was added rejects its clients after a switchover",
        missed_database,
    )
    .full_only(),
    Scenario::new(
        "command_rotate_lagging_standby",
        "a rotation ends the password that a lagging standby still has in its connection strings",
        lagging_standby,
    )
    .full_only(),
];

fn dropped_line(stage: &Stage) -> Result<()> {
    const HINTS: &str = "SELECT bool_and(hint ~ '\"pg_ha allow --members\"') FROM ha.doctor() \
                          WHERE NOT ok AND check_name ~ 'pg_hba.conf|replication connection'";
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    let file = |name: &str| user.home.join(name).join("pg_hba.conf");
    let rules = |name: &str| {
        let mut lines: Vec<String> = fs::read_to_string(file(name))?
            .lines()
            .map(str::to_owned)
            .collect();
        lines.sort();
        Ok::<_, anyhow::Error>(lines)
    };
    let (admin, whole) = (superuser(&user, "n1")?, rules("n1")?);
    let networks = ["allow", "127.0.0.0/8", "::1"];
    for (names, dropped, words) in [
        (&["n2"][..], "ha_link", &["allow", "--members"][..]),
        (&["n1", "n2"], "ha_link", &networks),
        (&["n2"], "# pg_ha", &networks),
    ] {
        for name in names {
            let text = fs::read_to_string(file(name))?;
            let kept = text.split_inclusive('\n').filter(|line| !line.contains(dropped));
            fs::write(
                file(name),
                kept.collect::<String>().replace("host    replication", "#"),
            )?;
        }
        user.wait_for_value(&admin, HINTS, "t")?;
        user.run("n1", words)?;
        for name in names {
            let ours = |lines: Vec<String>| {
                Vec::from_iter(lines.into_iter().filter(|line| line.ends_with("# pg_ha")))
            };
            let found = ours(rules(name)?);
            ensure!(
                found == ours(whole.clone()),
                "after {words:?}, {name} has {found:#?}"
            );
        }
    }
    user.run("n1", &["switchover", "n2"])?;
    user.wait_for("n2", &["doctor"], "checks passed")
}

fn missed_database(stage: &Stage) -> Result<()> {
    const CURE: &str = "pg_ha allow --members";
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    user.add("standby", "n3", "n1")?;
    perform(user.program("pg_ha").args(["stop", "-D", "n3"]))?;
    let added = user.on("n1", &["database", "add", "blog"])?.output()?;
    let warning = String::from_utf8_lossy(&added.stderr);
    ensure!(
        added.status.success() && warning.contains(CURE),
        "it said: {warning}"
    );

    perform(user.program("pg_ha").args(["start", "-D", "n3"]))?;
    let dry_run = ["switchover", "n3", "--dry-run"];
    user.wait_for("n1", &dry_run, "Clients: On \"n3\", pg_hba.conf rule")?;
    let hint =
        "SELECT hint ~ 'pg_ha allow --members' FROM ha.doctor() WHERE check_name ~ 'n3.*same for clients'";
    user.wait_for_value(&superuser(&user, "n1")?, hint, "t")?;

    user.run("n1", &["allow", "--members"])?;
    user.wait_for("n1", &["doctor"], "checks passed")?;
    user.run("n1", &["switchover", "n3"])?;
    user.wait_for_value(&user.owner("n3", "blog")?, "SELECT pg_is_in_recovery()", "f")
}

fn lagging_standby(stage: &Stage) -> Result<()> {
    const INTERIM: &str = "SELECT count(rolpassword) FROM pg_authid WHERE rolname = 'ha_link_rotating'";
    const VERIFIER: &str = "SELECT md5(rolpassword) FROM pg_authid WHERE rolname = 'ha_link'";
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    let (primary, standby) = (superuser(&user, "n1")?, superuser(&user, "n2")?);
    let pause = || {
        user.sql(&standby, "SELECT pg_wal_replay_pause()")?;
        user.wait_for_value(&standby, "SELECT pg_get_wal_replay_pause_state()", "paused")
    };
    let resume = || user.sql(&standby, "SELECT pg_wal_replay_resume()");
    let before = user.sql(&primary, VERIFIER)?;

    // The standby replays the interim role, and nothing after it.
    pause()?;
    let mut rotation = Background(user.on("n1", &["rotate-password"])?.spawn()?);
    user.wait_for_value(&primary, INTERIM, "1")?;
    signal(rotation.0.id(), Signal::SIGSTOP);
    resume()?;
    user.wait_for_value(&standby, INTERIM, "1")?;
    pause()?;
    signal(rotation.0.id(), Signal::SIGCONT);
    let switched = "SELECT bool_and(dsn ~ 'ha_link_rotating') FROM ha.node_catalog";
    user.wait_for_value(&primary, switched, "t")?;
    let reminder = "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name = 'nodes'' password'";
    user.wait_for_value(&primary, reminder, "1")?;
    let refusal = "while the nodes' password changes";
    refused(&mut user.on("n1", &["database", "add", "blog"])?, 1, refusal)?;
    refused(
        &mut user.on("n1", &["import", "--from", "localhost"])?,
        1,
        refusal,
    )?;
    refused(&mut user.setup("join", "m1", Some("n1"))?, 1, refusal)?;
    wait::holds(
        "the standby's password stays valid",
        Duration::from_secs(8),
        || {
            ensure!(user.sql(&primary, VERIFIER)? == before, "it has changed");
            Ok(())
        },
    )?;

    resume()?;
    ensure!(rotation.succeeds()?, "the rotation has failed");
    ensure!(
        user.sql(&primary, VERIFIER)? != before,
        "the password is the old one"
    );
    let stale = user.sql(
        &standby,
        "SELECT count(*) FROM ha.node_catalog WHERE dsn ~ 'rotating'",
    )?;
    ensure!(
        stale == "0",
        "{stale} strings of the standby name the dropped role"
    );
    Ok(())
}
