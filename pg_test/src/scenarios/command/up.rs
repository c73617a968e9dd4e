//! Failure story: the same file and command on every host make two groups, lose a directory, or undo a newer file.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::operator::{Operator, refused};
use crate::harness::subcommands::{self, perform};
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_up_group",
        "hosts with one file make two groups, a change needs another command, or an old file undoes it",
        group,
    )
    .full_only(),
    Scenario::new(
        "command_up_killed",
        "a founder or a follower that was killed cannot go on",
        killed,
    )
    .full_only(),
    Scenario::new(
        "command_up_refusals",
        "a group is founded from a file with a slip, beside a silent host, or in place of a lost one",
        refusals,
    )
    .full_only(),
    Scenario::new(
        "command_init_reinstalled",
        "init makes a second cluster at the address of a lost group, while the other groups run",
        reinstalled_region,
    )
    .full_only(),
    Scenario::new(
        "command_up_one",
        "a file makes no member, or one that needs a restart, or a second run changes something",
        one,
    ),
];

const MEMBERS: &str = "SELECT string_agg(node_name, ' ' ORDER BY node_name) FROM ha.status \
                        WHERE state IN ('running', 'streaming') AND pending_restart IS NOT TRUE";

/// Writes a file with these members. `rest` follows the heading of the parameters.
fn write(user: &Operator<'_>, file: &str, members: &[&str], rest: &str) -> Result<()> {
    let mut text = "[group]\ndatabase = 'shop'\nnetworks = ['127.0.0.0/8']\n".to_owned();
    for name in members {
        let port = user.port(name)?;
        text += &format!("[members.{name}]\nhost = '127.0.0.1'\nport = {port}\n");
        if name.starts_with('w') {
            text += "witness = true\n";
        }
    }
    fs::write(user.home.join("password"), "\u{feff}it's: secret\r\n")?;
    Ok(fs::write(
        user.home.join(file),
        format!("{text}[parameters]\n{rest}\n"),
    )?)
}

fn up(user: &Operator<'_>, name: &str, file: &str, options: &[&str]) -> Command {
    let mut command = user.program("pg_ha");
    command.args([
        "up",
        file,
        "--name",
        name,
        "-D",
        name,
        "--password-file",
        "password",
        "--json",
    ]);
    command.args(options);
    if !options.contains(&"--timeout") {
        command.args(["--timeout", "90"]);
    }
    command
}

/// Runs it on these hosts at once. Returns how many have changed something.
fn up_at_once(user: &Operator<'_>, names: &[&str], file: &str, options: &[&str]) -> Result<usize> {
    let mut commands = Vec::from_iter(names.iter().map(|name| up(user, name, file, options)));
    let outcomes = std::thread::scope(|scope| {
        let threads = commands
            .iter_mut()
            .map(|command| scope.spawn(|| perform(command)));
        Vec::from_iter(Vec::from_iter(threads).into_iter().map(|thread| thread.join()))
    });
    let mut changed = 0;
    let mut failures = Vec::new();
    for outcome in outcomes {
        match outcome.ok().context("a thread has panicked")? {
            Ok(outcome) => changed += usize::from(outcome.contains("\"changed\":true")),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    commands.iter().for_each(subcommands::record);
    Ok(changed)
}

/// Removes all that a host has of its member.
fn reinstall(user: &Operator<'_>, name: &str) -> Result<()> {
    for entry in fs::read_dir(&user.home)? {
        let path = entry?.path();
        if path.is_dir() && path.file_stem().is_some_and(|stem| stem == name) {
            fs::remove_dir_all(path)?;
        }
    }
    Ok(())
}

fn backups(stage: &Stage, user: &Operator<'_>) -> Result<String> {
    let location = user.home.join("backups");
    stage.install.private_directory(&location)?;
    Ok(format!("[backup]\nlocation = '{}'", location.display()))
}

fn group(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let three = ["n1", "n2", "n3"];
    let backups = backups(stage, &user)?;
    let first = format!("shared_buffers = '16MB'\nwork_mem = '5MB'\n{backups}");
    write(&user, "first.toml", &three, &first)?;
    ensure!(up_at_once(&user, &three, "first.toml", &[])? == 3);
    let n2 = user.superuser("n2", "shop")?;
    user.wait_for_value(&n2, MEMBERS, "n1 n2 n3")?;
    user.wait_for_value(&n2, "SHOW shared_buffers", "16MB")?;
    user.wait_for("n1", &["config", "show"], "/backups")?;
    user.sql(&user.superuser("n1", "shop")?, "CREATE TABLE t AS SELECT 7 AS id")?;
    ensure!(up_at_once(&user, &three, "first.toml", &["--restart"])? == 0);
    perform(&mut up(&user, "n3", "first.toml", &["--dry-run"]))?;

    let second = first.replace("'5MB'", "'6MB'");
    write(&user, "second.toml", &three, &second)?;
    refused(&mut up(&user, "n2", "second.toml", &["--dry-run"]), 1, "work_mem")?;
    ensure!(up_at_once(&user, &["n1", "n2"], "second.toml", &[])? == 1);
    user.wait_for_value(&n2, "SHOW work_mem", "6MB")?;
    // n3 has missed the second file, and n2 reverts it.
    for _ in 0..2 {
        refused(
            &mut up(&user, "n3", "first.toml", &["--yes"]),
            1,
            "replaced this file",
        )?;
    }
    user.wait_for_value(&n2, "SHOW work_mem", "6MB")?;
    ensure!(up_at_once(&user, &["n2"], "first.toml", &[])? == 1);
    user.wait_for_value(&n2, "SHOW work_mem", "5MB")?;
    refused(&mut up(&user, "n1", "second.toml", &[]), 1, "replaced this file")?;
    user.run("n1", &["config", "apply", "second.toml"])?;
    ensure!(up_at_once(&user, &["n1"], "second.toml", &[])? == 0);

    let four = ["n1", "n2", "n3", "n4"];
    write(&user, "third.toml", &four, &second.replace("16MB", "20MB"))?;
    up_at_once(&user, &four, "third.toml", &["--restart"])?;
    user.wait_for_value(&n2, MEMBERS, "n1 n2 n3 n4")?;
    for name in four {
        user.wait_for_value(&user.superuser(name, "shop")?, "SHOW shared_buffers", "20MB")?;
    }

    user.crash("n1")?;
    fs::remove_dir_all(user.home.join("n1"))?;
    refused(&mut up(&user, "n1", "third.toml", &[]), 1, "volume mounted")?;
    reinstall(&user, "n1")?;
    refused(
        &mut user.setup("init", "n1", None)?,
        1,
        "a running group has a member",
    )?;
    write(&user, "alone.toml", &["n1"], "")?;
    let mut alone = up(&user, "n1", "alone.toml", &["--timeout", "3"]);
    refused(&mut alone, 1, "A running group has this member")?;
    refused(&mut up(&user, "n1", "second.toml", &[]), 1, "replaced this file")?;
    ensure!(
        !user.home.join("n1").exists(),
        "a refusal has left a data directory"
    );
    up_at_once(&user, &four, "third.toml", &[])?;
    user.wait_for_value(&n2, MEMBERS, "n1 n2 n3 n4")?;
    user.wait_for_value(&user.superuser("n1", "shop")?, "TABLE t", "7")
}

/// Kills the command when it announces a step that it has not announced before, until it ends by itself.
fn kill_at_each_step(mut command: Command) -> Result<()> {
    let mut known = Vec::new();
    loop {
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut said = Vec::new();
        let mut is_killed = false;
        for line in BufReader::new(child.stderr.take().context("no pipe")?).lines() {
            let line = line?;
            if line.starts_with("- ") && !known.contains(&line) {
                known.push(line);
                child.kill()?;
                is_killed = true;
                break;
            }
            said.push(line);
        }
        let status = child.wait()?;
        if !is_killed {
            ensure!(status.success() && known.len() > 2, "after {known:?}: {said:?}");
            return Ok(());
        }
    }
}

fn killed(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    write(&user, "one.toml", &["n1"], "shared_buffers = '16MB'")?;
    kill_at_each_step(up(&user, "n1", "one.toml", &[]))?;
    write(&user, "three.toml", &["n1", "n2", "w"], "shared_buffers = '16MB'")?;
    for name in ["n2", "w"] {
        kill_at_each_step(up(&user, name, "three.toml", &[]))?;
    }
    user.wait_for_value(&user.superuser("n1", "shop")?, MEMBERS, "n1 n2 w")?;
    ensure!(up_at_once(&user, &["n1", "n2", "w"], "three.toml", &[])? == 0);
    Ok(())
}

fn reinstalled_region(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    perform(&mut user.setup("init", "n1", None)?)?;
    user.add("join", "n2", "n1")?;
    user.crash("n1")?;
    reinstall(&user, "n1")?;
    let is_down = "SELECT status FROM ha.sub_show_status()";
    user.wait_for_value(&user.superuser("n2", "postgres")?, is_down, "down")?;
    let caller = format!("127.0.0.1:{} has asked", user.port("n2")?);
    refused(&mut user.setup("init", "n1", None)?, 1, &caller)?;
    ensure!(
        !user.home.join("n1").exists(),
        "the refusal has left a data directory"
    );
    perform(user.setup("init", "n1", None)?.arg("--new-cluster")).map(drop)
}

fn one(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    write(&user, "one.toml", &["n1"], "shared_buffers = '16MB'")?;
    ensure!(up_at_once(&user, &["n1"], "one.toml", &[])? == 1);
    let n1 = user.superuser("n1", "shop")?;
    user.wait_for_value(&n1, "SHOW shared_buffers", "16MB")?;
    user.wait_for_value(&n1, "SELECT name FROM ha.parameters", "shared_buffers")?;
    ensure!(up_at_once(&user, &["n1"], "one.toml", &["--prune", "--restart"])? == 0);
    Ok(())
}

fn refusals(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let backups = backups(stage, &user)?;
    let soon = ["--timeout", "2"];
    for (rest, cause) in [
        ("wrok_mem = 1", "line 8"),
        ("jit = 'maybe'", "line 8"),
        ("listen_addresses = '*'", "line 8"),
        ("[backup]\nlocation = '/no/such/place'", "line 9"),
        (&format!("{backups}\nretention = '30 dys'"), "line 10"),
    ] {
        write(&user, "bad.toml", &["n1"], rest)?;
        refused(&mut up(&user, "n1", "bad.toml", &[]), 1, cause)?;
    }
    write(&user, "two.toml", &["n1", "n2"], "")?;
    write(&user, "other.toml", &["n1", "n2", "n3"], "")?;
    let silent = format!("{} has no running member", user.port("n2")?);
    refused(&mut up(&user, "n1", "two.toml", &["--timeout", "0"]), 1, &silent)?;
    let mut other = up(&user, "n2", "other.toml", &[]);
    let mut other = other.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let differs = wait::until("n1 hears n2", wait::TIMEOUT, || {
        refused(
            &mut up(&user, "n1", "two.toml", &soon),
            1,
            "a file with other members",
        )?;
        Ok(wait::Probe::Ready(()))
    });
    other.kill().and_then(|()| other.wait())?;
    differs?;
    ensure!(
        !user.home.join("n1").exists(),
        "a refusal has left a data directory"
    );

    write(
        &user,
        "one.toml",
        &["n1"],
        &format!("shared_buffers = '16MB'\n{backups}"),
    )?;
    refused(&mut up(&user, "n1", "one.toml", &["--dry-run"]), 1, "would found")?;
    ensure!(up_at_once(&user, &["n1"], "one.toml", &[])? == 1);
    ensure!(up_at_once(&user, &["n1"], "one.toml", &[])? == 0);
    user.run("n1", &["backup"])?;
    user.crash("n1")?;
    fs::rename(user.home.join("n1"), user.home.join("kept"))?;
    reinstall(&user, "n1")?;
    refused(&mut up(&user, "n1", "one.toml", &[]), 1, "pg_ha restore")?;
    fs::rename(user.home.join("kept"), user.home.join("n1"))?;
    refused(&mut up(&user, "n1", "one.toml", &[]), 1, "Adopt it")?;
    ensure!(
        user.home.join("n1/PG_VERSION").exists(),
        "the owner's directory is gone"
    );
    Ok(())
}
