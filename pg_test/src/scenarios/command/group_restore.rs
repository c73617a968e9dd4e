//! Failure story: going back in time loses the group's settings, its members or its way back, or a crash on the way leaves
//! it with two histories or with none.

use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::command::trimmed_output;

use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::{application, init};
use crate::harness::injection::Points;
use crate::harness::subcommands::perform;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

const fn scenario(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run).weight(2).full_only()
}

const fn at_each_step(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    scenario(name, story, run).needs(&[Need::InjectionPoints])
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    at_each_step(
        "group_restore_member_dies",
        "a restore cannot go on after a crash of its member, or of the swap of its files",
        |stage| dies(stage, Victim::Member),
    ),
    at_each_step(
        "group_restore_primary_dies",
        "a restore loses the way back, or ends, when the old primary dies",
        |stage| dies(stage, Victim::Primary),
    ),
    at_each_step(
        "group_restore_command_dies",
        "a second run does not finish the restore, or goes back in time again",
        |stage| dies(stage, Victim::Command),
    ),
    at_each_step(
        "group_restore_canceled",
        "a restore goes on after it was canceled, or keeps the group's writes stopped",
        canceled,
    ),
    scenario(
        "group_restore_and_undo",
        "a restore resets settings, members or the nodes' password, keeps sessions, or cannot be undone",
        and_undo,
    ),
    scenario(
        "group_restore_absent_member",
        "a member that has missed a restore serves or promotes the abandoned history",
        absent_member,
    ),
    scenario(
        "group_restore_all_lost",
        "after the loss of every member, the new group lacks its settings or backups, or a former member damages those",
        all_lost,
    ),
    scenario(
        "group_restore_configuration",
        "a group that is founded from the backups has the defaults, or the parameters and rules of the base backup",
        configuration,
    ),
    scenario(
        "group_restore_of_one",
        "a group of one, a tablespace or a stuck archive defeats a restore",
        of_one,
    ),
    scenario(
        "group_restore_pause",
        "the time without writes grows with the database",
        pause,
    )
    .named_only(),
];

const MEMBERS: [&str; 3] = ["n1", "n2", "n3"];
/// The command's injection points, in order.
const STEPS: [&str; 4] = ["prepared", "stopped", "ready", "finished"];
const ITEMS: &str = "SELECT coalesce(string_agg(item, ' ' ORDER BY id), 'none') FROM orders";
const FINDINGS: &str =
    "SELECT coalesce(string_agg(check_name || ': ' || found, '; '), 'none') FROM ha.doctor() WHERE NOT ok";
/// What must be the same after a restore, beside the group's document.
const IDENTITY: &str = "SELECT (SELECT string_agg(n::text, ' ' ORDER BY node_id) FROM ha.node_catalog n), \
    current_setting('work_mem'), md5(pg_read_file(current_setting('ssl_cert_file')))";

/// A group with backups and the table `orders`.
pub(super) struct Shop<'a> {
    pub(super) user: Operator<'a>,
    pub(super) repository: String,
}

impl<'a> Shop<'a> {
    pub(super) fn start(stage: &'a Stage, standbys: &[&str]) -> Result<Shop<'a>> {
        let user = Operator::new(stage)?;
        let repository = user.home.join("backups");
        stage.install.private_directory(&repository)?;
        let repository = repository.to_string_lossy().into_owned();
        init(&user, &["--backup-to", &repository, "-c", "max_connections=40"])?;
        for name in standbys {
            user.add("standby", name, "n1")?;
        }
        let shop = Shop { user, repository };
        shop.write("n1", "CREATE TABLE orders (id serial PRIMARY KEY, item text)")?;
        shop.backup("n1")?;
        Ok(shop)
    }

    pub(super) fn sql(&self, name: &str, statement: &str) -> Result<String> {
        self.user.sql(&superuser(&self.user, name)?, statement)
    }

    /// As the application, through a member's router.
    pub(super) fn write(&self, name: &str, statement: &str) -> Result<()> {
        let login = application(&self.user, name)?;
        self.user
            .wait_for_value(&login, "SELECT pg_is_in_recovery()", "f")?;
        self.user.sql(&login, statement).map(drop)
    }

    pub(super) fn order(&self, name: &str, item: &str) -> Result<()> {
        self.write(name, &format!("INSERT INTO orders (item) VALUES ('{item}')"))
    }

    pub(super) fn backup(&self, name: &str) -> Result<()> {
        self.user.run(name, &["backup"]).map(drop)
    }

    pub(super) fn now(&self, name: &str) -> Result<String> {
        self.sql(name, "SELECT clock_timestamp()")
    }

    pub(super) fn await_value(&self, name: &str, query: &str, wanted: &str) -> Result<()> {
        (self.user).wait_for_value(&superuser(&self.user, name)?, query, wanted)
    }

    pub(super) fn await_items(&self, names: &[&str], wanted: &str) -> Result<()> {
        for name in names {
            if let Err(error) = self.await_value(name, ITEMS, wanted) {
                bail_rows!("on {name}: {error:#}");
            }
        }
        Ok(())
    }

    pub(super) fn await_no_findings(&self, name: &str) -> Result<()> {
        self.await_value(name, FINDINGS, "none")
    }

    pub(super) fn command(&self, name: &str, options: &[&str]) -> Command {
        let mut command = self.user.program("pg_ha");
        command.args(["restore", "--group", "-D", name]).args(options);
        command
    }

    fn restore(&self, name: &str, time: &str) -> Result<String> {
        perform(&mut self.command(name, &["--target-time", time, "--yes"]))
    }

    fn start_server(&self, name: &str, points: &Points) -> Result<()> {
        let mut command = self.user.program("pg_ctl");
        command.args(["start", "-D", name, "-l", &format!("{name}.log")]);
        trimmed_output(command.envs([points.variable()])).map(drop)
    }

    /// Waits until all members stream, and commits wait for them. Returns the primary's name.
    fn await_whole(&self) -> Result<&'static str> {
        let standbys = "SELECT count(*) FROM ha.status WHERE state = 'streaming' AND sync_state = 'quorum'";
        for name in MEMBERS {
            self.await_value(name, standbys, "2")?;
        }
        let primary = self.sql("n1", "SELECT node_name FROM ha.status WHERE role = 'primary'")?;
        MEMBERS
            .into_iter()
            .find(|name| *name == primary)
            .context("no primary")
    }

    /// The rows that a restore of a server of its own gives for a time.
    fn items_at(&self, time: &str) -> Result<String> {
        let port = self.user.port("copy")?.to_string();
        let mut restore = self.user.program("pg_ha");
        restore.args(["restore", "-D", "copy", "--from", &self.repository]);
        trimmed_output(restore.args(["--port", &port, "--target-time", time]))?;
        let login = format!("host={} port={port} dbname=shop", self.user.home.display());
        let items = self.user.sql(&login, ITEMS);
        trimmed_output(self.user.program("pg_ha").args(["stop", "-D", "copy"]))?;
        fs::remove_dir_all(self.user.home.join("copy"))?;
        items
    }

    fn document(&self, name: &str) -> Result<String> {
        self.sql(name, "SELECT ha.config_document()")
    }

    fn stored_document(&self) -> Result<String> {
        let text = fs::read_to_string(format!("{}/pg_ha_config.toml", self.repository))?;
        Ok(text.trim().to_owned())
    }

    /// Returns the group's document, once the repository has it.
    fn await_stored_document(&self, name: &str) -> Result<String> {
        wait::until("the repository has the document", TIMEOUT, || {
            let stored = self.stored_document()?;
            Ok(Probe::when(stored == self.document(name)?, stored))
        })?;
        self.stored_document()
    }

    fn has_copy(&self, name: &str) -> bool {
        let copy = self.user.home.join(name).join("pg_ha_restore/pgsql_tmp_copy");
        copy.exists()
    }
}

/// The time in the command that undoes a restore.
fn undo_time(output: &str) -> Result<&str> {
    let (_, rest) = output
        .split_once("--target-time '")
        .context("no way back is shown")?;
    Ok(rest.split_once('\'').context("the time does not end")?.0)
}

fn and_undo(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &["n2"])?;
    let user = &shop.user;
    shop.order("n1", "kettle")?;
    // At the undo, the standbys are rewound to this checkpoint, whose segment no member has then.
    shop.sql("n1", "CHECKPOINT")?;
    let before = shop.now("n1")?;
    shop.write("n1", "DELETE FROM orders")?;
    shop.sql("n1", "SELECT pg_switch_wal()")?;
    shop.order("n1", "late")?;
    // None of this may go back.
    user.add("standby", "n3", "n1")?;
    user.run("n1", &["rotate-password"])?;
    shop.sql("n1", "SELECT ha.node_set('n3', 'priority', '50')")?;
    shop.sql("n1", "SELECT ha.config_set('maximum_lag_on_failover', '2MB')")?;
    shop.sql("n1", "SELECT ha.parameter_set('work_mem', '7MB')")?;
    shop.sql(
        "n1",
        "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')",
    )?;
    shop.await_value("n2", "SELECT current_setting('work_mem')", "7MB")?;
    shop.await_value(
        "n2",
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'feed'",
        "1",
    )?;
    shop.await_whole()?;
    user.run("n1", &["allow", "10.9.0.0/24"])?;
    let describe = || anyhow::Ok(shop.document("n2")? + &shop.sql("n2", IDENTITY)?);
    let configuration = describe()?;
    refusals(&shop, &before)?;

    let mut session = user.program("psql");
    session.args(["-XqAtw", "-d", &application(user, "n3")?]);
    let mut session = (session
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped()))
    .spawn()?;
    let mut input = session.stdin.take().context("psql has no input")?;
    writeln!(input, "INSERT INTO orders (item) VALUES ('last');")?;
    shop.await_items(&["n1"], "late last")?;
    let output = shop.restore("n2", &before)?;
    writeln!(input, "INSERT INTO orders (item) VALUES ('stale');")?;
    drop(input);
    let said = String::from_utf8(session.wait_with_output()?.stderr)?;
    ensure!(
        said.contains("was restored"),
        "a session has outlived the restore: {said}"
    );
    ensure!(!output.contains("Not rebuilt"), "{output}");
    shop.order("n3", "mug")?;
    shop.await_items(&MEMBERS, "kettle mug")?;
    let found = describe()?;
    ensure!(found == configuration, "{configuration}\nhas become\n{found}");
    shop.await_value(
        "n2",
        "SELECT wal_status FROM pg_replication_slots WHERE slot_name = 'feed'",
        "lost",
    )?;
    shop.sql("n2", "SELECT pg_drop_replication_slot('feed')")?;
    let new_backups = "SELECT count(*) FROM ha.backups WHERE state = 'completed' AND timeline > 1";
    shop.await_value("n2", new_backups, "1")?;
    shop.await_no_findings("n2")?;
    user.run("n2", &["backup", "verify"])?;
    let between = shop.now("n2")?;

    user.run("n2", &["switchover", "n1"])?;
    shop.order("n1", "cup")?;
    shop.restore("n1", undo_time(&output)?)?;
    shop.order("n2", "again")?;
    shop.await_items(&MEMBERS, "late last again")?;
    // The archive alone knows which history was live.
    let items = shop.items_at(&between)?;
    ensure_rows!(items == "kettle mug", "between the restores there were {items:?}");
    let items = shop.items_at(&before)?;
    ensure_rows!(items == "kettle", "before both restores there were {items:?}");
    ensure!(shop.await_whole()? == "n1");
    shop.await_no_findings("n1")?;
    user.crash("n1")?;
    shop.order("n2", "after")?;
    shop.await_items(&["n2", "n3"], "late last again after")?;
    shop.backup("n2")
}

/// None of these changes anything.
fn refusals(shop: &Shop<'_>, time: &str) -> Result<()> {
    for (options, wanted) in [
        (&["--yes"][..], "needs a target"),
        (&["--target-time", time], "--yes"),
        (&["--cancel"], "no restore"),
        (
            &["--yes", "--target-time", "2001-01-01 00:00+00"],
            "before the oldest backup",
        ),
        (
            &["--yes", "--target-time", "2999-01-01 00:00+00"],
            "in the future",
        ),
        (&["--yes", "--target-name", "missing"], "not in the archived WAL"),
    ] {
        refused(&mut shop.command("n2", options), 1, wanted)?;
    }
    let output = trimmed_output(&mut shop.command("n2", &["--target-time", time, "--dry-run"]))?;
    ensure!(
        output.contains("last transaction that stays") && output.contains("lost: \"feed\""),
        "{output}"
    );
    ensure!(!shop.has_copy("n2"), "a copy is left");
    shop.await_items(&MEMBERS, "late")
}

fn absent_member(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &["n2", "n3"])?;
    let points = Points::new(stage, "all")?;
    shop.sql("n1", "SELECT ha.config_set('sync_strict', 'on')")?;
    shop.order("n1", "kettle")?;
    let before = shop.now("n1")?;
    shop.write("n1", "UPDATE orders SET item = 'broken'")?;
    shop.await_items(&MEMBERS, "broken")?;
    shop.user.crash("n3")?;
    let output = shop.restore("n1", &before)?;
    ensure!(output.contains("Not rebuilt yet: \"n3\""), "{output}");
    shop.order("n1", "mug")?;
    shop.await_items(&["n1", "n2"], "kettle mug")?;

    // It has a majority with n2, and more WAL than the fork.
    shop.await_value(
        "n2",
        "SELECT sync_state FROM ha.status WHERE node_name = 'n3'",
        "async",
    )?;
    shop.user.crash("n1")?;
    shop.start_server("n3", &points)?;
    shop.await_value("n2", "SELECT pg_is_in_recovery()", "f")?;
    shop.order("n2", "cup")?;
    shop.await_items(&["n2", "n3"], "kettle mug cup")?;
    shop.start_server("n1", &points)?;
    let primary = shop.await_whole()?;
    shop.await_no_findings(primary)?;

    // The restored member is lost before any other has its data.
    let finished = points.pause("restore_finished")?;
    let restoring = MEMBERS
        .into_iter()
        .find(|name| *name != primary)
        .context("no standby")?;
    trimmed_output(shop.user.program("pg_ha").args(["stop", "-D", restoring]))?;
    shop.start_server(restoring, &points)?;
    shop.await_whole()?;
    let installed = points.fail("restore_installed")?;
    let mut command = spawn(&shop, restoring, &before, &points)?;
    let reached = finished.wait_reached();
    command.kill()?;
    command.wait()?;
    reached.with_context(|| format!("the command has ended with {:?}", outcome(command)))?;
    installed.wait_reached()?;
    let other = MEMBERS
        .into_iter()
        .find(|name| ![primary, restoring].contains(name));
    let other = other.context("no third member")?;
    for name in [primary, other] {
        wait::until(&format!("{name} refuses reads"), TIMEOUT, || {
            let answer = format!("{:?}", shop.sql(name, ITEMS));
            Ok(Probe::when(answer.contains("has not been rebuilt"), answer))
        })?;
    }
    for name in [primary, other] {
        wait::until(
            &format!("the status on {name} names the way out"),
            TIMEOUT,
            || {
                let status = shop.user.run(name, &["status"])?;
                let verdict = status.lines().next().unwrap_or_default();
                let is_told = verdict
                    .contains(&format!("being restored on {restoring}, which is unreachable"))
                    && verdict.contains("pg_ha restore --group --force");
                Ok(Probe::when(is_told, status))
            },
        )?;
    }
    let mut promote = shop.user.on(other, &["promote", "--force", "--yes"])?;
    ensure!(
        !promote.output()?.status.success(),
        "the abandoned history was promoted"
    );
    perform(&mut shop.command(other, &["--target-time", &before, "--yes", "--force"]))?;
    shop.start_server(restoring, &points)?;
    shop.order(other, "plate")?;
    shop.await_items(&MEMBERS, "kettle plate")
}

fn of_one(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &[])?;
    for name in ["kept", "dropped"] {
        let location = shop.user.home.join(name);
        stage.install.private_directory(&location)?;
        shop.sql(
            "n1",
            &format!("CREATE TABLESPACE {name} LOCATION '{}'", location.display()),
        )?;
    }
    shop.sql(
        "n1",
        "ALTER TABLE orders SET TABLESPACE kept; CREATE INDEX ON orders (item) TABLESPACE dropped",
    )?;
    shop.backup("n1")?;
    shop.order("n1", "kettle")?;
    shop.sql("n1", "SELECT pg_create_restore_point('before')")?;
    shop.write("n1", "DROP TABLE orders")?;
    shop.sql("n1", "DROP TABLESPACE dropped")?;
    let restore = ["--target-name", "before", "--yes"];
    perform(&mut shop.command("n1", &restore))?;
    shop.order("n1", "mug")?;
    shop.await_items(&["n1"], "kettle mug")?;
    let location = shop.sql(
        "n1",
        "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'kept'",
    )?;
    ensure!(location.ends_with("/kept"), "the tablespace is in {location}");
    shop.backup("n1")?;
    shop.user.run("n1", &["backup", "verify"])?;
    shop.await_no_findings("n1")?;

    let before = shop.now("n1")?;
    shop.order("n1", "cup")?;
    shop.backup("n1")?;
    // The archive takes no further segment of this timeline.
    let timeline = shop.sql("n1", "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 16)")?;
    let wal = format!("{}/wal/{timeline}", shop.repository);
    fs::set_permissions(&wal, Permissions::from_mode(0o500))?;
    shop.order("n1", "unarchived")?;
    let restore = ["--target-time", &before, "--yes"];
    refused(&mut shop.command("n1", &restore), 1, "could not be undone")?;
    shop.order("n1", "more")?;
    let output = perform(shop.command("n1", &restore).arg("--force"))?;
    ensure!(!output.contains("To undo"), "{output}");
    fs::set_permissions(&wal, Permissions::from_mode(0o700))?;
    shop.await_items(&["n1"], "kettle mug")?;
    let former = fs::read_dir(shop.user.home.join("n1/pg_ha_restore"))?.count();
    ensure!(former == 2, "{former} directories with former data are kept");
    Ok(())
}

/// Measures the longest time between two commits of a client during a restore, with 100 MB and with 2 GB.
fn pause(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &["n2", "n3"])?;
    let points = Points::new(stage, "all")?;
    shop.write("n1", "CREATE TABLE ballast (filler text); CREATE TABLE beats ()")?;
    shop.sql("n1", "SELECT ha.parameter_set('fsync', 'on')")?;
    shop.order("n1", "kettle")?;
    let mut pauses = Vec::new();
    for (member, rows) in [("n2", 82_000), ("n3", 1_750_000)] {
        let primary = shop.await_whole()?;
        let fill = format!("INSERT INTO ballast SELECT repeat('x', 1000) FROM generate_series(1, {rows})");
        shop.sql(primary, &fill)?;
        shop.backup(primary)?;
        let before = shop.now(primary)?;
        shop.write(primary, "DELETE FROM orders")?;
        let login = application(&shop.user, member)?;
        let started = Instant::now();
        let mut command = spawn(&shop, member, &before, &points)?;
        let mut last = Instant::now();
        let mut longest = Duration::ZERO;
        while command.try_wait()?.is_none() {
            if shop.user.sql(&login, "INSERT INTO beats DEFAULT VALUES").is_ok() {
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
            wait::let_run(Duration::from_millis(100))?;
        }
        longest = longest.max(last.elapsed());
        outcome(command)?;
        let size = shop.sql(member, "SELECT pg_size_pretty(pg_database_size('shop'))")?;
        stage.measured(format!(
            "{size}: no writes for {longest:.1?} of {:.0?}",
            started.elapsed()
        ));
        shop.await_items(&MEMBERS, "kettle")?;
        pauses.push(longest);
    }
    ensure!(pauses[1] < 3 * pauses[0], "writes have stopped for {pauses:?}");
    Ok(())
}

fn all_lost(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &[])?;
    let user = &shop.user;
    user.run("n1", &["database", "add", "wiki"])?;
    shop.order("n1", "kettle")?;
    let before = shop.now("n1")?;
    shop.order("n1", "teapot")?;
    shop.backup("n1")?;
    shop.await_stored_document("n1")?;
    user.crash("n1")?;
    ensure!(!shop.stored_document()?.contains("[parameters]"));
    // As if the new host lacked a locale.
    let document = shop.stored_document()?.replace(
        "[backup]",
        "[parameters]\nlc_time = \"missing\"\nwork_mem = \"7MB\"\n[backup]",
    );
    fs::write(format!("{}/pg_ha_config.toml", shop.repository), &document)?;

    // The owner has kept the passwords.
    let passwords = fs::read_to_string(user.home.join(".pgpass"))?;
    let mut moved = passwords.clone();
    for distance in [0, 1000] {
        let field = |name| anyhow::Ok(format!(":{}:", user.port(name)? + distance));
        moved = moved.replace(&field("n1")?, &field("r1")?);
    }
    fs::write(user.home.join(".pgpass"), passwords + &moved)?;
    let port = user.port("r1")?.to_string();
    let found = ["--from", &shop.repository, "--name", "r1", "--port", &port];
    refused(&mut shop.command("r1", &found[..2]), 1, "--name")?;
    refused(&mut shop.command("r1", &found), 1, "--yes")?;
    trimmed_output(shop.command("r1", &found).arg("--dry-run"))?;
    ensure!(!user.home.join("r1").exists(), "a dry run has left a directory");
    let outcome = trimmed_output(shop.command("r1", &found).args(["--yes", "--json"]))?;
    let outcome: Value = serde_json::from_str(&outcome)?;
    ensure!(outcome == json!({"ok": true, "changed": true}), "{outcome}");
    shop.await_value("r1", "SHOW work_mem", "7MB")?;
    ensure!(fs::read_to_string(user.home.join("r1.ha/lost_group.toml"))? == document);
    refused(shop.command("r1", &found).arg("--yes"), 1, "holds a server")?;
    user.add("standby", "r2", "r1")?;
    user.add("standby", "r3", "r1")?;
    shop.order("r2", "mug")?;
    shop.await_items(&["r1", "r2", "r3"], "kettle teapot mug")?;
    user.wait_for("r1", &["database", "list"], "wiki")?;
    shop.backup("r1")?;
    shop.await_no_findings("r1")?;

    let document = shop.await_stored_document("r1")?;
    shop.start_server("n1", &Points::new(stage, "n1")?)?;
    shop.order("n1", "stray")?;
    shop.sql("n1", "SELECT pg_switch_wal()")?;
    refused(&mut user.on("n1", &["backup"])?, 1, "has started timeline")?;
    wait::until("the former member has surveyed the repository", TIMEOUT, || {
        let log = fs::read_to_string(user.home.join("n1.log"))?;
        Ok(Probe::when(
            log.contains("could not store the group's"),
            "not yet",
        ))
    })?;
    ensure!(
        shop.stored_document()? == document,
        "the former member has stored its document"
    );
    user.crash("n1")?;
    let between = shop.now("r1")?;
    shop.restore("r2", &before)?;
    shop.await_items(&["r1", "r2", "r3"], "kettle")?;
    let items = shop.items_at(&between)?;
    ensure_rows!(items == "kettle teapot mug", "the new group had {items:?}");
    shop.await_no_findings("r2")
}

fn configuration(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &["n2", "n3"])?;
    let user = &shop.user;
    user.run("n1", &["config", "set", "temp_buffers", "9MB"])?;
    user.run("n1", &["allow", "10.8.0.0/24"])?;
    shop.await_value("n2", "SHOW temp_buffers", "9MB")?;
    shop.await_value("n3", "SHOW temp_buffers", "9MB")?;
    shop.order("n1", "kettle")?;
    shop.backup("n1")?;
    user.run("n1", &["allow", "--remove", "10.8.0.0/24"])?;
    user.run("n1", &["allow", "10.9.0.0/24"])?;
    for (name, value) in [
        ("temp_buffers", "--reset"),
        ("max_connections", "50"),
        ("sync_strict", "on"),
        ("retention", "40 days"),
        ("n1.priority", "200"),
        ("n2.priority", "50"),
        ("n2.region", "west"),
        ("n3.reporting", "on"),
    ] {
        user.run("n1", &["config", "set", "--yes", name, value])?;
    }
    let document = shop.await_stored_document("n1")?;
    for name in MEMBERS {
        user.crash(name)?;
        fs::remove_dir_all(user.home.join(name))?;
        fs::remove_dir_all(user.home.join(format!("{name}.ha")))?;
    }

    let port = user.port("n1")?.to_string();
    perform(&mut shop.command(
        "n1",
        &[
            "--from",
            &shop.repository,
            "--name",
            "n1",
            "--port",
            &port,
            "--yes",
        ],
    ))?;
    let in_effect = "SELECT current_setting('temp_buffers') || ' ' || current_setting('max_connections')";
    shop.await_value("n1", in_effect, "8MB 50")?;
    user.add("standby", "n2", "n1")?;
    user.add("standby", "n3", "n1")?;
    let found = shop.document("n3")?;
    ensure!(found == document, "{document}\nhas become\n{found}");
    shop.order("n2", "mug")?;
    shop.await_items(&MEMBERS, "kettle mug")?;
    shop.await_value("n1", "SELECT votes FROM ha.status WHERE node_name = 'n3'", "f")
}

fn spawn(shop: &Shop<'_>, name: &str, time: &str, points: &Points) -> Result<Child> {
    let mut command = shop.command(name, &["--target-time", time, "--yes"]);
    command.envs([points.variable()]);
    Ok(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// What a command has said, if it has succeeded.
fn outcome(command: Child) -> Result<String> {
    let output = command.wait_with_output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Command,
    Member,
    Primary,
}

fn dies(stage: &Stage, victim: Victim) -> Result<()> {
    let shop = Shop::start(stage, &["n2", "n3"])?;
    let points = Points::new(stage, "all")?;
    let mut kept = Vec::new();
    for step in STEPS {
        let primary = shop.await_whole()?;
        let member = MEMBERS
            .into_iter()
            .find(|name| *name != primary)
            .context("no standby")?;
        kept.push(step);
        shop.order(member, step)?;
        let before = shop.now(primary)?;
        shop.write(member, "DELETE FROM orders")?;
        shop.order(member, "last")?;
        let pause = points.pause(&format!("restore_{step}"))?;
        let mut command = spawn(&shop, member, &before, &points)?;
        pause.wait_reached()?;
        let output = match victim {
            Victim::Command => {
                command.kill()?;
                command.wait()?;
                if step == "finished" {
                    // The second run must keep this.
                    shop.await_items(&[member], &kept.join(" "))?;
                    shop.order(member, "meanwhile")?;
                    kept.push("meanwhile");
                }
                shop.restore(member, &before)
            }
            Victim::Primary => {
                shop.user.crash(primary)?;
                pause.release();
                let output = outcome(command);
                shop.start_server(primary, &points)?;
                output
            }
            Victim::Member => {
                shop.user.crash(member)?;
                if step == "ready" {
                    crash_during_installation(&shop, member, &points, || pause.release())?;
                } else {
                    pause.release();
                    shop.start_server(member, &points)?;
                }
                outcome(command)
            }
        };
        let output = output.with_context(|| format!("after the death at step {step}"))?;
        shop.await_items(&MEMBERS, &kept.join(" "))?;
        let items = shop.items_at(undo_time(&output)?)?;
        ensure_rows!(
            items == "last",
            "after step {step}, the way back leads to {items:?}"
        );
    }
    shop.await_no_findings(shop.await_whole()?)
}

/// Starts the member, and again after each step of the swap of its files.
fn crash_during_installation(
    shop: &Shop<'_>,
    member: &str,
    points: &Points,
    go_on: impl FnOnce(),
) -> Result<()> {
    let crashes = [
        points.fail("restore_set_aside")?,
        points.fail("restore_installed")?,
    ];
    shop.start_server(member, points)?;
    // Until it is reaped, its successors take the lock file of its socket for one in use.
    let first = testkit::server::postmaster(&shop.user.home.join(member)).context("the server is down")?;
    go_on();
    let mut started = Ok(());
    for crash in &crashes {
        crash.wait_reached()?;
        wait::until("the postmaster has exited", TIMEOUT, || {
            let mut status = shop.user.program("pg_ctl");
            let runs = status.args(["status", "-D", member]).output()?.status.success();
            let is_gone = !runs && !fs::exists(format!("/proc/{first}"))?;
            Ok(Probe::when(is_gone, "it runs"))
        })?;
        started = shop.start_server(member, points);
    }
    started
}

fn canceled(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, &["n2", "n3"])?;
    let points = Points::new(stage, "all")?;
    shop.order("n1", "kettle")?;
    let before = shop.now("n1")?;
    let mut items = vec!["kettle"];
    for step in STEPS {
        let pause = points.pause(&format!("restore_{step}"))?;
        let command = spawn(&shop, "n2", &before, &points)?;
        pause.wait_reached()?;
        if step == "finished" {
            wait::until("a cancel is too late", TIMEOUT, || {
                refused(&mut shop.command("n3", &["--cancel"]), 1, "cannot cancel").map(Probe::Ready)
            })?;
            pause.release();
            outcome(command)?;
            break;
        }
        if step == "ready" {
            shop.await_value("n1", &format!("SELECT ({FINDINGS}) ~ 'restore has stopped'"), "t")?;
            let refusal = format!(
                "{:?}",
                shop.sql("n1", "INSERT INTO orders (item) VALUES ('lost')")
            );
            ensure!(refusal.contains("--cancel"), "{refusal}");
            let status = String::from_utf8(shop.user.on("n3", &["status"])?.output()?.stdout)?;
            let verdict = status.lines().next().unwrap_or_default();
            ensure!(verdict.contains("being restored on n2"), "{status}");
            refused(
                &mut shop.command("n3", &["--target-time", &before, "--yes"]),
                1,
                "\"n2\"",
            )?;
        }
        perform(&mut shop.command("n3", &["--cancel"]))?;
        shop.order("n3", step)?;
        items.push(step);
        pause.release();
        let refusal = format!("{:?}", outcome(command));
        ensure!(refusal.contains("was canceled"), "at step {step}: {refusal}");
        ensure!(!shop.has_copy("n2"), "a copy is left at step {step}");
        shop.await_items(&MEMBERS, &items.join(" "))?;
    }
    shop.await_items(&MEMBERS, "kettle")?;
    shop.await_no_findings("n2")
}
