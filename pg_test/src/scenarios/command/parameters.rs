//! Failure story: a parameter of the group cuts the members off from each other, and no quorum is left to undo it.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "routine_parameter_lockout",
    "a parameter that the members need can be taken away, or cannot be overridden without a quorum",
    lockout,
)
.weight(2)
.full_only()];

const MEMBERS: [&str; 2] = ["n1", "n2"];

fn set(name: &str, value: &str) -> String {
    format!("SELECT ha.parameter_set('{name}', {value})")
}

fn lockout(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    refusals(&user)?;
    overrides(&user)
}

fn refusals(user: &Operator<'_>) -> Result<()> {
    let (one, two) = (user.superuser("n1", "shop")?, user.superuser("n2", "shop")?);
    let rejects = |name: &str, value: &str, wanted: &str| {
        let call = set(name, value);
        refused(
            user.program("psql").args(["-Xw", "-d", &two, "-c", &call]),
            1,
            wanted,
        )
        .map(drop)
    };
    rejects("ssl", "'off'", "require TLS")?;
    // PostgreSQL 18 has renamed it.
    let curves = user.sql(
        &one,
        "SELECT name FROM pg_settings WHERE name IN ('ssl_ecdh_curve', 'ssl_groups')",
    )?;
    rejects(&curves, "'secp224r1'", "must include one of")?;
    rejects("superuser_reserved_connections", "'97'", "unreserved")?;
    rejects("pre_auth_delay", "'30'", "must stay")?;
    rejects("wal_sender_timeout", "'2ms'", "at least 1s")?;
    // Each of these is harmless alone. pg_ha's certificate has no RSA key.
    user.sql(&one, &set("ssl_ciphers", "'aRSA'"))?;
    user.wait_for_value(&two, "SHOW ssl_ciphers", "aRSA")?;
    rejects("ssl_max_protocol_version", "'TLSv1.2'", "TLSv1.3")?;
    user.sql(&one, &set("ssl_ciphers", "NULL"))?;

    // A reset is harmless where it is called, but n1 has nothing to fall back on.
    user.sql(&one, &set("ssl", "'on'"))?;
    user.wait_for_value(&two, "SELECT value FROM ha.parameters WHERE name = 'ssl'", "on")?;
    let file = user.home.join("n1/postgresql.conf");
    let original = fs::read(&file)?;
    writeln!(File::options().append(true).open(&file)?, "ssl = off")?;
    user.sql(&two, &set("ssl", "NULL"))?;
    let kept = "SELECT count(*) > 0 FROM ha.events WHERE kind = 'parameters_rejected' AND message LIKE '%require TLS%'";
    user.wait_for_value(&one, kept, "t")?;
    rejects_reset_here(user, &one)?;
    fs::write(&file, original)?;

    // Only pg_hba.conf requires TLS now.
    let relax = "SELECT ha.node_set(node_name::text, 'dsn', replace(dsn, 'verify-full', 'prefer')) FROM ha.node_catalog";
    user.sql(&one, relax)?;
    let verifying = "SELECT count(*) FROM ha.node_catalog WHERE dsn LIKE '%verify-full%'";
    user.wait_for_value(&two, verifying, "0")?;
    for name in MEMBERS {
        let file = user.home.join(name).join("pg_hba.conf");
        let rules = fs::read_to_string(&file)?;
        fs::write(&file, format!("hostnossl replication all all reject\n{rules}"))?;
        user.sql(&user.superuser(name, "shop")?, "SELECT pg_reload_conf()")?;
    }
    rejects("ssl", "'off'", "require TLS")
}

fn rejects_reset_here(user: &Operator<'_>, dsn: &str) -> Result<()> {
    user.sql(dsn, &set("ssl", "'on'"))?;
    let reset = set("ssl", "NULL");
    refused(
        user.program("psql").args(["-Xw", "-d", dsn, "-c", &reset]),
        1,
        "cannot reset",
    )
    .map(drop)
}

fn overrides(user: &Operator<'_>) -> Result<()> {
    let (one, two) = (user.superuser("n1", "shop")?, user.superuser("n2", "shop")?);
    let control = |verb: &str, name: &str| {
        let mut command = user.program("pg_ha");
        command.args([verb, "-D", name]);
        command
    };
    // No check can foresee that this file will be removed.
    let file = user.home.join("authority.pem");
    let root = user.sql(&one, "SELECT file FROM ha.status_tls WHERE kind = 'root'")?;
    trimmed_output(user.program("psql").args(["-Xw", "-d", &one, "-c"]).arg(format!(
        "COPY (SELECT regexp_split_to_table(pg_read_file('{root}'), '\\n')) TO '{}'",
        file.display()
    )))?;
    user.sql(&one, &set("ssl_ca_file", &format!("'{}'", file.display())))?;
    user.sql(&one, &set("work_mem", "'9MB'"))?;
    user.wait_for_value(&two, "SHOW work_mem", "9MB")?;
    for name in MEMBERS {
        trimmed_output(&mut control("stop", name))?;
    }
    fs::remove_file(&file)?;
    refused(&mut control("start", "n1"), 1, "authority.pem")?;

    let start_with_override = |name: &str| {
        let path = user.home.join(name).join("postgresql.auto.conf");
        let mut file = File::options().append(true).open(path)?;
        writeln!(file, "ha.local_parameters = 'ssl_ca_file'\nssl_ca_file = ''")?;
        trimmed_output(&mut control("start", name))
    };
    start_with_override("n1")?;
    user.sql(
        &one,
        "ALTER SYSTEM SET ha.local_parameters = 'ssl_ca_file, Work_Mem'",
    )?;
    user.sql(&one, "ALTER SYSTEM SET work_mem = '5MB'")?;
    user.sql(&one, "SELECT pg_reload_conf()")?;
    user.wait_for_value(&one, "SHOW work_mem", "5MB")?;
    wait::holds(
        "n1 keeps its value without a quorum",
        Duration::from_secs(3),
        || {
            let found = user.sql(&one, "SHOW work_mem")?;
            ensure!(found == "5MB", "it has {found}");
            Ok(())
        },
    )?;

    start_with_override("n2")?;
    let finding = "SELECT found FROM ha.doctor() WHERE check_name = 'ha.local_parameters'";
    user.wait_for_value(&one, finding, "overrides the group in: ssl_ca_file, work_mem")?;
    user.wait_for_value(&one, &format!("{} IS NOT NULL", set("ssl_ca_file", "NULL")), "t")?;
    for dsn in [&one, &two] {
        user.sql(dsn, "ALTER SYSTEM RESET ha.local_parameters")?;
        user.sql(dsn, "SELECT pg_reload_conf()")?;
        let lines = "SELECT count(*) FROM pg_file_settings WHERE name = 'ssl_ca_file'";
        user.wait_for_value(dsn, lines, "0")?;
        user.wait_for_value(dsn, "SHOW work_mem", "9MB")?;
    }
    Ok(())
}
