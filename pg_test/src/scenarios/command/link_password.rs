//! Failure story: the nodes' password has left the database, and a member that needs it no longer has it.

use std::fs;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::{application, init};
use super::unfinished::{pg_ha, released, upgrade_cold};
use crate::runner::scenario::{Need, Scenario, Stage};

/// The last release that has stored the password in the catalog.
const RELEASE: &str = "0.7.0";

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "link_password_upgrade",
        "a cluster of 0.7.0 keeps its password in the database, or loses its delayed standby",
        upgrade,
    )
    .needs(&[Need::Release(RELEASE)])
    .weight(2)
    .full_only(),
    Scenario::new(
        "link_password_lost_by_member",
        "a member without its state directory never gets the password again, or pg_monitor reads it on a standby",
        lost_by_member,
    ),
    Scenario::new(
        "link_password_lost_by_group",
        "a group of one cannot recover its identity or its subscriptions without the password",
        lost_by_group,
    )
    .full_only(),
];

/// The nodes' passwords, as a node gets them.
pub(super) const LINK_PASSWORD: &str = "SELECT DISTINCT substring(node ->> 'dsn' FROM 'password=(\\w+)') \
    FROM jsonb_array_elements(ha.node_exchange('{\"format\": 1}') -> 'nodes') node";
const FINDINGS: &str =
    "SELECT coalesce(string_agg(check_name || ': ' || found, '; '), 'none') FROM ha.doctor() WHERE NOT ok";
const ADVICE: &str = "SELECT hint FROM ha.doctor() WHERE NOT ok AND check_name = 'nodes'' password'";
const IN_CATALOG: &str = "SELECT coalesce(string_agg(name, ' ' ORDER BY name), 'none') \
    FROM (SELECT node_name, dsn FROM ha.node_catalog UNION ALL \
          SELECT subscription_name, concat(provider_dsn, ' ', present_dsn) FROM ha.subscription_catalog) stored (name, dsn) \
   WHERE dsn ~ 'password=\\w'";

/// Starts a server again without its state directory.
fn lose_state(user: &Operator<'_>, name: &str, change: impl FnOnce() -> Result<()>) -> Result<()> {
    trimmed_output(user.program("pg_ha").args(["stop", "-D", name]))?;
    fs::remove_dir_all(user.home.join(format!("{name}.ha")))?;
    change()?;
    trimmed_output(
        user.program("pg_ctl")
            .args(["start", "-D", name, "-l", &format!("{name}.log")]),
    )
    .map(drop)
}

fn lost_by_member(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    user.add("standby", "n3", "n1")?;
    let n1 = superuser(&user, "n1")?;
    let n2 = superuser(&user, "n2")?;
    let password = user.sql(&n1, LINK_PASSWORD)?;
    user.wait_for_value(&n1, IN_CATALOG, "none")?;
    let upstream = "SELECT current_setting('primary_conninfo') || setting FROM pg_settings WHERE name = 'primary_conninfo'";
    let monitored = user.sql(&n2, &format!("SET ROLE pg_monitor; {upstream}"))?;
    ensure!(
        monitored.contains("user=ha_link") && !monitored.contains(&password),
        "pg_monitor reads {monitored}"
    );

    let sockets = user.sql(&n1, "SHOW unix_socket_directories")?;
    let local = format!("host={sockets} port={}", user.port("n1")?);
    let mut mistyped = user.program("pg_ha");
    mistyped.args(["rotate-password", "-d", &local]);
    let refusal = refused(mistyped.env("PGPASSWORD", "wrong"), 1, "password authentication")?;
    ensure!(!refusal.contains("pg_ha part"), "{refusal}");

    lose_state(&user, "n2", || Ok(()))?;
    user.wait_for_value(&n2, LINK_PASSWORD, &password)?;
    user.wait_for_value(
        &n1,
        // It returns without a vote, and gets one when it has the group's log.
        "SELECT state FROM ha.status WHERE node_name = 'n2' AND votes",
        "streaming",
    )?;
    user.run("n1", &["switchover", "n2"])?;
    let logins = "SELECT bool_and(ok) FROM ha.doctor() WHERE check_name ~ 'dsn|connection|password'";
    user.wait_for_value(&n2, logins, "t")
}

/// Recovers a group of one as the manual says.
fn recover(user: &Operator<'_>, name: &str) -> Result<()> {
    lose_state(user, name, || {
        let file = user.home.join(name).join("postgresql.auto.conf");
        Ok(fs::write(
            &file,
            fs::read_to_string(&file)? + "ha.node_name = ''\n",
        )?)
    })?;
    user.sql(&superuser(user, name)?, &format!("SELECT ha.rejoin('{name}')"))
        .map(drop)
}

fn lost_by_group(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["--no-tls"])?;
    let n1 = superuser(&user, "n1")?;
    user.sql(
        &application(&user, "n1")?,
        "CREATE TABLE orders (id int PRIMARY KEY)",
    )?;

    // Nobody else knows it.
    recover(&user, "n1")?;
    ensure!(user.sql(&n1, ADVICE)?.contains("pg_ha rotate-password"));
    user.run("n1", &["rotate-password"])?;
    user.wait_for_value(&n1, FINDINGS, "none")?;

    // The other group does.
    user.add("join", "eu1", "n1")?;
    let password = user.sql(&n1, LINK_PASSWORD)?;
    recover(&user, "eu1")?;
    let eu1 = superuser(&user, "eu1")?;
    user.sql(&n1, "INSERT INTO orders VALUES (1)")?;
    user.wait_for_value(&eu1, "SELECT count(*) FROM orders", "1")?;
    user.wait_for_value(&eu1, LINK_PASSWORD, &password)?;
    user.wait_for_value(&eu1, IN_CATALOG, "none")
}

fn upgrade(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let old = released(stage, RELEASE)?;
    for (verb, name, from) in [
        ("init", "n1", None),
        ("standby", "n2", Some("n1")),
        ("standby", "n3", Some("n1")),
    ] {
        let mut command = pg_ha(&user, &old, &[]);
        command.args(user.setup(verb, name, from)?.get_args());
        trimmed_output(command.args(from.map_or(&["--dbname", "shop"][..], |_| &[])))?;
    }
    let n1 = superuser(&user, "n1")?;
    let n3 = superuser(&user, "n3")?;
    let former = user.sql(&n1, LINK_PASSWORD)?;
    user.sql(
        &application(&user, "n1")?,
        "CREATE TABLE orders (id int PRIMARY KEY)",
    )?;

    upgrade_cold(&user, stage, &old, &["n3", "n2", "n1"])?;
    user.add("join", "eu1", "n1")?;
    user.add("standby", "eu2", "eu1")?;
    let eu1 = superuser(&user, "eu1")?;
    user.sql(&n3, "ALTER SYSTEM SET recovery_min_apply_delay = '1h'")?;
    user.run("n1", &["restart", "n3"])?;
    user.run("n1", &["tls", "enable"])?;
    // Another change of the strings must not hide that the backups have the password.
    user.run("n1", &["tls", "renew", "--authority", "--yes"])?;
    ensure!(user.sql(&n1, ADVICE)?.contains("pg_ha rotate-password"));

    let output = user.run("n1", &["rotate-password"])?;
    ensure!(output.contains("Delayed standby \"n3\""), "{output}");
    for primary in [&n1, &eu1] {
        user.wait_for_value(primary, FINDINGS, "none")?;
        ensure!(
            user.sql(&format!("{primary} user=ha_link password={former}"), "SELECT")
                .is_err()
        );
    }
    user.wait_for_value(&n1, IN_CATALOG, "n3")?;

    // When the standby replays the change, the others learn how to log in there.
    user.sql(&n3, "ALTER SYSTEM RESET recovery_min_apply_delay")?;
    user.sql(&n3, "SELECT pg_reload_conf()")?;
    user.sql(&eu1, "INSERT INTO orders VALUES (1)")?;
    user.wait_for_value(&n3, "SELECT count(*) FROM orders", "1")?;
    let count = format!("SELECT count(*) FROM ({LINK_PASSWORD}) passwords");
    for primary in [&n1, &eu1] {
        user.wait_for_value(primary, IN_CATALOG, "none")?;
        user.wait_for_value(primary, &count, "1")?;
        user.wait_for_value(primary, FINDINGS, "none")?;
    }
    Ok(())
}
