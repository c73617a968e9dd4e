//! The checks after each step. Dry runs are checked where a step runs them, and the drills are steps of their own.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use testkit::command::trimmed_output;

use super::advice::{self, Cure};
use super::application::Writes;
use super::consumer;
use super::deployment::{Deployment, eventually, outputs, programs};
use super::step::Errors;
use crate::harness::wait;

/// How long a finding may take to go by itself, and again after its cure.
const PATIENCE: Duration = Duration::from_secs(40);
const DOCTOR_INTERVAL: Duration = Duration::from_secs(1);

/// Fails if the journey cannot go on. Returns the other faults.
pub(super) fn after_step(deployment: &mut Deployment<'_>, errors: Errors) -> Result<Vec<String>> {
    deployment.await_writes()?;
    deployment.await_whole()?;
    deployment.point_clients()?;
    deployment.note("check");
    let mut faults = Vec::from_iter(doctors(deployment).err().map(|error| format!("{error:#}")));
    deployment.await_whole()?;
    deployment.await_writes()?;
    rows(deployment)?;
    dumps(deployment)?;
    consumer::check(deployment)?;
    faults.extend(unannounced_errors(deployment, errors));
    Ok(faults)
}

/// Asks the doctor on all members at once, and follows it on those where it finds something.
fn doctors(deployment: &Deployment<'_>) -> Result<()> {
    let hosts = Vec::from_iter(deployment.groups().flat_map(|group| group.hosts()));
    let answers = eventually("the doctors answer", || {
        outputs(hosts.iter().map(|host| doctor(deployment, *host)))
    })?;
    for (host, answer) in hosts.into_iter().zip(answers) {
        if !findings(deployment, &answer).is_ok_and(|found| found.is_empty()) {
            follow_doctor(deployment, host, testkit::slowed(PATIENCE))?;
        }
    }
    Ok(())
}

/// Each database can be dumped, and has the first values in its table with all types.
fn dumps(deployment: &Deployment<'_>) -> Result<()> {
    let group = &deployment.group;
    let names = deployment.databases.keys();
    let digests = outputs(names.map(|name| dump(deployment, group.primary(), group.major, name)))?;
    for ((name, database), digest) in deployment.databases.iter().zip(digests) {
        ensure_rows!(
            digest == database.digest,
            "the values of every.kind in {name} have changed"
        );
    }
    Ok(())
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
    let names = deployment.databases.keys();
    let logins = names.clone().map(|name| format!("port={port} dbname={name}"));
    let answers = outputs(logins.map(|login| deployment.psql(host, &login, "SELECT token FROM ledger")))?;
    for (name, tokens) in names.zip(answers) {
        let tokens: Vec<usize> = tokens.lines().map(str::parse).collect::<Result<_, _>>()?;
        if let Some(fault) = writes.judge(name, &tokens) {
            bail_rows!("{fault}");
        }
    }
    Ok(())
}

/// The probe that dumps a whole database, and prints a digest of the rows of the table with all types.
pub(super) fn dump(deployment: &Deployment<'_>, host: usize, major: u32, database: &str) -> Result<Command> {
    let script = format!(
        "{}/pg_dump {database} | sed -n '/^COPY every.kind /,/^\\\\\\.$/p' | grep '^[0-9]' | sort | md5sum",
        programs(major)
    );
    deployment.probe(host, &["bash", "-o", "pipefail", "-ec", &script])
}

fn doctor(deployment: &Deployment<'_>, host: usize) -> Result<Command> {
    deployment.probe(host, &["sh", "-c", "pg_ha doctor --json || test $? = 1"])
}

fn findings(deployment: &Deployment<'_>, answer: &str) -> Result<Vec<Value>> {
    let mut rows: Vec<Value> = serde_json::from_str(answer).context("the doctor gave no answer")?;
    rows.retain(|row| {
        let [name, found] = ["check_name", "found"].map(|key| row[key].as_str().unwrap_or_default());
        !deployment.consumer.explains(name, found)
    });
    Ok(rows)
}

/// The findings that are left after this time.
fn lasting_findings(deployment: &Deployment<'_>, host: usize, patience: Duration) -> Result<Vec<Value>> {
    let started = Instant::now();
    loop {
        let found = eventually("the doctor answers", || {
            findings(deployment, &trimmed_output(&mut doctor(deployment, host)?)?)
        })?;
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
