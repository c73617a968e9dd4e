//! Pods and volumes that go away. The classic fault of a StatefulSet is pod 0 that returns with an empty disk, and
//! founds a second cluster behind the same Service.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::cluster::with_cluster;
use super::load::{Event, Load};
use super::release::{Pod, Release, eventually};
use crate::harness::wait::{self, Probe};
use crate::runner::scenario::Stage;

pub(super) fn lost_pods(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        let release = Release::install(cluster, "db", &json!({}))?;
        release.await_members(3)?;
        let load = Load::start(stage, &release)?;

        release.delete_pods(&[release.primary()?])?;
        load.check("the primary's pod is deleted", Event::Planned, 3)?;

        release.kill(&release.primary()?)?;
        load.check("the primary's pod is killed", Event::Unplanned, 3)?;

        release.make_primary("db-0")?;
        load.check("a switchover", Event::Planned, 3)?;
        lose_volume(&release, &release.pod("db-0")?)?;
        load.check("pod 0, the primary, loses its volume", Event::Unplanned, 3)?;

        lose_volume_in_partition(&release, &load)?;
        let before = load.check("pod 0 loses its volume and reaches no peer", Event::Unplanned, 3)?;

        release.delete_pods(&before)?;
        let after = load.check("all pods are deleted", Event::Unplanned, 3)?;
        let is_new = |pod: &Pod| before.iter().all(|old| old.address != pod.address);
        ensure!(after.iter().all(is_new), "an address was used again: {after:?}");
        load.finish()
    })
}

/// Kills a pod, and waits until its successor runs on an empty volume.
fn lose_volume(release: &Release<'_>, pod: &Pod) -> Result<Pod> {
    let claim = format!("data-{}", pod.name);
    let volume = || {
        release
            .cluster
            .kubectl(&["get", "pvc", &claim, "--output=jsonpath={.spec.volumeName}"])
    };
    let old = volume()?;
    // The claim stays until no pod uses it.
    release
        .cluster
        .kubectl(&["delete", "pvc", &claim, "--wait=false"])?;
    release.kill(pod)?;
    eventually("the pod runs on a new volume", || {
        let (new, successor) = (volume()?, release.pod(&pod.name)?);
        ensure!(
            new != old && !successor.container.is_empty(),
            "{successor:?} on {new}"
        );
        Ok(Probe::Ready(successor))
    })
}

fn lose_volume_in_partition(release: &Release<'_>, load: &Load<'_>) -> Result<()> {
    release.make_primary("db-1")?;
    let pods = release.await_members(3)?;
    let others: Vec<String> = pods[1..].iter().map(|pod| pod.address.clone()).collect();
    release.cluster.partition(&others)?;
    let empty = lose_volume(release, &pods[0])?;
    eventually("pod 0 says for whom it waits", || {
        let log = release.cluster.kubectl(&["logs", &empty.name])?;
        Ok(Probe::when(log.contains("waiting") && log.contains("db-1."), log))
    })?;
    let server = release.server(&empty)?;
    wait::holds("pod 0 starts no server", Duration::from_secs(20), || {
        ensure!(server.connect().is_err(), "it has one");
        Ok(())
    })?;
    load.await_progress()?;
    let waiting = release.pod(&empty.name)?;
    ensure!(
        !waiting.is_ready && waiting.restarts == 0,
        "pod 0 does not just wait: {waiting:?}"
    );
    release.cluster.heal()
}
