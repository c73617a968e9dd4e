//! The upgrade in place, killed at each of its steps. These groups have plain directories.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;
use testkit::process;

use super::super::application::Application;
use super::super::hosts::Hosts;
use super::super::machines::Machines;
use super::super::operator::refused;
use super::{add_member, application, description, ensure_equal, lead, major, start_hosts, upgrade};
use crate::harness::wait;
use crate::runner::scenario::Stage;

const DIRECTORY: &str = "/srv/shop";
/// How long a step runs before the kill that is meant to hit its middle.
const INTO_THE_STEP: Duration = Duration::from_millis(700);
/// The steps that end before the writes stop.
const CHECKS: [&str; 3] = [
    "- rehearse",
    "- try the configuration",
    "- run pg_upgrade --check",
];

enum Kill {
    No,
    AtOnce,
    /// Unless the next step begins earlier.
    Later,
}

/// Runs the command, and asks `when` as each step is announced. Returns the step that it was killed in, if any.
fn run(
    hosts: &Hosts,
    number: usize,
    command: &str,
    mut when: impl FnMut(&str) -> Kill,
) -> Result<Option<String>> {
    let mut shell = hosts.shell(number, POSTGRES, &format!("exec {command} 2>&1"))?;
    let mut child = shell.stdout(Stdio::piped()).spawn()?;
    let (output, (send, lines)) = (child.stdout.take().context("no output")?, mpsc::channel());
    std::thread::spawn(move || {
        BufReader::new(output)
            .lines()
            .map_while(Result::ok)
            .try_for_each(|line| send.send(line))
    });
    let (mut transcript, mut step, mut limit) = (String::new(), None, Duration::from_secs(600));
    loop {
        match lines.recv_timeout(limit) {
            Ok(line) => {
                transcript.push_str(&format!("{line}\n"));
                if line.starts_with("- ") {
                    let (was_due, kill) = (limit == INTO_THE_STEP, when(&line));
                    step = Some(line);
                    match kill {
                        Kill::AtOnce => break,
                        _ if was_due => break,
                        Kill::Later => limit = INTO_THE_STEP,
                        Kill::No => {}
                    }
                }
            }
            Err(RecvTimeoutError::Timeout) => break,
            Err(RecvTimeoutError::Disconnected) => {
                ensure!(
                    child.wait()?.success(),
                    "{command} failed on db{number}:\n{transcript}"
                );
                return Ok(None);
            }
        }
    }
    child.kill()?;
    child.wait()?;
    Ok(step)
}

/// Repeats the command until it succeeds. It is killed at the start of each step, and once more within it.
fn kill_at_each_step(
    hosts: &Hosts,
    number: usize,
    command: &str,
    mut after_kill: impl FnMut() -> Result<()>,
) -> Result<Vec<String>> {
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    let mut when = |step: &str| {
        let count = seen.entry(step.to_owned()).or_default();
        *count += 1;
        match *count {
            // They start again with each run, so one kill has to do.
            1 if CHECKS.iter().any(|check| step.starts_with(check)) => Kill::Later,
            _ if CHECKS.iter().any(|check| step.starts_with(check)) => Kill::No,
            1 => Kill::AtOnce,
            2 => Kill::Later,
            _ => Kill::No,
        }
    };
    let mut killed = Vec::new();
    while let Some(step) =
        run(hosts, number, command, &mut when).with_context(|| format!("after {killed:?}"))?
    {
        after_kill().with_context(|| format!("after a kill in {step:?}"))?;
        killed.push(step);
    }
    Ok(killed)
}

/// Whether the application can commit on a server's own port.
pub(super) fn is_writable(hosts: &Hosts, application: &Application, number: usize) -> Result<bool> {
    let login = format!("{} host=db{number} port=5432", application.login("shop")?);
    let script = format!("timeout 5 psql -Xqw '{login}' -c 'CREATE TABLE probe (); DROP TABLE probe'");
    Ok(hosts.run(hosts.count(), POSTGRES, &script).is_ok())
}

fn ensure_one_primary_at_most(hosts: &Hosts, application: &Application) -> Result<()> {
    let mut writable = Vec::new();
    for number in 1..hosts.count() {
        writable.extend(is_writable(hosts, application, number)?.then_some(number));
    }
    ensure_rows!(writable.len() <= 1, "these hosts accept commits: {writable:?}");
    Ok(())
}

/// Kills a member's server, and starts what a service manager would.
fn reboot(hosts: &Hosts, number: usize) -> Result<()> {
    let postmaster =
        testkit::server::postmaster(&hosts.path(number, DIRECTORY)).context("the server is down")?;
    process::wait_until_gone(&process::kill_tree(postmaster))?;
    hosts.until(number, &format!("pg_ha start -D {DIRECTORY}"))
}

/// A primary and a standby on db1 and db2, and a further member on db3.
fn create_group(hosts: &Hosts, third: &str) -> Result<()> {
    let init = format!("pg_ha init -D {DIRECTORY} --name n1 --host db1.example.com --dbname shop");
    hosts.run(1, POSTGRES, &init)?;
    add_member(hosts, 2, "standby --name n2", DIRECTORY)?;
    add_member(hosts, 3, &format!("{third} --name n3"), DIRECTORY)?;
    for number in 1..=3 {
        hosts.run(number, POSTGRES, "mkdir /srv/space")?;
    }
    hosts.run(1, POSTGRES, "pg_ha database add wiki")?;
    for sql in [
        "SELECT ha.config_set('lease_duration', '4s')",
        "CREATE TABLESPACE space LOCATION '/srv/space'",
        "CREATE TABLE spaced TABLESPACE space AS SELECT generate_series(1, 1000) AS id",
    ] {
        hosts.sql(1, "shop", sql)?;
    }
    Ok(())
}

pub(super) fn goes_on(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 4)?;
    let steps = || {
        create_group(&hosts, "standby")?;
        let link_wal = format!(
            "pg_ha stop -D {DIRECTORY}; mv {DIRECTORY}/pg_wal /srv/wal; ln -s /srv/wal {DIRECTORY}/pg_wal; \
             pg_ha start -D {DIRECTORY}"
        );
        // The primary is not the node that has created the group.
        hosts.run(2, POSTGRES, &link_wal)?;
        lead(&hosts, 2)?;
        hosts.run(1, POSTGRES, &link_wal)?;
        lead(&hosts, 2)?;
        let described = description(&hosts, 2)?;
        let application = application(&hosts, 2, "db1,db2,db3")?;
        let is_old_standby =
            "SELECT pg_is_in_recovery() AND current_setting('server_version_num')::int < 160000";
        let mut has_waited = false;
        let command = upgrade(DIRECTORY, "--link");
        let killed = kill_at_each_step(&hosts, 2, &command, || {
            reboot(&hosts, 3)?;
            // The primary's own service manager tries too.
            let _is_disabled = hosts.run(2, POSTGRES, &format!("pg_ha start -D {DIRECTORY}"));
            let is_gone = major(&hosts, 2).is_err();
            if major(&hosts, 2).is_ok_and(|major| major == "15") {
                let streaming = "SELECT count(*) FROM ha.status WHERE state = 'streaming'";
                hosts.until(
                    2,
                    &format!("! pg_isready || test $(psql -XAt shop -c \"{streaming}\") = 2"),
                )?;
            }
            // Once, for longer than the two would need for a failover.
            let time = if is_gone && !has_waited { 15 } else { 0 };
            has_waited |= is_gone;
            wait::holds(
                "the old standbys elect no primary",
                Duration::from_secs(time),
                || {
                    for number in [1, 3] {
                        ensure_rows!(
                            hosts.sql(number, "shop", is_old_standby)? == "t",
                            "db{number} was promoted"
                        );
                    }
                    ensure_one_primary_at_most(&hosts, &application)
                },
            )?;
            if is_gone {
                hosts.until(4, "! pg_isready -h db1 -p 6432 && ! pg_isready -h db3 -p 6432")?;
                refused(
                    &mut hosts.shell(3, POSTGRES, "psql -X shop -c 'SELECT ha.promote(force => true)'")?,
                    1,
                    "retired",
                )?;
            }
            Ok(())
        })?;
        for step in [
            "- retire",
            "- stop",
            "- run pg_upgrade --link",
            "- found",
            "- start",
            "- compute",
        ] {
            ensure!(
                killed.iter().any(|line| line.starts_with(step)),
                "{step} is not among {killed:?}"
            );
        }
        application.await_progress()?;

        let more = kill_at_each_step(&hosts, 1, &command, || {
            reboot(&hosts, 3)?;
            let _is_disabled = hosts.run(1, POSTGRES, &format!("pg_ha start -D {DIRECTORY}"));
            ensure_rows!(hosts.sql(3, "shop", is_old_standby)? == "t", "db3 was promoted");
            ensure_one_primary_at_most(&hosts, &application)
        })?;
        stage.measured(format!("{} kills", killed.len() + more.len()));
        hosts.run(3, POSTGRES, &command)?;
        lead(&hosts, 2)?;
        ensure_equal("the description", &described, &description(&hosts, 2)?)?;
        for number in 1..=3 {
            kill_at_each_step(&hosts, number, &upgrade(DIRECTORY, "--finish"), || Ok(()))?;
            let left = hosts.run(number, POSTGRES, "cd /srv; echo *; ls space | cut -c 1-5")?;
            let wal = if number == 3 { "" } else { " wal_17" };
            ensure!(
                left == format!("shop shop.ha shop.log shop.tls space{wal}\nPG_17"),
                "db{number} has {left}"
            );
        }
        lead(&hosts, 1)?;
        ensure_rows!(
            hosts.sql(1, "shop", "SELECT count(*) FROM spaced")? == "1000",
            "the tablespace lacks rows"
        );
        application.finish(&hosts, 1)
    };
    hosts.with_logs(steps())
}

pub(super) fn goes_back(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 4)?;
    let steps = || {
        create_group(&hosts, "witness")?;
        lead(&hosts, 1)?;
        let described = description(&hosts, 1)?;
        let first = application(&hosts, 1, "db1,db2")?;
        let (command, back) = (upgrade(DIRECTORY, "--link"), upgrade(DIRECTORY, "--back"));
        let kill_in = |step: &str, is_late: bool| {
            let when = |line: &str| match line.starts_with(step) {
                true if is_late => Kill::Later,
                true => Kill::AtOnce,
                false => Kill::No,
            };
            run(&hosts, 1, &command, when)?.context("the command was not killed")
        };
        let is_back = |application: &Application| {
            application.await_progress()?;
            lead(&hosts, 1)?;
            ensure!(major(&hosts, 1)? == "15", "the primary has not gone back");
            ensure_equal("the description", &described, &description(&hosts, 1)?)
        };
        for step in [
            "- run pg_upgrade --check",
            "- retire",
            "- stop",
            "- run pg_upgrade --link",
            "- found",
        ] {
            kill_in(step, true)?;
            reboot(&hosts, 2)?;
            if step == "- run pg_upgrade --link" {
                // The standby cannot know what goes on on the primary's host.
                refused(&mut hosts.shell(2, POSTGRES, &back)?, 1, "may accept writes")?;
            }
            hosts
                .run(1, POSTGRES, &back)
                .with_context(|| format!("after a kill in {step:?}"))?;
            is_back(&first)?;
        }

        // pg_upgrade fails at its very end, when it has disabled the old server.
        let file = hosts.sql(
            1,
            "wiki",
            "CREATE TABLE junk (id int); SELECT pg_relation_filepath('junk')",
        )?;
        kill_in("- run pg_upgrade --link", false)?;
        hosts.run(1, POSTGRES, &format!("rm {DIRECTORY}.before_upgrade/{file}"))?;
        refused(
            &mut hosts.shell(1, POSTGRES, &command)?,
            1,
            "runs PostgreSQL 15 again",
        )?;
        first.await_progress()?;
        lead(&hosts, 1)?;
        hosts.sql(1, "wiki", "DROP TABLE junk")?;
        is_back(&first)?;
        first.finish(&hosts, 1)?;

        // The whole group has been upgraded, and the primary's host comes first.
        hosts.run(1, POSTGRES, &command)?;
        hosts.run(2, POSTGRES, &command)?;
        kill_at_each_step(&hosts, 3, &command, || Ok(()))?;
        let second = application(&hosts, 1, "db1,db2")?;
        hosts.sql(1, "shop", "DELETE FROM spaced")?;
        let output = refused(
            &mut hosts.shell(1, POSTGRES, &format!("{back} >&2"))?,
            1,
            "and then here again",
        )?;
        ensure!(
            output.contains("will be lost"),
            "it does not name the loss: {output}"
        );
        refused(&mut hosts.shell(2, POSTGRES, &command)?, 1, "has been given up")?;
        for number in [2, 1, 3] {
            kill_at_each_step(&hosts, number, &back, || {
                ensure_one_primary_at_most(&hosts, &second)
            })?;
        }
        drop(second);
        lead(&hosts, 1)?;
        is_back(&application(&hosts, 1, "db1,db2")?)?;
        ensure_rows!(
            hosts.sql(1, "shop", "SELECT count(*) FROM spaced")? == "1000",
            "the old rows are gone"
        );
        Ok(())
    };
    hosts.with_logs(steps())
}
