//! The file in git is not the truth: the members have values and rules that it does not say, or that it only claims.

use std::fs;

use anyhow::{Result, ensure};

use super::super::members::superuser;
use super::super::operator::{Operator, refused};
use super::super::setup::init;
use super::{apply, require_unchanged, show};
use crate::harness::subcommands::perform;
use crate::runner::scenario::Stage;

const TRUST: &str = "host all all 192.0.2.0/24 trust";

/// What a dry run with `--prune` prints, which must exit with this status.
fn dry_run(user: &Operator<'_>, text: &str, status: i32) -> Result<String> {
    let output = apply(user, text, &["--prune", "--dry-run"])?.output()?;
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.code() == Some(status), "the dry run said: {said}");
    Ok(said)
}

fn require_lines(text: &str, lines: &[&str]) -> Result<()> {
    for line in lines {
        ensure!(text.contains(line), "{line} is not in {text}");
    }
    Ok(())
}

fn put_first(user: &Operator<'_>, name: &str, line: &str) -> Result<()> {
    let path = user.home.join(name).join("pg_hba.conf");
    Ok(fs::write(
        &path,
        format!("{line}\n{}", fs::read_to_string(&path)?),
    )?)
}

fn alter_system(user: &Operator<'_>) -> Result<()> {
    let (primary, standby) = (superuser(user, "n1")?, superuser(user, "n2")?);
    let saved = user.sql(&primary, "SELECT ha.config_document()")?;
    user.sql(&primary, "ALTER SYSTEM SET timezone = 'Europe/Berlin'")?;
    user.sql(&primary, "SELECT pg_reload_conf()")?;
    let instant = "SELECT timestamptz '2026-01-01 09:00' AT TIME ZONE 'UTC'";
    user.wait_for_value(&standby, instant, "2026-01-01 08:00:00")?;

    // A job with a file of release 0.8.0 leaves it alone, as it did there, and gives no member a vote.
    let before_members = saved.split("[members").next().unwrap_or_default();
    perform(&mut apply(user, before_members, &["--prune", "--yes"])?)?;
    require_lines(
        &show(user, "n1")?,
        &["timezone = \"Europe/Berlin\"", "reporting = true"],
    )?;
    let mut psql = user.program("psql");
    psql.args([
        "-Xw",
        "-d",
        &primary,
        "-c",
        "ALTER SYSTEM SET max_connections = 1",
    ]);
    refused(&mut psql, 1, "for the group")?;
    let lines = fs::read_to_string(user.home.join("n1/postgresql.auto.conf"))?;
    ensure!(
        !lines.contains("max_connections"),
        "the refused line stays: {lines}"
    );

    user.sql(&primary, "ALTER SYSTEM RESET timezone")?;
    user.sql(&primary, "SELECT pg_reload_conf()")?;
    user.wait_for_value(
        &standby,
        "SELECT current_setting('timezone') = 'Europe/Berlin'",
        "f",
    )
}

fn names(user: &Operator<'_>) -> Result<()> {
    let set = |name, value| user.on("n1", &["config", "set", name, value]);
    refused(&mut set("backups.retention", "30 days")?, 1, "unrecognized name")?;
    refused(&mut set("app.region", "eu")?, 1, "parameters.app.region")?;
    refused(
        &mut set("members.n2.parameters.timezone", "UTC")?,
        1,
        "the same value",
    )?;
    for (name, value) in [
        ("parameters.app.region", "us"),
        ("app.region", "eu"),
        ("search_path", "keycloak, public"),
        ("ha.http_listen_addresses", "127.0.0.1"),
        ("members.n2.parameters.work_mem", "7MB"),
        ("work_mem", "9MB"),
    ] {
        perform(&mut set(name, value)?)?;
    }
    let values = "SELECT current_setting('work_mem') || ' ' || current_setting('app.region', true)";
    user.wait_for_value(&superuser(user, "n1")?, values, "9MB eu")?;
    user.wait_for_value(&superuser(user, "n2")?, values, "7MB eu")
}

pub(super) fn values(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["-c", "random_page_cost=1.1"])?;
    user.add("standby", "n2", "n1")?;
    user.add("witness", "w", "n1")?;
    user.run("n1", &["config", "set", "members.n1.parameters.jit", "off"])?;
    user.wait_for_value(&superuser(&user, "n1")?, "SHOW jit", "off")?;
    perform(user.setup("standby", "n3", Some("n1"))?.arg("--reporting"))?;
    let copied = fs::read_to_string(user.home.join("n3/postgresql.auto.conf"))?;
    ensure!(
        !copied.contains("jit"),
        "a new member has its source's own parameter"
    );
    user.run("n1", &["config", "set", "members.n1.parameters.jit", "--reset"])?;
    alter_system(&user)?;
    names(&user)?;
    let file = show(&user, "n2")?;
    let wanted = [
        "database = \"shop\"",
        "networks = [",
        "random_page_cost = \"1.1\"",
        "search_path = \"keycloak, public\"",
        "[members.n2.parameters]",
        "work_mem = \"7MB\"",
        "witness = true",
    ];
    require_lines(&file, &wanted)?;
    ensure!(
        !file.contains("ha_link") && !file.contains("wal_log_hints") && !file.contains("answered"),
        "{file}"
    );
    require_lines(&dry_run(&user, &file, 0)?, &["Nothing to change."])?;

    let standby = superuser(&user, "n2")?;
    user.sql(&standby, "ALTER SYSTEM SET autovacuum = off")?;
    put_first(&user, "n2", TRUST)?;
    put_first(&user, "w", TRUST)?;
    user.sql(&standby, "SELECT pg_reload_conf()")?;
    let drift = [
        "n2: - ALTER SYSTEM has set autovacuum",
        "n2: - pg_hba.conf has",
        "w: - pg_hba.conf has",
    ];
    require_lines(&dry_run(&user, &file, 1)?, &drift)?;
    let is_new = |line: &&str| line.starts_with("host = ") || line.starts_with("port = ");
    let without_hosts = Vec::from_iter(file.lines().filter(|line| !is_new(line))).join("\n");
    require_lines(
        &dry_run(&user, &without_hosts, 0)?,
        &["autovacuum", "192.0.2.0/24"],
    )?;
    refused(&mut apply(&user, &file, &["--prune"])?, 1, "--yes")?;
    perform(&mut apply(&user, &file, &["--prune", "--yes"])?)?;
    let state =
        "SELECT current_setting('autovacuum') || count(*) FROM pg_hba_file_rules WHERE address = '192.0.2.0'";
    user.wait_for_value(&standby, state, "on0")?;
    dry_run(&user, &file, 0)?;

    let renamed = file.replace("[members.n3", "[members.n4");
    require_lines(&dry_run(&user, &renamed, 1)?, &["pg_ha part n3"])
}

pub(super) fn rules(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    let (primary, standby) = (superuser(&user, "n1")?, superuser(&user, "n2")?);
    let saved = user.sql(&primary, "SELECT ha.config_document()")?;
    user.sql(&primary, "CREATE DATABASE wiki")?;
    user.run("n1", &["database", "add", "wiki"])?;
    require_unchanged(&user, &saved, &["--prune", "--yes"])?;

    // The server compares a rule with the first name of an address, which for this one is localhost.
    let alias = fs::read_to_string("/proc/sys/kernel/hostname")?;
    if alias.trim() != "localhost" {
        let by_alias = saved.replace("127.0.0.0/8", alias.trim());
        refused(&mut apply(&user, &by_alias, &[])?, 1, "would cut the members off")?;
    }

    // A line that all members have of their own is in the document, and is no change.
    for name in ["n1", "n2"] {
        put_first(&user, name, "host all all 198.51.100.0/24 reject")?;
    }
    let shown = show(&user, "n1")?;
    require_lines(&shown, &["address = \"198.51.100.0/24\""])?;
    dry_run(&user, &shown, 0)?;
    refused(
        &mut user.on("n1", &["allow", "198.51.100.7"])?,
        1,
        "an earlier rule rejects it",
    )?;

    let file = "[group]\nnetworks = ['10.1.0.0/24']\n[[access]]\ntype = 'host'\ndatabase = 'shop'\nrole = 'shop'\n\
                address = '10.2.0.0/16'\nmethod = 'scram-sha-256'";
    perform(&mut apply(&user, file, &[])?)?;
    let roles = "SELECT string_agg(user_name[1], ' ' ORDER BY line_number) FROM pg_hba_file_rules WHERE address LIKE '10.%'";
    let superuser_name = user.sql(&primary, "SELECT current_user")?;
    user.wait_for_value(&standby, roles, &format!("ha_link shop {superuser_name}"))?;
    require_unchanged(&user, file, &[])?;
    user.run("n1", &["switchover", "n2"]).map(drop)
}

/// The settings and the rules for other hosts, without what names one server.
const IN_EFFECT: &str = "\
    SELECT name || ' = ' || setting FROM pg_settings WHERE name !~ '(_file|_directory|_directories|^listen_addresses)$' \
    UNION ALL SELECT concat_ws(' ', type, database, user_name, address, auth_method) FROM pg_hba_file_rules \
               WHERE address !~ '^(127|::1)'";

pub(super) fn adopted(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let mut initdb = user.program("initdb");
    perform(initdb.args(["--no-sync", "--encoding=UTF8", "--data-checksums", "n1"]))?;
    let main = user.home.join("n1/postgresql.conf");
    let tuning = "work_mem = 77MB\nmax_connections = 60\nsearch_path = 'keycloak, public'\nhuge_pages = off\n\
                  shared_preload_libraries = 'auto_explain'\nauto_explain.log_min_duration = 2s\n";
    fs::write(&main, fs::read_to_string(&main)? + tuning)?;
    fs::write(
        user.home.join("n1/postgresql.auto.conf"),
        "timezone = 'Asia/Tokyo'\n",
    )?;
    put_first(&user, "n1", "host shop bob 192.0.2.0/24 scram-sha-256")?;
    init(&user, &[])?;
    let before = user.sql(&superuser(&user, "n1")?, IN_EFFECT)?;
    let file = show(&user, "n1")?;
    require_lines(
        &file,
        &[
            "work_mem = \"77MB\"",
            "timezone = \"Asia/Tokyo\"",
            "role = \"bob\"",
        ],
    )?;
    dry_run(&user, &file, 0)?;

    perform(user.program("pg_ha").args(["stop", "-D", "n1"]))?;
    fs::remove_file(user.home.join(".pgpass"))?;
    fs::write(user.home.join("password"), "secret")?;
    let mut up = user.program("pg_ha");
    perform(up.args([
        "up",
        "group.toml",
        "--name",
        "n1",
        "-D",
        "copy",
        "--password-file",
        "password",
    ]))?;
    let after = user.sql(&superuser(&user, "n1")?, IN_EFFECT)?;
    let only = |one: &str, other: &str| {
        let lines = one.lines().filter(|line| other.lines().all(|it| it != *line));
        Vec::from_iter(lines.map(str::to_owned))
    };
    ensure!(
        before == after,
        "{:?} has become {:?}",
        only(&before, &after),
        only(&after, &before)
    );
    Ok(())
}
