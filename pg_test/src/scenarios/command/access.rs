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
use super::unfinished::{pg_ha, released, upgrade_cold};
use crate::harness::subcommands::perform;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

/// The last release without the group's access rules.
const RELEASE: &str = "0.7.0";

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_access_missed",
        "a member that was down when rules changed or a database was added has the old rules as the primary",
        missed_change,
    )
    .full_only(),
    Scenario::new(
        "command_access_damaged",
        "a change of rules cuts members off, or a member hides that it lacks them, fights a tool, or cannot be repaired",
        damaged,
    ),
    Scenario::new(
        "command_access_upgrade_alike",
        "an upgraded group never adopts its members' lines, or does while they differ",
        |stage| upgrade(stage, make_alike),
    )
    .needs(&[Need::Release(RELEASE)])
    .full_only(),
    Scenario::new(
        "command_access_upgrade_applied",
        "an upgraded group whose members' lines differ cannot be given one list",
        |stage| upgrade(stage, apply_list),
    )
    .needs(&[Need::Release(RELEASE)])
    .full_only(),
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

fn await_finding(user: &Operator<'_>, name: &str, wanted: &str) -> Result<()> {
    let dsn = superuser(user, name)?;
    wait::until(&format!("{name} reports {wanted}"), TIMEOUT, || {
        let found = user.sql(&dsn, FINDINGS)?;
        Ok(Probe::when(found.contains(wanted), found))
    })
}

fn await_failure(user: &Operator<'_>, name: &str, cause: &str) -> Result<()> {
    let sql =
        format!("SELECT count(*) FROM ha.events WHERE kind = 'access_rules_failed' AND message ~ '{cause}'");
    user.wait_for_value(&superuser(user, name)?, &sql, "1")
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

fn refusals(user: &Operator<'_>) -> Result<()> {
    let admin = superuser(user, "n1")?;
    let before = read(user, "n1")?;
    for (call, cause) in [
        (
            "add('all', role => 'ha_link', method => 'reject')",
            "would cut the members off",
        ),
        (
            "drop('127.0.0.0/8', role => 'ha_link')",
            "would cut the members off",
        ),
        (
            "add('all', role => current_user, method => 'reject')",
            "would cut this session's client off",
        ),
        ("add('192.0.2.1', method => 'ldap')", "ldapbasedn"),
        ("add('192.0.2.1', type => 'local')", "Unix socket"),
        ("add('192.0.2.1', role => E'a\\nhost')", "one field"),
        ("add('192.0.2')", "Invalid address"),
    ] {
        let statement = format!("SELECT ha.access_{call}");
        refused(
            user.program("psql").args(["-Xw", &admin, "-c", &statement]),
            1,
            cause,
        )?;
    }
    ensure!(
        read(user, "n1")? == before,
        "a refused change has reached the file"
    );

    let options = "ldapserver=a ldapbasedn=b ldapbinddn=c ldapbindpasswd=hush";
    user.sql(
        &admin,
        &format!("SELECT ha.access_add('192.0.2.1', method => 'ldap', options => '{options}')"),
    )?;
    ensure!(read(user, "n2")?.contains(options), "the standby lacks the rule");
    let shown =
        user.sql(&admin, "SET ROLE pg_monitor; TABLE ha.access")? + &user.run("n1", &["config", "show"])?;
    ensure!(
        shown.contains("ldapbinddn=c") && !shown.contains("hush"),
        "{shown}"
    );
    user.run("n1", &["allow", "--remove", "192.0.2.1"]).map(drop)
}

fn damaged(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    refusals(&user)?;

    // A line of the owner's stays on its member, where the doctor finds it.
    let own = "host all bob 198.51.100.1/32 trust\n";
    fs::write(file(&user, "n2"), format!("{own}{}", read(&user, "n2")?))?;
    user.run("n1", &["allow", "192.0.2.2"])?;
    ensure!(read(&user, "n2")?.starts_with(own) && !read(&user, "n1")?.contains(own));
    await_finding(&user, "n1", "198.51.100.1 255.255.255.255 trust\" is only there")?;
    drop_lines(&user, "n2", own)?;

    let obstacle = block_rules(&user, "n2")?;
    refused(
        &mut user.on("n1", &["allow", "192.0.2.3"])?,
        1,
        "running members do not: n2",
    )?;
    await_failure(&user, "n2", "could not be written")?;
    await_finding(&user, "n1", "access rules: pg_hba.conf lacks")?;
    fs::remove_dir(obstacle)?;
    await_same_lines(&user, "n2", "n1")?;

    for _ in 0..2 {
        drop_lines(&user, "n2", "ha_link")?;
        await_same_lines(&user, "n2", "n1")?;
    }
    drop_lines(&user, "n2", "ha_link")?;
    await_failure(&user, "n2", "keeps changing")?;
    ensure!(
        !read(&user, "n2")?.contains("ha_link"),
        "the member fights the tool"
    );

    // Without its primary, this member has no majority.
    let whole = marked(&user, "n1")?;
    perform(user.program("pg_ha").args(["stop", "-D", "n1"]))?;
    user.run("n2", &["allow", "--members"])?;
    ensure!(marked(&user, "n2")? == whole, "the file is not repaired");
    perform(user.program("pg_ha").args(["start", "-D", "n1"]))?;
    user.wait_for("n1", &["doctor"], "checks passed")
}

const NARROW: [&str; 2] = ["all  192.0.2.0/24", "all  192.0.2.0/25"];

fn make_alike(user: &Operator<'_>) -> Result<()> {
    let text = read(user, "n2")?.replace(NARROW[1], NARROW[0]);
    fs::write(file(user, "n2"), &text)?;
    let adopted = "SELECT count(*) FROM ha.doctor() WHERE check_name = 'access rules' AND ok";
    user.wait_for_value(&superuser(user, "n1")?, adopted, "1")?;
    ensure!(read(user, "n2")? == text, "the adoption has rewritten the file");
    Ok(())
}

fn apply_list(user: &Operator<'_>) -> Result<()> {
    let shown = user.run("n1", &["config", "show"])?;
    let lines = shown.lines().filter(|line| !line.starts_with("# "));
    let text = Vec::from_iter(lines.map(|line| line.trim_start_matches('#'))).join("\n");
    fs::write(user.home.join("group.toml"), text)?;
    user.run("n1", &["config", "apply", "group.toml"])?;
    ensure!(
        read(user, "n2")?.contains(NARROW[0]),
        "the standby keeps its own line"
    );
    Ok(())
}

/// One standby of a group of [`RELEASE`] has a narrowed line, until `unite`.
fn upgrade(stage: &Stage, unite: fn(&Operator<'_>) -> Result<()>) -> Result<()> {
    let user = Operator::new(stage)?;
    let old = released(stage, RELEASE)?;
    for (verb, name, from) in [
        ("init", "n1", None),
        ("standby", "n2", Some("n1")),
        ("witness", "w3", Some("n1")),
    ] {
        let mut command = pg_ha(&user, &old, &[]);
        command.args(user.setup(verb, name, from)?.get_args());
        trimmed_output(command.args(from.map_or(&["--dbname", "shop"][..], |_| &[])))?;
    }
    trimmed_output(
        pg_ha(&user, &old, &["allow", "192.0.2.0/24", "-d", &user.dsn("n1")?]).current_dir(&user.home),
    )?;
    let narrowed = read(&user, "n2")?.replace(NARROW[0], NARROW[1]);
    fs::write(file(&user, "n2"), &narrowed)?;

    upgrade_cold(&user, stage, &old, &["w3", "n2", "n1"])?;
    await_finding(&user, "n1", "differ from the primary's on \"n2\"")?;
    refused(
        &mut user.on("n1", &["allow", "--remove", "192.0.2.0/24"])?,
        1,
        "share one list",
    )?;
    ensure!(read(&user, "n2")? == narrowed, "the standby's file was rewritten");
    user.run("n1", &["database", "add", "blog"])?;
    user.add("standby", "n4", "n1")?;
    ensure!(read(&user, "n2")?.contains(NARROW[1]) && read(&user, "n2")?.contains("blog"));

    unite(&user)?;
    user.run("n1", &["allow", "--remove", "192.0.2.0/24"])?;
    for name in ["n1", "n2", "w3", "n4"] {
        ensure!(!read(&user, name)?.contains("192.0.2."), "{name} keeps the rule");
    }
    Ok(())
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
