//! Failure story: the command is killed, or the group fails over, and the import can neither go on nor be canceled. Or the
//! application stays locked out of both servers.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::super::load::Background;
use super::super::operator::Operator;
use super::servers::{DATABASES, Ending, SHOP, Servers, await_writes, expect, follow};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// Runs a command again and again. Each run is killed in the first step in which none was killed yet, unless the step
/// begins with one of `skipped`, and `after_kill` gets that step. Returns the output of the run that has succeeded.
fn kill_in_each_step(
    stage: &Stage,
    command: impl Fn() -> Result<Command>,
    skipped: &[&str],
    mut after_kill: impl FnMut(&str) -> Result<()>,
) -> Result<String> {
    let mut seen: Vec<String> = Vec::new();
    loop {
        let known = seen.len();
        let Ending { has_succeeded, text } = follow(&mut command()?, |step| {
            if seen.iter().any(|other| other == step) || skipped.iter().any(|start| step.starts_with(start)) {
                return Ok(false);
            }
            seen.push(step.to_owned());
            // The seed chooses the point within the step.
            let point = Instant::now() + Duration::from_millis(stage.random(0..100));
            wait::until_fast("the point has come", TIMEOUT, || {
                Ok(Probe::when(Instant::now() >= point, "not yet"))
            })?;
            Ok(true)
        })?;
        if has_succeeded {
            stage.measured(format!("killed in {known} steps"));
            return Ok(text);
        }
        ensure!(
            seen.len() > known,
            "after kills in {seen:#?} the command fails:\n{text}"
        );
        after_kill(&seen[known])?;
    }
}

pub(super) fn killed(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::with_shop(stage, &user, false)?;
    let writer = servers.start_writer(SHOP, "shop")?;
    let (source, group) = (
        servers.source_schemas(&DATABASES)?,
        servers.group_schemas(&["shop"])?,
    );
    let start = || servers.import(&["--replica-identity-full"]);
    let ensure_as_found = || {
        source.ensure_same(&servers.source_schemas(&DATABASES)?)?;
        group.ensure_same(&servers.group_schemas(&["shop"])?)?;
        ensure!(servers.on_group("shop", "SELECT count(*) FROM pg_database WHERE datname = 'wiki'")? == "0");
        servers.ensure_no_slots()
    };

    // Each of these runs rehearses, so the second database stands for both.
    kill_in_each_step(stage, start, &["- shop: ", "- check"], |_| {
        expect(&mut servers.command(&["--cancel"])?, true, &[])?;
        ensure_as_found()
    })?;
    kill_in_each_step(stage, || servers.command(&["--cancel"]), &[], |_| Ok(()))?;
    ensure_as_found()?;

    let report = expect(start()?.arg("--dry-run"), true, &[])?;
    kill_in_each_step(stage, start, &[], |_| Ok(()))?;
    ensure!(
        writer.take_errors() == 0,
        "the application has got an error before the cut-over"
    );
    let stage_of_import = || {
        servers.on_group(
            "shop",
            "SELECT state ->> 'stage' FROM ha.import_state WHERE kind = 'import'",
        )
    };
    kill_in_each_step(
        stage,
        || servers.command(&["--finish"]),
        &[],
        |step| {
            if stage_of_import()? != "copying" {
                ensure!(
                    servers.in_shop("SELECT").is_err(),
                    "the source is open after the decision"
                );
                return expect(&mut servers.command(&["--cancel"])?, false, &["is decided"]).map(drop);
            }
            // Once the decision may be on its way, only the next run can tell.
            if step == "- decide" {
                Ok(())
            } else {
                await_writes(&writer)
            }
        },
    )?;
    servers.ensure_imported(&source, &DATABASES, &report)?;
    servers.ensure_written("shop", writer)
}

pub(super) fn failover(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let mut servers = Servers::with_shop(stage, &user, false)?;
    for name in ["n2", "n3"] {
        user.add("standby", name, "n1")?;
    }
    servers.in_shop("INSERT INTO orders (item) SELECT 'milk' FROM generate_series(1, 50000)")?;
    let writer = servers.start_writer(SHOP, "shop")?;
    let source = servers.source_schemas(&DATABASES)?;
    let report = expect(&mut servers.import(&["--dry-run"])?, true, &[])?;
    let make_primary = |name: &str| {
        wait::until(
            &format!("{name} is the primary of a whole group"),
            TIMEOUT * 2,
            || {
                user.run(name, &["switchover", name, "--if-not-primary"])?;
                let streaming = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' OR state = 'streaming'";
                let count = user.sql(&user.superuser(name, "shop")?, streaming)?;
                Ok(Probe::when(count == "2", count))
            },
        )
    };
    let restart_n1 = || {
        expect(user.program("pg_ha").args(["start", "-D", "n1"]), true, &[]).and_then(|_| make_primary("n1"))
    };

    // The command's own server fails while the rows are copied.
    let mut has_crashed = false;
    let ending = follow(&mut servers.import(&[])?, |step| {
        if step.contains("copy the rows") && !std::mem::replace(&mut has_crashed, true) {
            user.crash("n1")?;
        }
        Ok(false)
    })?;
    ensure!(
        ending.has_succeeded && !ending.text.contains("discard"),
        "the import has not gone on: {}",
        ending.text
    );
    restart_n1()?;

    // It fails while the writers are kept out. A superuser's lock holds the cut-over there.
    let mut obstacle = Some(Background::session(
        &user,
        &servers.provider("wiki")?,
        "BEGIN; LOCK pages IN ROW EXCLUSIVE MODE;",
    )?);
    let ending = follow(
        &mut servers.command(&["--finish", "--keep-source-open"])?,
        |step| {
            if step.contains("keep the writers out") {
                user.wait_for_value(
                    &servers.provider("wiki")?,
                    "SELECT count(*) FROM pg_locks WHERE mode = 'ShareLock' AND NOT granted",
                    "1",
                )?;
                user.crash("n1")?;
                drop(obstacle.take());
            }
            Ok(false)
        },
    )?;
    ensure!(
        !ending.has_succeeded && ending.text.contains("open to its clients again"),
        "{}",
        ending.text
    );
    await_writes(&writer)?;
    restart_n1()?;

    // Under this policy a new primary may lack rows that the source no longer retains.
    servers.on_group("shop", "SELECT ha.config_set('sync_policy', 'async')")?;
    expect(&mut servers.command(&[])?, true, &[])?;
    make_primary("n2")?;
    expect(
        &mut servers.command(&["--finish"])?,
        false,
        &["may have lost copied rows"],
    )?;
    servers.on_group("shop", "SELECT ha.config_set('sync_policy', 'quorum')")?;
    expect(
        &mut servers.command(&[])?,
        true,
        &["shop: discard the copy", "wiki: discard the copy"],
    )?;

    // The command's server is a standby now.
    servers.finish()?;
    servers.member = "n2";
    servers.ensure_imported(&source, &DATABASES, &report)?;
    servers.ensure_written("shop", writer)
}

/// Its copy waits for advisory lock 7.
const LARGE_TABLE: &str = "CREATE TABLE large (id int PRIMARY KEY CHECK (id > 1 OR pg_advisory_xact_lock_shared(7) IS NOT NULL), body text);
    COMMENT ON CONSTRAINT large_pkey ON large IS 'late';
    INSERT INTO large SELECT n, repeat('x', 1000) FROM generate_series(1, 40000) n";

/// The command ends while a table without its key is still being copied.
pub(super) fn late_keys(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::with_shop(stage, &user, false)?;
    servers.in_shop(LARGE_TABLE)?;
    let group = user.superuser(servers.member, "shop")?;
    let holder = Background::session(&user, &group, "SELECT pg_advisory_lock(7);")?;
    let waiting =
        "SELECT count(DISTINCT wait_event) FROM pg_stat_activity WHERE wait_event IN ('advisory', 'PgSleep')";
    // The first run's builder ends, as in a restart. The third run finds that of the second.
    for run in 1..=3 {
        follow(&mut servers.import(&["--database", "shop"])?, |step| {
            let is_copying = step.starts_with("- copy the rows");
            if is_copying {
                user.wait_for_value(&group, waiting, "2")?;
            }
            Ok(is_copying)
        })?;
        if run == 1 {
            let builder = "SELECT pg_terminate_backend(pid, 60000) FROM pg_locks WHERE locktype = 'advisory' \
                              AND objid = 'large'::regclass";
            user.sql(&group, builder)?;
            expect(
                &mut servers.command(&["--status"])?,
                false,
                &["nothing builds it", "\"large\""],
            )?;
        }
    }
    let key = "SELECT obj_description(oid) IS NOT NULL FROM pg_constraint WHERE conname = 'large_pkey'";
    ensure!(user.sql(&group, key)?.is_empty(), "the key is filled row by row");

    servers.in_shop("UPDATE large SET body = 'new' WHERE id = 2")?;
    drop(holder);
    user.wait_for_value(&group, "SELECT id FROM large WHERE body = 'new'", "2")?;
    servers.finish()?;
    ensure!(user.sql(&group, key)? == "t", "the key lacks its comment");
    Ok(())
}
