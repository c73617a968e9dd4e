//! Failure story: a minor release of PostgreSQL brings `output_plugin_libraries`, and replication stops at the restart.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::Operator;
use super::setup::{application, init};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "routine_minor_upgrade",
        "groups that were set up before PostgreSQL had a list of output plugins stop replicating, without a warning",
        minor_upgrade,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_earlier_minor",
        "a server whose minor release has no list of output plugins cannot be added or restored, because of pg_ha's own line",
        earlier_minor,
    )
    .weight(2)
    .full_only(),
];

const NAME: &str = "output_plugin_libraries";

fn minor_upgrade(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let (first, admin) = (application(&user, "n1")?, user.superuser("n1", "shop")?);
    user.sql(&first, "CREATE TABLE orders (id int PRIMARY KEY)")?;
    user.add("join", "n2", "n1")?;
    let second = application(&user, "n2")?;

    // These are the files of a server that was set up on a release without the list.
    for name in ["n1", "n2"] {
        trimmed_output(user.program("pg_ha").args(["stop", "-D", name]))?;
        for file in ["pg_ha.conf", "postgresql.conf"].map(|file| user.home.join(name).join(file)) {
            let text = fs::read_to_string(&file)?;
            let others: String = text
                .split_inclusive('\n')
                .filter(|line| !line.contains(NAME))
                .collect();
            fs::write(file, others)?;
        }
        trimmed_output(user.program("pg_ha").args(["start", "-D", name]))?;
    }
    let findings = format!(
        "SELECT string_agg(check_name, ', ') FROM ha.doctor() WHERE NOT ok AND check_name ^@ '{NAME}'"
    );
    let has_setting = stage.install.has_setting(NAME);
    let warning = if has_setting {
        NAME.to_owned()
    } else {
        format!("{NAME} after a minor upgrade")
    };
    user.wait_for_value(&admin, &findings, &warning)?;
    for (id, dsn) in [(1, &first), (2, &second)] {
        user.wait_for_value(
            dsn,
            &format!("INSERT INTO orders VALUES ({id}) RETURNING true"),
            "t",
        )?;
    }

    // The administrator lists another plugin, and forgets pg_ha.
    let file = user.home.join("n1/postgresql.conf");
    let original = fs::read_to_string(&file)?;
    fs::write(&file, format!("{original}{NAME} = 'wal2json'\n"))?;
    let found = user.sql(&admin, &findings)?;
    ensure!(
        found.contains(&format!("{NAME} in the configuration files")),
        "the doctor finds {found:?}"
    );
    fs::write(&file, original)?;

    // With the line that the doctor names, the changes that were held back arrive.
    for name in ["n1", "n2"].into_iter().filter(|_| has_setting) {
        let file = user.home.join(name).join("postgresql.conf");
        let text = fs::read_to_string(&file)?;
        fs::write(file, format!("{text}{NAME} = 'pgoutput, test_decoding, pg_ha'\n"))?;
        user.sql(&user.superuser(name, "shop")?, "SELECT pg_reload_conf()")?;
    }
    for dsn in [&first, &second] {
        user.wait_for_value(dsn, "SELECT sum(id) FROM orders", "3")?;
    }
    user.wait_for_value(&admin, &findings, if has_setting { "" } else { &warning })
}

/// Makes a server like an earlier minor release: the setting gets another name, and its default admits pg_ha.
fn remove_setting(postgres: &Path) -> Result<()> {
    let (mut bytes, permissions) = (fs::read(postgres)?, fs::metadata(postgres)?.permissions());
    for (old, new) in [
        (NAME, "output_plugin_librariez"),
        ("pgoutput, test_decoding", "pgoutput,         pg_ha"),
    ] {
        let mut start = 0;
        while let Some(offset) = bytes[start..]
            .windows(old.len())
            .position(|it| it == old.as_bytes())
        {
            start += offset;
            bytes[start..start + old.len()].copy_from_slice(new.as_bytes());
        }
    }
    // It may be a hard link to the shared file.
    fs::remove_file(postgres)?;
    fs::write(postgres, bytes)?;
    Ok(fs::set_permissions(postgres, permissions)?)
}

fn earlier_minor(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let earlier = stage
        .install
        .private_copy(&user.home.join("earlier"))?
        .bin
        .clone();
    remove_setting(&earlier.join("postgres"))?;
    let backups = user.home.join("backups").to_string_lossy().into_owned();
    init(&user, &["--backup-to", &backups])?;
    let (first, admin) = (application(&user, "n1")?, user.superuser("n1", "shop")?);
    user.sql(&first, "CREATE TABLE orders (id int PRIMARY KEY)")?;
    // This is also a line of postgresql.auto.conf, which a base backup brings along.
    if stage.install.has_setting(NAME) {
        user.sql(
            &admin,
            &format!("SELECT ha.parameter_set('{NAME}', 'pgoutput, pg_ha')"),
        )?;
    }
    let report = user.run("n1", &["upgrade", "--bindir", &earlier.to_string_lossy()])?;
    ensure!(report.contains("has passed"), "{report}");
    for (verb, name) in [("standby", "n2"), ("witness", "w"), ("join", "m1")] {
        trimmed_output(user.setup(verb, name, Some("n1"))?.arg("--bindir").arg(&earlier))?;
    }
    let has_setting = format!("SELECT count(*) FROM pg_settings WHERE name = '{NAME}'");
    ensure!(user.sql(&user.superuser("m1", "shop")?, &has_setting)? == "0");
    user.sql(&application(&user, "m1")?, "INSERT INTO orders VALUES (1)")?;
    let standby = user.superuser("n2", "shop")?;
    user.wait_for_value(&standby, "TABLE orders", "1")?;
    user.sql(&admin, "SELECT ha.parameter_set('work_mem', '7MB')")?;
    user.wait_for_value(&standby, "SHOW work_mem", "7MB")?;
    let findings = "SELECT check_name FROM ha.doctor() WHERE NOT ok AND check_name ~ 'parameters'";
    user.wait_for_value(&standby, findings, "")?;

    user.run("n1", &["backup"])?;
    let mut restore = user.program("pg_ha");
    restore.args(["restore", "-D", "copy", "--from", &backups, "--port"]);
    trimmed_output(
        restore
            .arg(user.port("copy")?.to_string())
            .arg("--bindir")
            .arg(&earlier),
    )?;
    let mut query = user.program("psql");
    query.args([
        "-XAt",
        "shop",
        "-p",
        &user.port("copy")?.to_string(),
        "-c",
        &has_setting,
    ]);
    let found = trimmed_output(query.args(["-c", "TABLE orders", "-h"]).arg(&user.home))?;
    ensure_rows!(found == "0\n1", "the restored server answers {found:?}");

    // After its minor upgrade, the standby takes the group's list.
    if stage.install.has_setting(NAME) {
        trimmed_output(user.program("pg_ha").args(["stop", "-D", "n2"]))?;
        fs::remove_file(earlier.join("postgres"))?;
        fs::copy(stage.install.bin.join("postgres"), earlier.join("postgres"))?;
        trimmed_output(user.program("pg_ha").args(["start", "-D", "n2"]))?;
        user.wait_for_value(&standby, &format!("SHOW {NAME}"), "pgoutput, pg_ha")?;
    }
    Ok(())
}
