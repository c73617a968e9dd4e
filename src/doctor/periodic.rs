//! The periodic doctor, behind `/metrics`, `/ui` and the [stored findings](super::stored). It always checks this server.
//! The checks that log in to other nodes or look at every table rest while they find nothing and nothing changes here.
//!
//! Kept connections would not do: they prove nothing about a new login, and hold up a peer's shutdown or DROP DATABASE.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::Scope;
use super::stored::{self, Run, names};
use super::tables::TableChecks;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, inval};
use crate::status;

/// The longest rest. Several databases share it, because each run takes one of them.
const REST: Duration = Duration::from_secs(600);

/// What this server knows without asking another. Any change ends the rest.
#[derive(PartialEq)]
struct Signs {
    findings: BTreeSet<String>,
    /// They count changes of relations and roles, and reloads.
    generations: [u64; 2],
    state: u64,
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

fn signs(local: &[Check]) -> SqlResult<Signs> {
    inval::register();
    Ok(Signs {
        findings: names(local),
        generations: [inval::generation(), bgworker::reloads()],
        state: stored::state()?,
    })
}

pub(super) fn checks() -> SqlResult<Vec<Check>> {
    let run = Run::begin_if_wanted()?;
    let mut local = super::checks(Scope::Local, &mut TableChecks::skipped())?;
    let signs = signs(&local)?;
    if let Some(rest) = RESTING
        .take()
        .filter(|rest| run.is_none() && rest.signs == signs && Instant::now() < rest.until)
    {
        local.extend_from_slice(&rest.passed);
        RESTING.set(Some(rest));
        return Ok(local);
    }
    let all = super::all_checks(true)?;
    if let Some(run) = run {
        run.store(&all);
    }
    // A group that is down has the name of a local finding, but says more.
    if names(&all) == signs.findings && super::group::reaches_all(&all) {
        let is_other = |check: &&Check| local.iter().all(|own| own.name != check.name);
        RESTING.set(Some(Rest {
            until: Instant::now() + REST / status::databases::replicated()?.len().max(1) as u32,
            passed: all.iter().filter(is_other).cloned().collect(),
            signs,
        }));
    }
    Ok(all)
}
