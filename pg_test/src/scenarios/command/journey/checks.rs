//! The checks after each step. Dry runs are checked where a step runs them, and the drills are steps of their own.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use testkit::account::POSTGRES;

use super::advice::{self, Cure};
use super::application::Writes;
use super::consumer;
use super::deployment::{Deployment, eventually, programs};
use super::step::Errors;
use crate::harness::wait;

/// How long a finding may take to go by itself, and again after its cure.
const PATIENCE: Duration = Duration::from_secs(40);
const DOCTOR_INTERVAL: Duration = Duration::from_secs(1);
/// The hosts may have a minor release of PostgreSQL for which this warning is right, and whose cure needs a later one.
const RIGHT_FINDING: &str = "output_plugin_libraries after a minor upgrade";

/// Fails if the journey cannot go on. Returns the other faults.
pub(super) fn after_step(deployment: &mut Deployment<'_>, errors: Errors) -> Result<Vec<String>> {
    deployment.await_writes()?;
    deployment.await_whole()?;
    deployment.point_clients()?;
    let mut faults = Vec::new();
    for host in deployment.groups().flat_map(|group| group.hosts()) {
        let outcome = follow_doctor(deployment, host, testkit::slowed(PATIENCE));
        faults.extend(outcome.err().map(|error| format!("{error:#}")));
        if !faults.is_empty() {
            break;
        }
    }
    deployment.await_whole()?;
    deployment.await_writes()?;
    rows(deployment)?;
    for (name, database) in &deployment.databases {
        let digest = dump(
            deployment,
            deployment.group.primary(),
            deployment.group.major,
            name,
        )?;
        ensure_rows!(
            digest == database.digest,
            "the values of every.kind in {name} have changed"
        );
    }
    consumer::check(deployment)?;
    faults.extend(unannounced_errors(deployment, errors));
    Ok(faults)
}

/// One line for each SQLSTATE that the clients have got and were not to expect.
fn unannounced_errors(deployment: &Deployment<'_>, errors: Errors) -> Vec<String> {
    let mut failures = Vec::from_iter(deployment.clients().flat_map(|client| client.take_failures()));
    failures.sort_by(|left, right| left.code.cmp(&right.code));
    let mut faults = Vec::new();
    for alike in failures.chunk_by(|left, right| left.code == right.code) {
        let first = &alike[0];
        let line = format!(
            "the application got {} × {}: {}",
            alike.len(),
            first.code,
            first.text
        );
        deployment.note(&line);
        if !errors.allow(&first.code, deployment.variant) {
            faults.push(line);
        }
    }
    faults
}

/// Waits until each server with data has each acknowledged row once.
pub(super) fn rows(deployment: &Deployment<'_>) -> Result<()> {
    let writes = deployment.application.writes();
    for member in deployment.groups().flat_map(|group| group.with_data()) {
        eventually(&format!("{} has the right rows", member.name), || {
            rows_of_server(deployment, member.host, 5432, &writes)
        })?;
    }
    Ok(())
}

pub(super) fn rows_of_server(
    deployment: &Deployment<'_>,
    host: usize,
    port: u16,
    writes: &Writes,
) -> Result<()> {
    for name in deployment.databases.keys() {
        let tokens = deployment.sql(
            host,
            &format!("port={port} dbname={name}"),
            "SELECT token FROM ledger",
        )?;
        let tokens: Vec<usize> = tokens.lines().map(str::parse).collect::<Result<_, _>>()?;
        if let Some(fault) = writes.judge(name, &tokens) {
            bail_rows!("{fault}");
        }
    }
    Ok(())
}

/// Dumps a whole database. Returns a digest of the rows of the table with all types.
pub(super) fn dump(deployment: &Deployment<'_>, host: usize, major: u32, database: &str) -> Result<String> {
    let script = format!(
        "{}/pg_dump {database} | sed -n '/^COPY every.kind /,/^\\\\\\.$/p' | grep '^[0-9]' | sort | md5sum",
        programs(major)
    );
    deployment.ask(host, POSTGRES, &script)
}

fn findings(deployment: &Deployment<'_>, host: usize) -> Result<Vec<Value>> {
    let json = deployment.ask(host, POSTGRES, "pg_ha doctor --json || test $? = 1")?;
    let mut rows: Vec<Value> = serde_json::from_str(&json).context("the doctor gave no answer")?;
    let is_right = |row: &Value| {
        let [name, found] = ["check_name", "found"].map(|key| row[key].as_str().unwrap_or_default());
        name.ends_with(RIGHT_FINDING) || deployment.consumer.explains(name, found)
    };
    rows.retain(|row| !is_right(row));
    Ok(rows)
}

/// The findings that are left after this time.
fn lasting_findings(deployment: &Deployment<'_>, host: usize, patience: Duration) -> Result<Vec<Value>> {
    let started = Instant::now();
    loop {
        let found = eventually("the doctor answers", || findings(deployment, host))?;
        if found.is_empty() || started.elapsed() >= patience {
            return Ok(found);
        }
        deployment.note(&format!(
            "db{host} finds: {} {}",
            found[0]["check_name"], found[0]["found"]
        ));
        wait::let_run(DOCTOR_INTERVAL)?;
    }
}

/// Runs the cure of each finding that outlasts `patience`, as it is printed. Returns whether there was one.
pub(super) fn follow_doctor(deployment: &Deployment<'_>, host: usize, patience: Duration) -> Result<bool> {
    let found = lasting_findings(deployment, host, patience)?;
    let mut cures = Vec::new();
    for finding in &found {
        let Some(cure) = finding["hint"].as_str().and_then(advice::cure) else {
            bail!("the doctor on db{host} names no cure for: {finding}");
        };
        deployment.note(&format!("follow the doctor on db{host}: {finding}"));
        if !cures.contains(&cure) {
            cures.push(cure);
        }
    }
    if cures.is_empty() {
        return Ok(false);
    }
    for cure in cures {
        match cure {
            Cure::Shell { user, script } => deployment.run(host, user, script)?,
            Cure::Sql { database, statement } => deployment.sql(host, database, statement)?,
        };
    }
    let left = lasting_findings(deployment, host, testkit::slowed(PATIENCE))?;
    ensure!(
        left.is_empty(),
        "after its cures, the doctor on db{host} finds: {}",
        Value::from(left)
    );
    Ok(true)
}
