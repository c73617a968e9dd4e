//! Failure story: the primary is lost, and an application's code gets a false answer from its driver. A call returns and has
//! stored nothing, raises 40001 and has stored its rows, or goes on without its lock. Or it gets no answer, without need.

mod clients;
mod oracle;
mod php_load;
mod program;
mod relay;
mod verdict;

use anyhow::Result;

use self::oracle::Fault::{FastShutdown, Kill};
use self::oracle::Variant::{FromRelease, NoRetry, Retry, Standalone, ToRelease};
use crate::runner::scenario::{Need, Scenario, Stage};

const DRIVERS: &[Need] = &[Need::Python, Need::NodeJs, Need::Php, Need::Pools, Need::Pgx];
const WITH_RELEASE: &[Need] = &[
    Need::Release(oracle::RELEASE),
    Need::Python,
    Need::NodeJs,
    Need::Php,
    Need::Pools,
    Need::Pgx,
];

/// Its golden file has the same name.
const fn variant(name: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    let story = "after the loss of the primary an application gets a false answer from its driver, or none without need";
    Scenario::new(name, story, run)
        .needs(DRIVERS)
        .weight(2)
        .full_only()
}

pub(super) const SCENARIOS: &[Scenario] = &[
    variant("router_outcome_drivers", |stage| oracle::run(stage, Retry, Kill)),
    variant("router_outcome_drivers_shutdown", |stage| oracle::run(stage, Retry, FastShutdown)),
    variant("router_outcome_drivers_no_retry", |stage| oracle::run(stage, NoRetry, Kill)),
    variant("router_outcome_drivers_standalone", |stage| oracle::run(stage, Standalone, Kill)),
    variant("router_outcome_drivers_standalone_shutdown", |stage| oracle::run(stage, Standalone, FastShutdown)),
    variant("router_outcome_drivers_from_release", |stage| oracle::run(stage, FromRelease, Kill)).needs(WITH_RELEASE),
    variant("router_outcome_drivers_to_release", |stage| oracle::run(stage, ToRelease, Kill)).needs(WITH_RELEASE),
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
