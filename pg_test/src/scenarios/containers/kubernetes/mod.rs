//! The Helm chart on a real Kubernetes. A group there must lose no acknowledged row when pods, volumes and addresses
//! come and go, although nothing but its own members looks after it.

mod chart;
mod cluster;
mod copies;
mod failures;
mod guide;
mod load;
mod release;
mod secrets;
mod sites;
mod upgrades;

use anyhow::Result;

use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    on_kubernetes(
        "kube_lost_pods",
        "a deleted or killed pod loses rows, or pod 0 founds a second cluster on an empty volume",
        failures::lost_pods,
    ),
    on_kubernetes(
        "kube_upgrades",
        "a new size, image or setting fails a transaction, or leaves votes behind or a member that cannot start",
        upgrades::size_image_and_settings,
    ),
    on_kubernetes(
        "kube_member_down",
        "an upgrade beside a broken member stops writes, or cannot repair it",
        upgrades::with_a_member_down,
    ),
    on_kubernetes(
        "kube_second_site",
        "a release with standbyOf founds a cluster of its own, removes the other's members, or cannot take over",
        sites::takeover,
    ),
    on_kubernetes(
        "kube_copy",
        "a copy of the volumes in another namespace reaches the original, or cannot be detached",
        copies::in_another_namespace,
    ),
    on_kubernetes(
        "kube_restore",
        "a release that has lost its volumes starts empty, or cannot come back from its backups",
        copies::from_backups,
    ),
    on_kubernetes(
        "kube_own_secrets",
        "a release ignores the user's password, certificate, script or backup configuration",
        secrets::own,
    ),
    on_kubernetes(
        "kube_guide",
        "the guide's commands fail, or its backups, witness and second region do not work",
        guide::commands,
    ),
    Scenario::new(
        "kube_chart",
        "the chart accepts a bad value, or interprets a user's text",
        chart::templates,
    )
    .needs(&[Need::Kubernetes])
    .containers_only(),
    Scenario::new(
        "kube_chart_values",
        "a value does not reach the objects, or drops what the chart needs there",
        chart::values,
    )
    .needs(&[Need::Kubernetes])
    .containers_only(),
    Scenario::new(
        "kube_chart_dependency",
        "the chart cannot be a dependency, or two aliases of it collide",
        chart::as_dependency,
    )
    .needs(&[Need::Kubernetes])
    .containers_only(),
];

/// A scenario with a cluster of its own, which keeps two cores busy.
const fn on_kubernetes(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run)
        .needs(&[Need::Image, Need::Kubernetes])
        .weight(4)
        .containers_only()
}
