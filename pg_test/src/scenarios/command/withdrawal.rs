//! Failure story: a password, a key or an access rule has been withdrawn, and still works somewhere; or a secret leaves through
//! a change stream or a backup.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;

use super::access::block_rules;
use super::load::Background;
use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::init;
use super::unfinished::{pg_ha, released};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

const PREVIOUS: &str = "0.8.0";

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "withdrawal_key_upgrade",
        "the TLS key moves while a member may need the older library, stays in the backups, or is the one that they have",
        key_upgrade,
    )
    .needs(&[Need::Release(PREVIOUS)])
    .full_only(),
    Scenario::new(
        "withdrawal_key",
        "a backup has a member's TLS key, or a server does not start without it",
        key,
    )
    .full_only(),
    Scenario::new(
        "withdrawal_messages",
        "a consumer of one table gets passwords, verifiers and other tables' rows in pg_ha's messages",
        messages,
    )
    .full_only(),
    Scenario::new(
        "withdrawal_witness",
        "a superuser's former password, or a former superuser, opens a witness or a delayed standby",
        witness,
    )
    .full_only(),
    Scenario::new(
        "withdrawal_missed_rules",
        "a client gets into a standby that has missed its rejection, and keeps its session",
        missed_rules,
    )
    .full_only(),
    Scenario::new(
        "withdrawal_without_tls",
        "a role that is rejected with TLS gets in after \"allow --no-tls\"",
        without_tls,
    ),
];

const FINDINGS: &str =
    "SELECT coalesce(string_agg(check_name || ': ' || found, '; '), 'none') FROM ha.doctor() WHERE NOT ok";

/// Each plugin with the options that change what it sends.
const CONSUMERS: [(&str, &str); 6] = [
    (
        "pgoutput",
        "'proto_version', '1', 'publication_names', 'one', 'messages', 'true'",
    ),
    (
        "pgoutput",
        "'proto_version', '1', 'publication_names', 'one', 'messages', 'true', 'binary', 'true'",
    ),
    (
        "pgoutput",
        "'proto_version', '2', 'publication_names', 'one', 'messages', 'true', 'streaming', 'on'",
    ),
    ("test_decoding", "'include-rewrites', 'on'"),
    ("test_decoding", "'only-local', 'on'"),
    ("test_decoding", "'stream-changes', 'on'"),
];

fn messages(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["-c", "logical_decoding_work_mem=64kB"])?;
    user.add("join", "eu1", "n1")?;
    let admin = superuser(&user, "n1")?;
    for statement in [
        "CREATE TABLE orders (id int PRIMARY KEY, note text)",
        "CREATE TABLE salaries (id int PRIMARY KEY, note text)",
        "CREATE PUBLICATION one FOR TABLE orders",
        "CREATE ROLE feed LOGIN REPLICATION PASSWORD 'feed'",
        "SELECT pg_create_logical_replication_slot(it, it) FROM unnest('{pgoutput, test_decoding}'::name[]) it",
        "SELECT pg_create_logical_replication_slot('theirs', 'pg_ha')",
        "CREATE FOREIGN DATA WRAPPER wrapper; CREATE SERVER billing FOREIGN DATA WRAPPER wrapper",
        "CREATE USER MAPPING FOR shop SERVER billing OPTIONS (user 'clerk', password 'mapped secret')",
        "CREATE ROLE clerk LOGIN PASSWORD 'other secret'",
        "INSERT INTO salaries VALUES (1, 'unpublished row')",
        "CREATE MATERIALIZED VIEW payroll AS TABLE salaries",
        "INSERT INTO orders SELECT id, 'published row' FROM generate_series(1, 2000) id;
         ALTER USER MAPPING FOR shop SERVER billing OPTIONS (SET password 'mapped secret too')",
        "SELECT pg_logical_emit_message(true, 'shop', 'own message')",
    ] {
        user.sql(&admin, statement)?;
    }
    let mapped = "SELECT umoptions::text ~ 'mapped secret too' FROM pg_user_mapping";
    user.wait_for_value(&superuser(&user, "eu1")?, mapped, "t")?;

    let feed = format!("{admin} user=feed password=feed");
    let peek = |slot: &str, options: &str| {
        format!(
            "SELECT encode(data, 'escape') FROM pg_logical_slot_peek_binary_changes('{slot}', NULL, NULL, {options})"
        )
    };
    for (plugin, options) in CONSUMERS {
        let stream = user.sql(&feed, &peek(plugin, options))?;
        ensure!(
            stream.contains("own message"),
            "{plugin} with {options} lacks the user's message"
        );
        // Only a plugin without publications shows every table.
        let rows = (plugin == "pgoutput").then_some("unpublished row");
        for secret in ["mapped secret", "SCRAM-SHA-256", "pg_ha.ddl"]
            .into_iter()
            .chain(rows)
        {
            ensure_rows!(
                !stream.contains(secret),
                "{plugin} with {options} has sent {secret:?}"
            );
        }
    }
    let own_plugin = peek("theirs", "'proto_version', '1'");
    let mut psql = user.program("psql");
    refused(
        psql.args(["-Xw", "-d", &feed, "-c", &own_plugin]),
        1,
        "ha_replication",
    )
    .map(drop)
}

fn await_refusal(user: &Operator<'_>, dsn: &str) -> Result<()> {
    wait::until("the login is refused", TIMEOUT, || {
        Ok(Probe::when(user.sql(dsn, "SELECT").is_err(), dsn))
    })
}

fn start(user: &Operator<'_>, name: &str) -> Result<()> {
    let log = format!("{name}.log");
    trimmed_output(user.program("pg_ctl").args(["start", "-D", name, "-l", &log])).map(drop)
}

fn stop(user: &Operator<'_>, name: &str) -> Result<()> {
    trimmed_output(user.program("pg_ctl").args(["stop", "-D", name])).map(drop)
}

fn witness(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    user.add("witness", "w", "n1")?;
    let local = format!(
        "host={} port={} dbname=shop",
        user.home.display(),
        user.port("n1")?
    );
    let saved = superuser(&user, "w")?;
    let with = |login: &str| format!("{saved} {login}");
    let set = |password: &str| user.sql(&local, &format!("ALTER ROLE CURRENT_USER PASSWORD '{password}'"));

    let delayed = superuser(&user, "n2")?;
    user.sql(&delayed, "ALTER SYSTEM SET recovery_min_apply_delay = '1h'")?;
    user.sql(&delayed, "SELECT pg_reload_conf()")?;
    user.wait_for_value(&delayed, "SHOW recovery_min_apply_delay", "1h")?;

    user.sql(&saved, "SELECT")?;
    set("second")?;
    await_refusal(&user, &saved)?;
    await_refusal(&user, &delayed)?;
    let on_socket = format!("{local} port={}", user.port("n2")?);
    user.sql(&on_socket, "ALTER SYSTEM RESET recovery_min_apply_delay")?;
    user.sql(&on_socket, "SELECT pg_reload_conf()")?;
    user.wait_for_value(&format!("{delayed} password=second"), "SELECT true", "t")?;
    user.wait_for_value(&with("password=second"), "SELECT true", "t")?;
    trimmed_output(user.on("n1", &["tls", "renew"])?.env("PGPASSWORD", "second"))?;

    // A superuser comes and goes.
    let deputy = with("user=deputy password=deputy");
    user.sql(&local, "CREATE ROLE deputy LOGIN SUPERUSER PASSWORD 'deputy'")?;
    user.wait_for_value(&deputy, "SHOW is_superuser", "on")?;
    let _session = Background::session(&user, &deputy, "")?;
    user.sql(&local, "ALTER ROLE deputy NOSUPERUSER")?;
    await_refusal(&user, &deputy)?;
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'deputy'";
    user.wait_for_value(&with("password=second"), sessions, "0")?;

    // The witness misses a change, and then starts alone.
    user.crash("w")?;
    set("third")?;
    let third = user.sql(
        &local,
        "SELECT rolpassword FROM pg_authid WHERE rolname = current_user",
    )?;
    wait::until("the group has the password", TIMEOUT, || {
        let entries = fs::read(user.home.join("n2.ha/entries"))?;
        Ok(Probe::when(
            String::from_utf8_lossy(&entries).contains(&third),
            "not yet",
        ))
    })?;
    for name in ["n2", "n1"] {
        user.crash(name)?;
    }
    start(&user, "w")?;
    let mut psql = user.program("psql");
    refused(
        psql.args(["-Xw", "-d", &with("password=second"), "-c", "SELECT"]),
        2,
        "has not heard",
    )?;
    start(&user, "n1")?;
    user.wait_for_value(&with("password=third"), "SELECT true", "t")?;
    ensure!(
        user.sql(&with("password=second"), "SELECT").is_err(),
        "the former password works"
    );
    Ok(())
}

fn missed_rules(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    user.add("witness", "w", "n1")?;
    let admin = superuser(&user, "n1")?;
    let standby = superuser(&user, "n2")?;
    for role in ["gone", "stays"] {
        user.sql(
            &admin,
            &format!("CREATE ROLE {role} LOGIN REPLICATION PASSWORD 'secret'"),
        )?;
    }
    user.wait_for_value(
        &standby,
        "SELECT count(*) FROM pg_roles WHERE rolname = 'stays'",
        "1",
    )?;
    let session = |dsn: String| Background::session(&user, &format!("{dsn} password=secret"), "SELECT;");
    let _earlier = session(format!("{admin} user=gone"))?;

    stop(&user, "n2")?;
    user.sql(
        &admin,
        "SELECT ha.access_add('127.0.0.0/8', 'all,replication', 'gone', 'reject')",
    )?;
    let obstacle = block_rules(&user, "n2")?;
    start(&user, "n2")?;
    let routed = format!("host=127.0.0.1 port={} dbname=shop", user.port("n2")? + 1001);
    user.wait_for_value(
        &format!("{routed} user=stays password=secret"),
        "SELECT true",
        "t",
    )?;
    let mut sessions = Vec::new();
    for role in ["gone", "stays"] {
        let direct = format!("{standby} user={role} application_name=direct");
        sessions.push(session(direct.clone())?);
        let physical = format!("{direct} password=secret replication=true");
        sessions.push(Background::session(&user, &physical, "IDENTIFY_SYSTEM;")?);
        sessions.push(Background::session(
            &user,
            &format!("{routed} user={role} password=secret"),
            "",
        )?);
    }
    let connected = "SELECT string_agg(it, ' ' ORDER BY it) \
                       FROM (SELECT usename::text FROM pg_stat_activity WHERE application_name = 'direct' \
                             UNION ALL SELECT role_name FROM ha.status_router_clients) s (it)";
    user.wait_for_value(&standby, connected, "gone gone gone stays stays stays")?;

    fs::remove_dir(obstacle)?;
    user.wait_for_value(&standby, connected, "stays stays stays")?;
    // As on a plain server, a change ends no session on a member that was running.
    let earlier = user.sql(
        &admin,
        "SELECT count(*) FROM pg_stat_activity WHERE usename = 'gone' AND application_name = 'psql'",
    )?;
    ensure!(earlier != "0", "the primary has ended a session");
    Ok(())
}

fn without_tls(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let admin = superuser(&user, "n1")?;
    // initdb's lines admit this host to all databases.
    let file = user.home.join("n1/pg_hba.conf");
    let owners = "hostssl all carol all reject\n";
    fs::write(
        &file,
        owners.to_owned() + &fs::read_to_string(&file)?.replace("host    all", "#"),
    )?;
    for statement in [
        "CREATE DATABASE wiki",
        "CREATE ROLE alice LOGIN PASSWORD 'secret'; CREATE ROLE bob LOGIN PASSWORD 'secret'",
        "CREATE ROLE carol LOGIN PASSWORD 'secret'",
        "SELECT ha.access_add('127.0.0.1', 'wiki', type => 'hostssl')",
        "SELECT ha.access_add('127.0.0.1', role => 'bob', method => 'reject', type => 'hostssl')",
    ] {
        user.sql(&admin, statement)?;
    }
    user.run("n1", &["allow", "127.0.0.1", "--database", "wiki", "--no-tls"])?;
    let login = |role: &str| format!("{admin} dbname=wiki user={role} password=secret sslmode=disable");
    user.wait_for_value(&login("alice"), "SELECT true", "t")?;
    for role in ["bob", "carol"] {
        ensure_rows!(
            user.sql(&login(role), "SELECT").is_err(),
            "{role} is admitted without TLS"
        );
    }
    let bypass = "SELECT count(*) FROM ha.doctor() WHERE check_name = 'access without TLS'";
    user.wait_for_value(&admin, bypass, "0")?;
    user.sql(
        &admin,
        "SELECT ha.access_drop('127.0.0.1', role => 'bob', type => 'hostnossl')",
    )?;
    user.wait_for_value(&admin, bypass, "1")
}

/// The file of the key that a running server uses.
fn key_file(user: &Operator<'_>, name: &str) -> Result<PathBuf> {
    let local = format!(
        "host={} port={} dbname=shop",
        user.home.display(),
        user.port(name)?
    );
    Ok(user.home.join(name).join(user.sql(&local, "SHOW ssl_key_file")?))
}

fn key_of(user: &Operator<'_>, name: &str) -> Result<String> {
    let pem = fs::read_to_string(key_file(user, name)?)?;
    Ok(pem
        .split_once("BEGIN PRIVATE KEY")
        .context("the file has no key")?
        .1
        .to_owned())
}

fn require_no_key(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory.join("pg_ha_tls"))? {
        let file = entry?.path();
        let has_key = fs::read_to_string(&file)?.contains("PRIVATE KEY");
        ensure_rows!(!has_key, "{} has a key", file.display());
    }
    Ok(())
}

/// Waits until the members and their routers show certificates that `root.crt` verifies.
fn await_verified(user: &Operator<'_>, names: &[&str]) -> Result<()> {
    for name in names {
        let routed = user.owner(name, "shop").ok().filter(|_| *name != "w");
        for dsn in routed.into_iter().chain([superuser(user, name)?]) {
            user.wait_for_value(
                &format!("{dsn} sslmode=verify-full sslrootcert=root.crt"),
                "SELECT true",
                "t",
            )?;
        }
    }
    Ok(())
}

/// Requires that a server which was made from a copy of `n1` runs with TLS, and with a key of its own.
fn require_own_key(user: &Operator<'_>, name: &str) -> Result<()> {
    let login = format!(
        "{} user=reader password=secret sslmode=require",
        superuser(user, name)?
    );
    user.wait_for_value(&login, "SELECT true", "t")?;
    ensure_rows!(
        key_of(user, name)? != key_of(user, "n1")?,
        "{name} has the primary's key"
    );
    stop(user, name)
}

fn key(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let repository = user.home.join("backups").display().to_string();
    init(&user, &["--backup-to", &repository])?;
    require_no_key(&user.home.join("n1"))?;
    user.add("standby", "n2", "n1")?;
    user.add("witness", "w", "n1")?;
    let admin = superuser(&user, "n1")?;
    user.sql(&admin, "CREATE ROLE reader LOGIN PASSWORD 'secret'")?;
    fs::write(user.home.join("root.crt"), user.run("n1", &["tls", "root"])?)?;
    await_verified(&user, &["n1", "n2", "w"])?;
    user.run("n1", &["backup"])?;

    let port = user.port("restored")?.to_string();
    let restore = [
        "restore",
        "-D",
        "restored",
        "--from",
        &repository,
        "--port",
        &port,
    ];
    trimmed_output(user.program("pg_ha").args(restore))?;
    require_own_key(&user, "restored")?;
    // Another tool's copy.
    let source = user.dsn("n1")?;
    trimmed_output(
        user.program("pg_basebackup")
            .args(["-d", &source, "-D", "copy", "-c", "fast", "-N"]),
    )?;
    require_no_key(&user.home.join("copy"))?;
    let options = format!(
        "-p {} -c archive_mode=off -c ha.router=off -c ha.http=off",
        user.port("copy")?
    );
    trimmed_output(
        user.program("pg_ctl")
            .args(["start", "-D", "copy", "-l", "copy.log", "-o", &options]),
    )?;
    require_own_key(&user, "copy")?;

    // A clone keeps the member's key, and so does the loss of its state directory.
    let before = key_of(&user, "n2")?;
    ensure!(before != key_of(&user, "n1")?, "two members share a key");
    user.run("n1", &["reinit", "n2", "--yes"])?;
    let streams = "SELECT state FROM ha.status WHERE node_name = 'n2'";
    user.wait_for_value(&admin, streams, "streaming")?;
    require_no_key(&user.home.join("n2"))?;
    stop(&user, "n2")?;
    fs::remove_dir_all(user.home.join("n2.ha"))?;
    start(&user, "n2")?;
    await_verified(&user, &["n2"])?;
    ensure!(key_of(&user, "n2")? == before, "the standby has lost its key");
    user.wait_for_value(&admin, streams, "streaming")?;
    user.run("n1", &["tls", "enable"])?;

    // The key's directory is lost, and the owner names the key by the certificate's file.
    stop(&user, "w")?;
    fs::remove_dir_all(user.home.join("w.tls"))?;
    start(&user, "w")?;
    user.sql(&admin, "ALTER SYSTEM SET ssl_key_file = 'pg_ha_tls/server.pem'")?;
    await_verified(&user, &["w"])?;
    user.run("n1", &["tls", "renew"])?;
    await_verified(&user, &["n1", "n2", "w"])?;
    user.wait_for_value(&admin, "SELECT current_setting('ssl_key_file') ~ 'n1.tls'", "t")?;
    user.wait_for_value(&admin, &format!("SELECT ({FINDINGS}) ~ 'certificate|ssl'"), "f")?;

    user.run("n1", &["uninstall", "--yes"])?;
    for name in ["n2", "n1"] {
        stop(&user, name)?;
        fs::remove_dir_all(user.home.join(format!("{name}.ha")))?;
        start(&user, name)?;
        let verifying = format!(
            "{} sslmode=verify-full sslrootcert=root.crt",
            superuser(&user, name)?
        );
        user.wait_for_value(&verifying, "SELECT true", "t")?;
    }
    Ok(())
}

fn key_upgrade(stage: &Stage) -> Result<()> {
    const MEMBERS: [&str; 4] = ["n1", "n2", "w", "n3"];
    let user = Operator::new(stage)?;
    let old = released(stage, PREVIOUS)?;
    for (verb, name, from) in [
        ("init", "n1", None),
        ("standby", "n2", Some("n1")),
        ("witness", "w", Some("n1")),
    ] {
        let mut command = pg_ha(&user, &old, &[]);
        command.args(user.setup(verb, name, from)?.get_args());
        trimmed_output(command.args(from.map_or(&["--dbname", "shop"][..], |_| &[])))?;
    }
    fs::write(user.home.join("root.crt"), user.run("n1", &["tls", "root"])?)?;
    old.replace_extension(&stage.install.extension_files()?)?;
    user.run("n1", &["restart"])?;
    stop(&user, "w")?;
    trimmed_output(
        user.program(&old.bin.join("pg_ctl").to_string_lossy())
            .args(["start", "-D", "w", "-l", "w.log"]),
    )?;
    user.add("standby", "n3", "n1")?;
    let mut exposed = Vec::new();
    for name in MEMBERS {
        ensure!(
            key_file(&user, name)?.ends_with("server.pem"),
            "{name} has moved its key before the update"
        );
        exposed.push(key_of(&user, name)?);
    }

    // One member is down during the update.
    stop(&user, "n3")?;
    let primary = user.sql(
        &superuser(&user, "n1")?,
        "SELECT node_name FROM ha.status WHERE role = 'primary'",
    )?;
    let admin = superuser(&user, &primary)?;
    user.sql(&admin, "ALTER EXTENSION pg_ha UPDATE")?;
    start(&user, "n3")?;
    for name in MEMBERS {
        wait::until(&format!("{name} has moved its key"), TIMEOUT, || {
            let file = key_file(&user, name)?;
            Ok(Probe::when(
                file.starts_with(user.home.join(format!("{name}.tls"))),
                file.display().to_string(),
            ))
        })?;
        require_no_key(&user.home.join(name))?;
        ensure_rows!(
            !exposed.contains(&key_of(&user, name)?),
            "{name} still uses the key of its backups"
        );
    }
    await_verified(&user, &MEMBERS)?;
    user.run("n1", &["tls", "renew", "--authority", "--yes"])?;
    fs::write(user.home.join("root.crt"), user.run("n1", &["tls", "root"])?)?;
    await_verified(&user, &MEMBERS)?;
    user.wait_for_value(&admin, FINDINGS, "none")
}
