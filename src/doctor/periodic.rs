//! The periodic doctor, behind `/metrics` and `/ui`. It always checks this server. The checks that log in to other nodes
//! or look at every table rest while they find nothing and nothing changes here.
//!
//! Kept connections would not do: they prove nothing about a new login, and hold up a peer's shutdown or DROP DATABASE.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use super::Scope;
use super::tables::TableChecks;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, inval, server};
use crate::{shmem, status};

/// The longest rest. Several databases share it, because each run takes one of them.
const REST: Duration = Duration::from_secs(600);

/// What this server knows without asking another. Any change ends the rest.
#[derive(PartialEq)]
struct Signs {
    findings: BTreeSet<String>,
    /// They count changes of relations and roles, of the `ha.*` catalogs, and of the configuration.
    generations: [u64; 3],
    in_recovery: bool,
    /// Each node's state, and whether it has an error.
    nodes: Vec<(&'static str, bool)>,
    /// Each database's supervisor, and its stopped subscriptions.
    databases: Vec<(Option<i32>, i32)>,
}

/// A run of all checks that has found no more than the local ones.
struct Rest {
    until: Instant,
    signs: Signs,
    /// The other checks, which have passed.
    passed: Vec<Check>,
}

thread_local! {
    static RESTING: RefCell<Option<Rest>> = const { RefCell::new(None) };
}

fn findings(checks: &[Check]) -> BTreeSet<String> {
    checks
        .iter()
        .filter(|check| !check.ok)
        .map(|check| check.name.clone())
        .collect()
}

fn signs(local: &[Check]) -> SqlResult<Signs> {
    inval::register();
    let catalogs = shmem::databases::all().map(|database| database.catalog_generation.load(Acquire));
    let (nodes, databases) = (status::nodes(), status::databases::replicated()?);
    Ok(Signs {
        findings: findings(local),
        generations: [inval::generation(), catalogs.sum(), bgworker::reloads()],
        in_recovery: server::in_recovery(),
        nodes: nodes
            .iter()
            .map(|row| (row.state, row.last_error.is_some()))
            .collect(),
        databases: databases
            .iter()
            .map(|row| (row.supervisor_pid, row.stopped))
            .collect(),
    })
}

pub(super) fn checks() -> SqlResult<Vec<Check>> {
    let mut local = super::checks(Scope::Local, &mut TableChecks::skipped())?;
    let signs = signs(&local)?;
    if let Some(rest) = RESTING
        .take()
        .filter(|rest| rest.signs == signs && Instant::now() < rest.until)
    {
        local.extend_from_slice(&rest.passed);
        RESTING.set(Some(rest));
        return Ok(local);
    }
    let all = super::all_checks(true)?;
    // A group that is down has the name of a local finding, but says more.
    if findings(&all) == signs.findings && super::group::reaches_all(&all) {
        let is_other = |check: &&Check| local.iter().all(|own| own.name != check.name);
        RESTING.set(Some(Rest {
            until: Instant::now() + REST / signs.databases.len().max(1) as u32,
            passed: all.iter().filter(is_other).cloned().collect(),
            signs,
        }));
    }
    Ok(all)
}
