//! The scenarios: one folder per subject, one family per file. Each file opens with the failure it guards against.

mod api;
mod backup;
mod command;
mod conflict;
mod consistency;
mod containers;
mod coverage;
mod ddl;
mod environment;
mod extensions;
mod failover;
mod forwarding;
mod http;
pub(crate) mod membership;
mod oracle;
mod privileges;
mod quarantine;
mod replication;
mod residency;
mod resilience;
mod router;
mod shard;
mod support;
mod tablesync;

use testkit::account::OTHER_USER;

use crate::runner::scenario::{Need, Scenario, Tier};

const SUBJECTS: &[&[&[Scenario]]] = &[
    api::FAMILIES,
    backup::FAMILIES,
    command::FAMILIES,
    conflict::FAMILIES,
    consistency::FAMILIES,
    containers::FAMILIES,
    ddl::FAMILIES,
    environment::FAMILIES,
    extensions::FAMILIES,
    failover::FAMILIES,
    forwarding::FAMILIES,
    membership::FAMILIES,
    http::FAMILIES,
    oracle::FAMILIES,
    privileges::FAMILIES,
    quarantine::FAMILIES,
    replication::FAMILIES,
    residency::FAMILIES,
    resilience::FAMILIES,
    router::FAMILIES,
    shard::FAMILIES,
    tablesync::FAMILIES,
];

/// All families in starting order. Subjects take turns and list their long families first, so that a run does not
/// end with one long scenario running alone.
fn families() -> impl Iterator<Item = &'static [Scenario]> {
    let rounds = SUBJECTS.iter().map(|subject| subject.len()).max().unwrap_or(0);
    (0..rounds).flat_map(|round| {
        SUBJECTS
            .iter()
            .filter_map(move |subject| subject.get(round).copied())
    })
}

/// The tutorials and the command's scenarios do not run as postgres unless they ask for it: the command names the
/// superuser after the system user, and only postgres may write to the packages' directories.
fn with_user(scenario: &Scenario) -> Scenario {
    let mut at_a_shell = command::FAMILIES
        .iter()
        .copied()
        .flatten()
        .chain(api::tutorials::SCENARIOS);
    if scenario.user.is_none() && at_a_shell.any(|other| other.name == scenario.name) {
        return scenario.run_by(OTHER_USER);
    }
    *scenario
}

pub(crate) fn all() -> Vec<Scenario> {
    families()
        .flatten()
        .map(with_user)
        .map(coverage::with_check)
        .collect()
}

/// The first scenario of each family, except those that test only volume, packages, containers, applications or releases.
pub(crate) fn first_of_each() -> Vec<Scenario> {
    families()
        .filter_map(|family| family.first())
        .filter(|scenario| {
            !["all_features_1", "many_tables", "backlog", "postgresql_suite"].contains(&scenario.name)
        })
        .filter(|scenario| {
            let is_costly = |need: &Need| {
                matches!(
                    need,
                    Need::Packages | Need::Rpms | Need::Python | Need::Release(_)
                )
            };
            scenario.tier != Tier::Containers && !scenario.needs.iter().any(is_costly)
        })
        .map(with_user)
        .map(coverage::with_check)
        .collect()
}
