//! Failure story: the members admit different clients, or no longer each other, because one was down during a change, a tool
//! has dropped a line of `pg_hba.conf`, or a rotation has ended a password.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use testkit::command::trimmed_output;
use testkit::process::signal;

use super::load::Background;
use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::subcommands::perform;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_access_missed",
        "a member that was down when rules changed or a database was added has the old rules as the primary",
        missed_change,
    ),
    Scenario::new(
        "command_rotate_lagging_standby",
        "a rotation ends the password that a lagging standby still has in its connection strings",
        lagging_standby,
    )
    .full_only(),
];

const FINDINGS: &str =
    "SELECT coalesce(string_agg(check_name || ': ' || found, '; '), 'none') FROM ha.doctor() WHERE NOT ok";

fn file(user: &Operator<'_>, name: &str) -> PathBuf {
    user.home.join(name).join("pg_hba.conf")
}

fn read(user: &Operator<'_>, name: &str) -> Result<String> {
    Ok(fs::read_to_string(file(user, name))?)
}

fn marked(user: &Operator<'_>, name: &str) -> Result<Vec<String>> {
    let text = read(user, name)?;
    let lines = text.lines().filter(|line| line.ends_with("# pg_ha"));
    Ok(lines.map(str::to_owned).collect())
}

fn await_same_lines(user: &Operator<'_>, name: &str, model: &str) -> Result<()> {
    wait::until(&format!("{name} has the lines of {model}"), TIMEOUT, || {
        let found = marked(user, name)?;
        Ok(Probe::when(found == marked(user, model)?, format!("{found:#?}")))
    })
}

fn drop_lines(user: &Operator<'_>, name: &str, word: &str) -> Result<()> {
    let text = read(user, name)?;
    let kept = text.split_inclusive('\n').filter(|line| !line.contains(word));
    let kept = kept.collect::<String>().replace("host    replication", "#");
    Ok(fs::write(file(user, name), kept)?)
}

/// Keeps a member's controller from replacing its file, until the returned directory is removed.
pub(super) fn block_rules(user: &Operator<'_>, name: &str) -> Result<PathBuf> {
    let path = file(user, name).with_extension("pg_ha_new");
    fs::create_dir(&path)?;
    Ok(path)
}

fn missed_change(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    perform(user.setup("standby", "n2", Some("n1"))?.args(["--priority", "0"]))?;
    user.add("standby", "n3", "n1")?;
    let admin = superuser(&user, "n1")?;
    for role in ["added", "removed"] {
        user.sql(&admin, &format!("CREATE ROLE {role} LOGIN PASSWORD 'secret'"))?;
    }
    user.sql(&admin, "CREATE DATABASE reports")?;
    let allow = |role| ["allow", "127.0.0.1", "--database", "reports", "--role", role];
    let third = user.dsn("n3")?;
    let login = |role: &str, kind: &str| {
        let dsn = format!("{third} dbname=reports user={role} password=secret target_session_attrs={kind}");
        user.sql(&dsn, "SELECT")
    };
    // initdb's lines admit this host to all databases.
    for name in ["n1", "n2", "n3"] {
        drop_lines(&user, name, "host    all")?;
    }
    user.run("n2", &allow("removed"))?;
    user.wait_for_value(
        &superuser(&user, "n3")?,
        "SELECT count(*) FROM pg_database WHERE datname = 'reports'",
        "1",
    )?;
    login("removed", "any")?;
    ensure!(
        login("added", "any").is_err(),
        "a role without a rule is admitted"
    );
    ensure!(
        user.run("n1", &[&allow("removed")[..], &["--json"]].concat())?
            .contains("\"changed\":false")
    );

    user.wait_for_value(&admin, FINDINGS, "none")?;
    user.crash("n3")?;
    user.run("n1", &[&allow("removed")[..], &["--remove"]].concat())?;
    user.run("n1", &allow("added"))?;
    user.run("n1", &["database", "add", "blog"])?;
    ensure!(
        user.run("n1", &["database", "add", "blog", "--json"])?
            .contains("\"changed\":false")
    );
    let list = user.run("n2", &["allow", "--list"])?;
    ensure!(list.contains("added") && !list.contains("removed"), "{list}");

    user.crash("n1")?;
    trimmed_output(
        user.program("pg_ctl")
            .args(["start", "-W", "-D", "n3", "-l", "n3.log"]),
    )?;
    let mut was_admitted = false;
    wait::until_fast("n3 is the primary", TIMEOUT, || {
        was_admitted |= login("removed", "primary").is_ok();
        Ok(Probe::when(login("added", "primary").is_ok(), "no login"))
    })?;
    ensure!(
        !was_admitted && login("removed", "any").is_err(),
        "the removed rule has held on the new primary"
    );
    user.wait_for_value(&user.owner("n3", "blog")?, "SELECT pg_is_in_recovery()", "f")?;

    // The former primary misses a change too, and may be rewound.
    user.run("n3", &["allow", "192.0.2.0/24"])?;
    perform(user.program("pg_ha").args(["start", "-D", "n1"]))?;
    await_same_lines(&user, "n1", "n3")?;
    user.wait_for_value(&superuser(&user, "n3")?, FINDINGS, "none")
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
