//! Failure story: the primary is lost, and an application's code gets a false answer from its driver. A call returns and has
//! stored nothing, raises 40001 and has stored its rows, or goes on without its lock. Or it gets no answer, without need.

mod cases;
mod clients;
mod losses;
mod php_load;
mod program;
mod relay;
mod verdict;
mod waits;

use anyhow::Result;

use self::losses::Fault::{FastShutdown, Kill};
use self::losses::Variant::{FromRelease, InDoubt, NoRetry, Retry, Standalone, ToRelease};
use crate::runner::scenario::{Need, Scenario, Stage};

const DRIVERS: &[Need] = &[
    Need::Python,
    Need::NodeJs,
    Need::Php,
    Need::Pools,
    Need::PerlAndOdbc,
    Need::Go,
];
const WITH_RELEASE: &[Need] = &[
    Need::Release(losses::RELEASE),
    Need::Python,
    Need::NodeJs,
    Need::Php,
    Need::Pools,
    Need::PerlAndOdbc,
    Need::Go,
];

const fn variant(name: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    let story = "after the loss of the primary an application gets a false answer from its driver, or none without need";
    Scenario::new(name, story, run)
        .needs(DRIVERS)
        // Its relays have over 10,000 sockets.
        .weight(4)
        .full_only()
}

pub(super) const SCENARIOS: &[Scenario] = &[
    variant("router_outcome_drivers", |stage| losses::run(stage, Retry, Kill)),
    variant("router_outcome_drivers_shutdown", |stage| losses::run(stage, Retry, FastShutdown)),
    variant("router_outcome_drivers_no_retry", |stage| losses::run(stage, NoRetry, Kill)),
    variant("router_outcome_drivers_in_doubt", |stage| losses::run(stage, InDoubt, Kill)),
    variant("router_outcome_drivers_standalone", |stage| losses::run(stage, Standalone, Kill)),
    variant("router_outcome_drivers_standalone_shutdown", |stage| losses::run(stage, Standalone, FastShutdown)),
    variant("router_outcome_drivers_from_release", |stage| losses::run(stage, FromRelease, Kill)).needs(WITH_RELEASE),
    variant("router_outcome_drivers_to_release", |stage| losses::run(stage, ToRelease, Kill)).needs(WITH_RELEASE),
    Scenario::new(
        "router_outcome_drivers_waiting",
        "a wait for a backend is canceled or times out, and an application gets a false answer from its driver",
        waits::run,
    )
    .needs(DRIVERS)
    .weight(2)
    .full_only(),
    Scenario::new(
        "router_outcome_php",
        "the primary is lost under busy PHP workers, and PDO's commit() returns true although nothing is stored",
        php_load::scenario,
    )
    .needs(&[Need::Php])
    .full_only(),
    Scenario::new(
        "router_outcome_linters",
        "a linter or type checker objects to a program of a driver",
        linters,
    )
    .needs(DRIVERS)
    .stock()
    .full_only(),
];

fn linters(stage: &Stage) -> Result<()> {
    let directory = stage.install.base.join(stage.name);
    std::fs::create_dir_all(&directory)?;
    let result = testkit::drivers::lint(&directory);
    std::fs::remove_dir_all(directory)?;
    result
}
