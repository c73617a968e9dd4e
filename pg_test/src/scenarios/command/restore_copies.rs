//! Failure story: a restored copy reaches the original, a restore hides what it ends or revives, or root's surroundings
//! defeat it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::group_restore::Shop;
use super::operator::refused;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_restored_jobs",
        "the jobs of a restored copy run on the original, or do not start when its owner says so",
        jobs,
    )
    .needs(&[Need::Extensions])
    .full_only(),
    Scenario::new(
        "group_restore_report",
        "a restore of the group drops a physical slot or revives a role without a word, or is refused after CREATE TABLESPACE",
        report,
    )
    .full_only(),
    Scenario::new(
        "command_root_environment",
        "root's TMPDIR, password file or directory defeats a command after it has changed its user",
        root_environment,
    )
    .needs(&[Need::Root])
    .full_only(),
];

fn restart(shop: &Shop<'_>, name: &str) -> Result<()> {
    for verb in ["stop", "start"] {
        trimmed_output(shop.user.program("pg_ha").args([verb, "-D", name]))?;
    }
    Ok(())
}

/// The arguments that restore a server of its own as it is now, and its superuser's connection string.
fn copy(shop: &Shop<'_>, name: &str) -> Result<(Vec<String>, String)> {
    let (home, port) = (shop.user.home.display(), shop.user.port(name)?);
    let arguments = vec![
        "restore".to_owned(),
        format!("--pgdata={home}/{name}"),
        format!("--from={}", shop.repository),
        format!("--port={port}"),
    ];
    Ok((arguments, format!("host={home} port={port} dbname=shop")))
}

fn jobs(stage: &Stage) -> Result<()> {
    const LAUNCHERS: &str = "SELECT count(*) FROM pg_stat_activity WHERE backend_type ~ '^(pg_cron|logical replication) launcher'";
    let shop = Shop::start(stage, &[])?;
    let user = &shop.user;
    shop.sql("n1", "ALTER SYSTEM SET shared_preload_libraries = pg_ha, pg_cron")?;
    shop.sql("n1", "ALTER SYSTEM SET max_worker_processes = 70")?;
    let file = user.home.join("n1/postgresql.conf");
    fs::write(
        &file,
        format!("cron.database_name = 'shop'\n{}", fs::read_to_string(&file)?),
    )?;
    restart(&shop, "n1")?;
    shop.order("n1", "kettle")?;
    shop.sql(
        "n1",
        "CREATE EXTENSION pg_cron; SELECT cron.schedule('billing', '* * * * *', 'SELECT')",
    )?;
    shop.backup("n1")?;

    let (arguments, login) = copy(&shop, "copy")?;
    let said = trimmed_output(user.program("pg_ha").args(arguments))?;
    let state =
        format!("SELECT ({LAUNCHERS}), current_setting('max_worker_processes'), jobname FROM cron.job");
    let found = user.sql(&login, &state)?;
    ensure!(found == "0|0|billing", "the copy has {found}");
    let loaded = user.sql(
        &login,
        "SELECT count(*) FROM pg_settings WHERE name = 'cron.database_name'",
    )?;
    ensure!(loaded == "1" && said.contains("no background workers"), "{said}");
    trimmed_output(user.setup("init", "copy", None)?.args(["--dbname", "shop"]))?;
    user.wait_for_value(&login, &state, "2|70|billing")?;

    let before = shop.now("n1")?;
    shop.sql("n1", "SELECT cron.unschedule('billing')")?;
    let said = trimmed_output(&mut shop.command("n1", &["--target-time", &before, "--dry-run"]))?;
    ensure!(
        said.contains("Jobs of pg_cron that return: \"1 billing\"."),
        "{said}"
    );
    Ok(())
}

fn report(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &[])?;
    let space = shop.user.home.join("space");
    stage.install.private_directory(&space)?;
    let run_all = |statements: &[&str]| {
        statements
            .iter()
            .try_for_each(|sql| shop.sql("n1", sql).map(drop))
    };
    run_all(&[
        &format!("CREATE TABLESPACE space LOCATION '{}'", space.display()),
        "ALTER TABLE orders SET TABLESPACE space; CREATE ROLE left_us LOGIN; CREATE ROLE locked LOGIN; CREATE ROLE same",
        "CREATE DATABASE dropped",
    ])?;
    let mut standby = shop.user.setup("standby", "n2", Some("n1"))?;
    refused(standby.arg("--from-backup"), 1, "is newer than the backup")?;
    shop.order("n1", "kettle")?;
    let before = shop.now("n1")?;
    run_all(&[
        "DELETE FROM orders; DROP ROLE left_us; ALTER ROLE locked NOLOGIN; CREATE ROLE hired; CREATE PUBLICATION feed",
        "DROP DATABASE dropped",
        "SELECT pg_create_physical_replication_slot('barman')",
    ])?;
    let said = trimmed_output(&mut shop.command("n1", &["--target-time", &before, "--dry-run"]))?;
    let lists = Vec::from_iter(said.lines().filter(|line| line.contains(": \"")));
    let wanted = [
        "Physical slots that are dropped: \"barman\".",
        "Databases that return: \"dropped\".",
        "Publications that go: \"shop.feed\".",
        "Roles that get earlier rights or an earlier password back: \"locked\".",
        "Roles that go: \"hired\".",
        "Roles that return: \"left_us\".",
    ];
    ensure!(lists == wanted, "{said}");
    shop.await_items(&["n1"], "none")?;
    let said = trimmed_output(&mut shop.command("n1", &["--target-time", &before, "--yes"]))?;
    ensure!(said.contains("slots are gone: \"barman\""), "{said}");
    shop.await_items(&["n1"], "kettle")?;
    let location = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'space'";
    shop.await_value("n1", location, &space.to_string_lossy())
}

fn root_environment(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &[])?;
    shop.order("n1", "kettle")?;
    shop.backup("n1")?;
    let own = shop.user.home.with_extension("root");
    fs::create_dir_all(own.join("work"))?;
    fs::set_permissions(&own, Permissions::from_mode(0o700))?;
    let name = trimmed_output(shop.user.program("/usr/bin/id").arg("-un"))?;
    let as_root = |arguments: &[String]| {
        let mut command = Command::new("sh");
        command.args(["-c", "umask 077; exec \"$@\"", "sh"]);
        command
            .arg(stage.install.bin.join("pg_ha"))
            .args(arguments)
            .args(["--user", &name]);
        command
            .env("TMPDIR", &own)
            .env("PGPASSFILE", own.join("passwords"));
        trimmed_output(command.current_dir(own.join("work")))
    };
    let (arguments, login) = copy(&shop, "copy")?;
    as_root(&arguments)?;
    let items = shop.user.sql(&login, "SELECT item FROM orders")?;
    ensure_rows!(items == "kettle", "the copy has {items:?}");
    // The server's own programs would inherit them.
    let inherited = "CREATE TEMP TABLE found (line text); COPY found FROM PROGRAM 'echo \"$TMPDIR$PGPASSFILE\"'; TABLE found";
    let inherited = shop.user.sql(&login, inherited)?;
    ensure!(inherited.is_empty(), "the server has {inherited}");
    let data = format!("--pgdata={}/n1", shop.user.home.display());
    let time = format!("--target-time={}", shop.now("n1")?);
    as_root(&["restore", "--group", "--dry-run", &data, &time].map(str::to_owned)).map(drop)
}
