//! Probes: code of an ordinary role that reports as whom it runs, and the checks of the servers' logs.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use postgres::{Config, NoTls};

use crate::harness::node::Node;
use crate::harness::sql::Session;

/// The role that owns the database and all probes.
pub(super) const OWNER: &str = "owner";

/// The role and the function `probe.run()`. A superuser runs this.
pub(super) const SET_UP: &str = include_str!("probe.sql");

/// What pg_ha says when its last defence has stopped a function.
pub(super) const STOPPED: &str = "with the privileges of pg_ha";

pub(super) fn log_in(node: &Node, role: &str) -> Result<Session> {
    let client = Config::new()
        .host_path(&node.directory)
        .port(node.port)
        .user(role)
        .dbname(&node.database)
        .options("-c statement_timeout=120s -c client_min_messages=error")
        .connect(NoTls)
        .with_context(|| format!("connecting to {} as {role}", node.name))?;
    Ok(Session::of(client, &format!("{role} on {}", node.name)))
}

/// Fails if a probe has run as another role, or if pg_ha has had to stop one.
pub(super) fn require_none_escaped(node: &Node) -> Result<()> {
    let log = node.log_since(0)?;
    let lines: Vec<&str> = log.lines().collect();
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let is_fault = line.contains("LOG:  ESCAPED ") || line.contains(STOPPED);
        if is_fault && seen.insert(line.split_once("] ").map_or(*line, |(_, text)| text)) {
            let with_context = lines[index..].iter().take(6).map(|line| format!("{line:.300}"));
            found.push(Vec::from_iter(with_context).join("\n"));
        }
    }
    ensure!(found.is_empty(), "on {}:\n{}", node.name, found.join("\n\n"));
    Ok(())
}

/// Fails unless each of these probes has run in this kind of process, so that its silence means something.
pub(super) fn require_run(node: &Node, process: &str, labels: &[&str]) -> Result<()> {
    let log = node.log_since(0)?;
    let has_run = |label: &str| log.contains(&format!("] {process} LOG:  probe \"{label}\" has run"));
    let missing: Vec<_> = labels.iter().filter(|label| !has_run(label)).collect();
    ensure!(
        missing.is_empty(),
        "no {process} of {} has run {missing:?}",
        node.name
    );
    Ok(())
}
