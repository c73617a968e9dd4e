//! Failure story: while something is wrong, a dry run promises what the real run refuses, or the reverse.

use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;

use super::faults::{Fault, first_primary};
use super::{HEALTHY, WITNESS, await_agreement, await_health, follow, groups, pg_ha, two_groups, views};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

pub(super) const STORY: &str = "while something is wrong, an operation's dry run and its real run disagree";

/// What the command does to a running group. Those that can change the primary come last, and at most one of them goes on.
const OPERATIONS: &[&[&str]] = &[
    &["config", "set", "--yes", "work_mem", "SIZE"],
    &["repair", "--yes", "t"],
    &["switchover"],
    &["promote", "--force", "--yes"],
];

/// The advice takes effect within this time.
const ADVICE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(stage: &Stage, faults: &[Fault]) -> Result<()> {
    let cluster = two_groups(stage)?;
    let mut gone_on = 0;
    for (number, fault) in faults.iter().enumerate() {
        let size = format!("{}MB", number + 5);
        let with_fault = || format!("with the fault {:?}", fault.name);
        gone_on += compare_all(&cluster, fault, &size).with_context(with_fault)?;
        recover(&cluster, fault).with_context(with_fault)?;
    }
    let all = faults.len() * OPERATIONS.len();
    stage.measured(format!("{gone_on} of {all} operations went on"));
    ensure!(
        0 < gone_on && gone_on < all,
        "all operations had the same outcome"
    );
    Ok(())
}

/// Returns how many operations went on.
fn compare_all(cluster: &Cluster, fault: &Fault, size: &str) -> Result<usize> {
    (fault.cause_it)(cluster)?;
    let [members, _] = groups(cluster);
    await_agreement(&members, fault.verdicts.first().context("no verdict")?.1)?;
    let here = members.iter().rfind(|node| node.number != WITNESS);
    let here = here.context("no member with data answers")?;
    let mut gone_on = 0;
    for words in OPERATIONS {
        let words = Vec::from_iter(
            words
                .iter()
                .map(|word| if *word == "SIZE" { size } else { *word }),
        );
        gone_on += usize::from(compare(here, &words)?);
    }
    Ok(gone_on)
}

/// Returns whether the operation went on.
fn compare(here: &Node, words: &[&str]) -> Result<bool> {
    let said = |output: &Output| {
        String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
    };
    let dry = pg_ha(here, words).arg("--dry-run").output()?;
    // The dry run of a change in the configuration exits with 1 for a difference, too.
    let is_promised = dry.status.success() || words.contains(&"config") && !said(&dry).contains("error:");
    let real = pg_ha(here, words).output()?;
    ensure!(
        is_promised == real.status.success(),
        "{words:?} on {}: the dry run said\n{}\nand the real run\n{}",
        here.name,
        said(&dry),
        said(&real)
    );
    Ok(is_promised)
}

/// Follows each advice until both groups are healthy, and makes n1 the primary again.
fn recover(cluster: &Cluster, fault: &Fault) -> Result<()> {
    wait::poll(
        "the advice has made the group healthy",
        TIMEOUT * 2,
        ADVICE_INTERVAL,
        || {
            let [members, _] = groups(cluster);
            // The advice of a member that is left behind is to ask the new primary.
            let mut verdicts = members
                .iter()
                .filter_map(|node| Some((node, views::of_page(node).ok()?)));
            let found = verdicts.find(|(_, verdict)| verdict.kind != "left_behind");
            let (here, verdict) = found.context("no member answers")?;
            if verdict.summary.contains(HEALTHY) {
                return Ok(Probe::Ready(()));
            }
            follow(cluster, here, &verdict.advice, fault).with_context(|| format!("{verdict:#?}"))?;
            Ok(Probe::NotYet(format!("{verdict:#?}")))
        },
    )?;
    await_health(cluster)?;
    let primary = first_primary(cluster)?;
    if primary.number != 1 {
        trimmed_output(&mut pg_ha(primary, &["switchover", "n1"]))?;
    }
    await_health(cluster)
}
