//! Failure story: a tool such as Ansible runs a command again, after success, a change of primary or kill -9, and it fails.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::command::trimmed_output;
use testkit::process;

use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::{application, init};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_repeated_operations",
        "a command fails when it runs again, or on a server whose role has changed",
        operations,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_repeated_regions",
        "the comparison of a killed diff goes on, or a join or part cannot be repeated",
        regions,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_repeated_standby",
        "a killed standby leaves a pg_basebackup or a tablespace that blocks each retry",
        killed_standby,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "command_repeated_start",
        "start takes another process, or a server that is stopping, for the running server",
        start,
    )
    .full_only(),
];

/// A process of the scenario's, which is killed when it is dropped.
struct Running(Child);

impl Running {
    fn spawn(command: &mut Command) -> Result<Running> {
        Ok(Running(command.stdout(Stdio::null()).spawn()?))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _gone = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Stopped processes, which go on when this is dropped.
struct Frozen(Vec<u32>);

impl Frozen {
    fn new(processes: Vec<u32>) -> Frozen {
        for id in &processes {
            process::signal(*id, Signal::SIGSTOP);
        }
        Frozen(processes)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for id in &self.0 {
            process::signal(*id, Signal::SIGCONT);
        }
    }
}

fn says(output: &str, wanted: &str) -> Result<()> {
    ensure!(output.contains(wanted), "{wanted:?} is not in: {output}");
    Ok(())
}

fn operations(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let first = |level| init(&user, &["--consistency", level, "--backup-to", "backups"]);
    first("strict")?;
    user.add("standby", "n2", "n1")?;
    user.add("standby", "n3", "n1")?;

    // A switchover that has begun, as after a killed command.
    let epoch = "SELECT count(*) FROM ha.history";
    let mut earlier = Running::spawn(&mut user.on("n3", &["switchover", "n2"])?)?;
    says(
        &user.run("n3", &["switchover", "n2", "--if-not-primary"])?,
        "\"n2\" is the primary",
    )?;
    earlier.0.wait()?;
    refused(
        &mut user.on("n2", &["switchover", "n2"])?,
        1,
        "already the primary",
    )?;
    for words in [
        &["switchover", "n2"][..],
        &["promote"],
        &["promote", "n2", "--force"],
    ] {
        says(
            &user.run("n2", &[words, &["--if-not-primary"]].concat())?,
            "primary already",
        )?;
    }
    user.wait_for_value(&superuser(&user, "n1")?, epoch, "2")?;

    // The founder is a standby now, and a former standby the primary.
    first("strict")?;
    first("eventual")?;
    let is_strict = "SELECT count(*) FROM ha.write_sets WHERE covers_database";
    user.wait_for_value(&superuser(&user, "n2")?, is_strict, "0")?;
    says(&user.add("standby", "n2", "n1")?, "primary")?;

    let mut restart = Running::spawn(&mut user.on("n2", &["restart", "n3"])?)?;
    let steps = "SELECT count(*) FROM ha.status_restart";
    user.wait_for_value(&superuser(&user, "n2")?, steps, "1")?;
    restart.0.kill()?;
    says(&user.run("n2", &["restart", "n3", "--queue"])?, "\"n3\" is back")?;
    on_all_hosts_at_once(&user)?;

    let part = ["part", "n3", "--yes", "--if-exists"];
    says(&user.run("n1", &part)?, "was removed")?;
    says(&user.run("n1", &part)?, "is not in the cluster")?;
    refused(&mut user.on("n2", &part[..3])?, 1, "does not exist")?;

    user.run("n2", &["backup"])?;
    let mut restore = user.program("pg_ha");
    restore.args(["restore", "-D", "copy", "--from", "backups", "--if-not-exists"]);
    restore.args(["--port", &user.port("copy")?.to_string()]);
    says(&trimmed_output(&mut restore)?, "Restored to")?;
    says(&trimmed_output(&mut restore)?, "holds a server already")
}

/// Ansible runs a task on all hosts at the same time.
fn on_all_hosts_at_once(user: &Operator<'_>) -> Result<()> {
    let together = |commands: Vec<Result<Command>>| -> Result<()> {
        let running = commands.into_iter().map(|command| Running::spawn(&mut command?));
        for mut command in running.collect::<Result<Vec<_>>>()? {
            ensure!(command.0.wait()?.success(), "a command has failed beside another");
        }
        Ok(())
    };
    let hosts = ["n1", "n2", "n3"];
    together(
        hosts
            .map(|host| user.on(host, &["restart", "n3", "--queue"]))
            .into(),
    )?;

    let allow = |(number, host): (u8, &&str)| user.on(host, &["allow", &format!("192.0.2.{number}")]);
    together((1..=9).zip(hosts.iter().cycle()).map(allow).collect())?;
    for host in hosts {
        let sql = "SELECT count(DISTINCT address) FROM pg_hba_file_rules WHERE address LIKE '192.0.2.%'";
        let admitted = user.sql(&superuser(user, host)?, sql)?;
        ensure!(admitted == "9", "{host} admits {admitted} of 9 addresses");
    }
    Ok(())
}

fn regions(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let table =
        "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders SELECT generate_series(1, 50000)";
    user.sql(&application(&user, "n1")?, table)?;
    user.add("join", "eu1", "n1")?;
    user.add("standby", "eu2", "eu1")?;
    // A standby would wait only three seconds for its first copies of the slots.
    user.run("eu1", &["switchover", "eu2"])?;
    says(&user.add("join", "eu1", "n1")?, "standby")?;

    let (here, comparisons) = (superuser(&user, "n1")?, "SELECT count(*) FROM ha.status_compare");
    let diff = Running::spawn(&mut user.on("n1", &["diff", "--max-rate", "1kB"])?)?;
    user.wait_for_value(&here, comparisons, "1")?;
    drop(diff);
    user.wait_for_value(&here, comparisons, "0")?;

    let part = ["part", "--group", "eu1", "--yes", "--if-exists"];
    says(&user.run("n1", &part)?, "has left")?;
    let state = "SELECT state FROM ha.status_join WHERE node_name = 'eu1'";
    user.wait_for_value(&superuser(&user, "eu1")?, state, "parted")?;
    refused(
        &mut user.setup("join", "eu1", Some("n1"))?,
        1,
        "a new data directory",
    )?;
    says(&user.run("n1", &part)?, "is not in the cluster")
}

/// The command as on another host: it has `own` in the place of the directory `shared`.
fn with_own_directory(user: &Operator<'_>, command: &Command, own: &Path, shared: &Path) -> Result<Command> {
    let owner = fs::metadata(&user.home)?;
    let mut wrapped = Command::new("unshare");
    let script = r#"mount --bind "$1" "$2" && shift 2 && exec "$@""#;
    wrapped
        .args(["--mount", "sh", "-c", script, "sh"])
        .args([own, shared]);
    wrapped.args(["setpriv", "--clear-groups"]).args([
        format!("--reuid={}", owner.uid()),
        format!("--regid={}", owner.gid()),
    ]);
    wrapped.arg(command.get_program()).args(command.get_args());
    wrapped
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .current_dir(&user.home);
    wrapped.envs(
        command
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    Ok(wrapped)
}

fn killed_standby(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let (space, own) = (user.home.join("a=space"), user.home.join("own"));
    stage.install.private_directory(&space)?;
    stage.install.private_directory(&own)?;
    let admin = superuser(&user, "n1")?;
    user.sql(
        &admin,
        &format!("CREATE TABLESPACE space LOCATION '{}'", space.display()),
    )?;
    user.sql(
        &admin,
        "CREATE TABLE orders TABLESPACE space AS SELECT generate_series(1, 1000) AS id",
    )?;
    refused(&mut user.setup("standby", "n2", Some("n1"))?, 1, "is not empty")?;

    // The tablespace is sent first. This file then keeps the copy busy, and takes no room on the primary.
    let ballast = user.home.join("n1/ballast");
    fs::File::create(&ballast)?.set_len(1 << 30)?;
    fs::set_permissions(&ballast, fs::Permissions::from_mode(0o644))?;
    let standby = || with_own_directory(&user, &user.setup("standby", "n2", Some("n1"))?, &own, &space);
    let command = Running::spawn(&mut standby()?)?;
    let programs = wait::until_fast("the tablespace is copied", TIMEOUT, || {
        let has_begun = fs::read_dir(own.join("pg_ha_incomplete"))?.next().is_some();
        Ok(match process::child_titled(command.0.id(), "pg_basebackup") {
            Some(copier) if has_begun => Probe::Ready(process::freeze_tree(copier)),
            _ => Probe::NotYet("it is empty".to_owned()),
        })
    })?;
    ensure!(programs.len() == 2, "pg_basebackup has no WAL streamer");
    // A copy that gets no data notices nothing by itself.
    let postmaster = testkit::server::postmaster(&user.home.join("n1")).context("no primary")?;
    let senders = process::children(postmaster).into_iter();
    let senders = Frozen::new(
        senders
            .filter(|id| process::title(*id).contains("walsender"))
            .collect(),
    );
    process::thaw_tree(programs[0]);
    drop(command);
    process::wait_until_gone(&programs)?;
    drop(senders);

    fs::remove_file(ballast)?;
    says(&trimmed_output(&mut standby()?)?, "streaming")?;
    let there = superuser(&user, "n2")?;
    ensure!(user.sql(&there, "SELECT count(*) FROM orders")? == "1000");
    let location = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'space'";
    ensure!(Path::new(&user.sql(&there, location)?) == space);
    ensure!(
        fs::read_dir(&own)?.count() == 1,
        "something is left in the tablespace"
    );
    Ok(())
}

fn start(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let local = |verb: &str| {
        let mut command = user.program("pg_ha");
        command.args([verb, "-D", "n1"]);
        command
    };
    let (admin, lock) = (superuser(&user, "n1")?, user.home.join("n1/postmaster.pid"));
    says(&trimmed_output(&mut local("start"))?, "running already")?;

    // After a reboot, another process of the same user has the id in both lock files.
    user.crash("n1")?;
    let other = Running::spawn(
        user.program("/bin/sleep")
            .arg("600")
            .current_dir(user.home.join("n1")),
    )?;
    for file in [
        &lock,
        &user.home.join(format!(".s.PGSQL.{}.lock", user.port("n1")?)),
    ] {
        let text = fs::read_to_string(file)?;
        let (_, rest) = text.split_once('\n').context("the lock file is empty")?;
        fs::write(file, format!("{}\n{rest}", other.0.id()))?;
    }
    says(&trimmed_output(&mut local("stop"))?, "not running")?;
    ensure!(trimmed_output(&mut local("start"))?.is_empty());
    ensure!(user.sql(&admin, "SELECT 1")? == "1" && process::is_alive(other.0.id()));

    // A killed stop leaves a shutdown, which lasts here until the checkpointer goes on.
    let postmaster = testkit::server::postmaster(&user.home.join("n1")).context("no server")?;
    let checkpointer = process::child_titled(postmaster, "checkpointer").context("no checkpointer")?;
    let checkpointer = Frozen::new(vec![checkpointer]);
    let stop = Running::spawn(&mut local("stop"))?;
    wait::until("the shutdown has begun", TIMEOUT, || {
        let text = fs::read_to_string(&lock)?;
        Ok(Probe::when(text.contains("stopping"), text))
    })?;
    let programs = process::children(stop.0.id());
    drop(stop);
    process::wait_until_gone(&programs)?;
    let progress = user.home.join("progress");
    let mut start = Running::spawn(local("start").stderr(fs::File::create(&progress)?))?;
    wait::until("start waits for the shutdown", TIMEOUT, || {
        let text = fs::read_to_string(&progress)?;
        Ok(Probe::when(text.contains("stopping"), text))
    })?;
    drop(checkpointer);
    ensure!(start.0.wait()?.success() && user.sql(&admin, "SELECT 1")? == "1");
    Ok(())
}
