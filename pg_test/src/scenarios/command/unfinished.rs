//! Failure story: a new release of pg_ha is installed during an import or an upgrade in place, and cannot end it.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;

use super::load::Background;
use super::operator::Operator;
use crate::harness::cluster::Plan;
use crate::harness::install::Install;
use crate::harness::install::private_copy::release_files;
use crate::runner::scenario::{Need, Scenario, Stage};

const RELEASE: &str = "0.6.0";

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "upgrade_unfinished_import",
        "an import that 0.6.0 has begun cannot be finished or canceled, or leaves the source changed",
        import,
    )
    .needs(&[Need::Release(RELEASE)])
    .full_only(),
    Scenario::new(
        "upgrade_unfinished_in_place",
        "an upgrade in place that 0.6.0 has begun cannot go on, go back or be finished",
        in_place,
    )
    .needs(&[Need::Release(RELEASE)])
    .full_only(),
];

const TABLES: &str = "
    CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE notes AS SELECT 0 AS id;
    INSERT INTO orders SELECT generate_series(1, 100)";
const COUNTS: &str = "SELECT (SELECT count(*) FROM orders), (SELECT sum(id) FROM notes)";

/// A copy of the server's files that has the release.
pub(super) fn released(stage: &Stage, release: &str) -> Result<Install> {
    let install = stage.install.scratch_copy(stage.name)?;
    install.replace_extension(&release_files(release)?)?;
    Ok(install)
}

/// The command of an installation.
pub(super) fn pg_ha(user: &Operator<'_>, install: &Install, arguments: &[&str]) -> Command {
    let mut command = user.program(&install.bin.join("pg_ha").to_string_lossy());
    command.args(arguments);
    command
}

fn init(user: &Operator<'_>, install: &Install, name: &str) -> Result<()> {
    let port = user.port(name)?.to_string();
    let sockets = user.home.display();
    let mut command = pg_ha(
        user,
        install,
        &["init", "-D", name, "--name", name, "--port", &port],
    );
    command.args([
        "--dbname",
        "shop",
        "-c",
        "fsync=off",
        "-c",
        "wal_retrieve_retry_interval=500ms",
    ]);
    trimmed_output(command.args(["-c", &format!("unix_socket_directories={sockets}")]))?;
    ensure_version(user, name, RELEASE)
}

/// Stops the members in this order, which ends with the primary, and starts them with this release and its catalog.
pub(super) fn upgrade_cold(
    user: &Operator<'_>,
    stage: &Stage,
    old: &Install,
    members: &[&str],
) -> Result<()> {
    for name in members {
        trimmed_output(&mut pg_ha(user, old, &["stop", "-D", name]))?;
    }
    old.replace_extension(&stage.install.extension_files()?)?;
    for name in members.iter().rev() {
        trimmed_output(&mut pg_ha(user, old, &["start", "-D", name]))?;
    }
    let primary = user.superuser(members.last().context("no member")?, "shop")?;
    let is_updated = "SELECT extversion > '0.7.0' FROM pg_extension WHERE extname = 'pg_ha'";
    user.wait_for_value(&primary, is_updated, "t")?;
    user.sql(&primary, "ALTER EXTENSION pg_ha UPDATE").map(drop)
}

fn ensure_version(user: &Operator<'_>, name: &str, wanted: &str) -> Result<()> {
    let query = "SELECT extension_version FROM ha.status";
    user.wait_for_value(&user.superuser(name, "shop")?, query, wanted)
}

fn ensure_counts(user: &Operator<'_>, name: &str, wanted: &str) -> Result<()> {
    let found = user.sql(&user.superuser(name, "shop")?, COUNTS)?;
    ensure_rows!(found == wanted, "{name} has {found}, and not {wanted}");
    Ok(())
}

/// Kills a command when it announces this step.
fn kill_at(mut command: Command, step: &str) -> Result<()> {
    let mut child = Background(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?);
    let mut transcript = String::new();
    for line in BufReader::new(child.0.stderr.take().context("no output")?).lines() {
        transcript += &format!("{}\n", line?);
        if transcript.contains(step) {
            child.0.kill()?;
            break;
        }
    }
    child.0.wait()?;
    ensure!(
        transcript.contains(step),
        "it has not come to {step:?}:\n{transcript}"
    );
    Ok(())
}

/// Two groups import one source. The first cancels, and the second finishes.
fn import(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = stage.cluster(
        Plan::nodes(1)
            .database("shop")
            .with("shared_preload_libraries", ""),
    )?;
    let source = servers.node(1)?;
    source
        .on("postgres")
        .exec("CREATE ROLE shop LOGIN PASSWORD 'tea'")?;
    source.on("postgres").exec("CREATE DATABASE shop OWNER shop")?;
    source.session()?.exec(&format!("SET ROLE shop; {TABLES}"))?;
    let identity = "SELECT relreplident FROM pg_class WHERE relname = 'notes'";

    for (name, ending) in [("n1", "--cancel"), ("n2", "--finish")] {
        let install = released(stage, RELEASE)?;
        init(&user, &install, name)?;
        let import = ["import", "-d", &user.superuser(name, "shop")?];
        let mut begin = pg_ha(&user, &install, &import);
        trimmed_output(begin.args([
            "--from",
            &source.dsn(),
            "--database",
            "shop",
            "--replica-identity-full",
        ]))?;
        source.expect(identity, "f")?;

        install.replace_extension(&stage.install.extension_files()?)?;
        for verb in ["stop", "start"] {
            trimmed_output(&mut pg_ha(&user, &install, &[verb, "-D", name]))?;
        }
        ensure_version(&user, name, env!("CARGO_PKG_VERSION"))?;
        user.wait_for_value(import[2], "SHOW transaction_read_only", "off")?;
        source.exec("INSERT INTO orders SELECT max(id) + 1 FROM orders; UPDATE notes SET id = id + 1")?;
        trimmed_output(pg_ha(&user, &install, &import).arg(ending))?;
        // A cut-over closes the source.
        source
            .on("postgres")
            .exec("ALTER DATABASE shop ALLOW_CONNECTIONS true")?;
        source.expect(identity, "d")?;
        source.expect("SELECT count(*) FROM pg_replication_slots", "0")?;
        user.sql(import[2], "ALTER EXTENSION pg_ha UPDATE")?;
    }
    user.wait_for_value(
        &user.superuser("n1", "shop")?,
        "SELECT to_regclass('orders') IS NULL",
        "t",
    )?;
    ensure_counts(&user, "n2", "102|2")
}

/// The new server is another installation of the same version of PostgreSQL. Each group has one member.
fn in_place(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let cases = [
        ("n1", Some("- run pg_upgrade\n"), &["", "--finish"][..]),
        ("n2", Some("- found the new group"), &["--back"]),
        ("n3", None, &["--back", "--finish"]),
    ];
    for (name, killed_at, endings) in cases {
        let old = released(stage, RELEASE)?;
        let new = released(stage, RELEASE)?;
        init(&user, &old, name)?;
        let dsn = user.superuser(name, "shop")?;
        user.sql(&dsn, TABLES)?;
        let identifier = "SELECT system_identifier FROM pg_control_system()";
        let before = user.sql(&dsn, identifier)?;
        let bindir = new.bin.to_string_lossy();
        let upgrade = ["upgrade", "--in-place", "-D", name, "--bindir", &bindir, "--yes"];
        match killed_at {
            Some(step) => kill_at(pg_ha(&user, &old, &upgrade), step)?,
            None => drop(trimmed_output(&mut pg_ha(&user, &old, &upgrade))?),
        }

        for install in [&old, &new] {
            install.replace_extension(&stage.install.extension_files()?)?;
        }
        for options in endings {
            trimmed_output(pg_ha(&user, &old, &upgrade).args(options.split_whitespace()))?;
        }
        ensure_version(&user, name, env!("CARGO_PKG_VERSION"))?;
        let has_gone_back = user.sql(&dsn, identifier)? == before;
        ensure!(
            has_gone_back == (endings[0] == "--back"),
            "{name} runs the wrong server"
        );
        user.sql(&dsn, "ALTER EXTENSION pg_ha UPDATE")?;
        user.sql(&dsn, "INSERT INTO orders VALUES (0)")?;
        ensure_counts(&user, name, "101|0")?;
        ensure!(
            !user.home.join(format!("{name}.upgrade")).exists(),
            "{name} still has a journal"
        );
        trimmed_output(&mut pg_ha(&user, &old, &["stop", "-D", name]))?;
    }
    Ok(())
}
