//! Releases that start from another's data: from copies of its volumes, or from its backups.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use testkit::command::run;
use testkit::kubernetes::Kubernetes;

use super::cluster::{NAMESPACE, with_cluster};
use super::load::{Event, Load};
use super::release::{CHART, Pod, Release, await_value, eventually, volume_path};
use crate::harness::wait::Probe;
use crate::runner::scenario::Stage;

const STAGING: &str = "staging";
const HISTORY: &str = "SELECT count(*) FROM pgbench_history";
const BACKED_UP: &str = "SELECT bool_or(state = 'completed') FROM ha.backups";

/// Gives the other namespace a claim of the same name, with what a snapshot of the pod's volume would have.
fn snapshot(release: &Release<'_>, pod: &Pod) -> Result<()> {
    let (cluster, claim) = (release.cluster, format!("data-{}", pod.name));
    cluster.apply(&format!(
        "---\n{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {claim}, namespace: {STAGING}}}, \
         spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 10Gi}}}}}}}}"
    ))?;
    let (from, to) = (
        volume_path(cluster, NAMESPACE, &claim)?,
        volume_path(cluster, STAGING, &claim)?,
    );
    cluster.signal_container(&pod.container, Signal::SIGSTOP)?;
    let copied = run(Command::new("cp").arg("-aT").arg(from).arg(to));
    cluster.signal_container(&pod.container, Signal::SIGCONT)?;
    copied.map(drop)
}

/// Begins to count the packets `among` these pods, and those that they exchange with `others`.
fn count_packets(cluster: &Kubernetes, pods: &[Pod]) -> Result<()> {
    let addresses: BTreeSet<&str> = pods.iter().map(|pod| pod.address.as_str()).collect();
    let set = format!("{{ {} }}", Vec::from_iter(addresses).join(", "));
    let rules = format!(
        "table ip traffic {{ counter among {{}}; counter others {{}}; \
         chain counting {{ type filter hook forward priority 0; \
         ip saddr {set} ip daddr {set} counter name among; \
         ip saddr {set} ip daddr != {set} counter name others; \
         ip saddr != {set} ip daddr {set} counter name others; }}; }}"
    );
    run(cluster.command("nft").arg(rules)).map(drop)
}

fn packets(cluster: &Kubernetes, counter: &str) -> Result<u64> {
    let listed = run(cluster.command("nft").args(["list counter ip traffic", counter]))?;
    let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
    Ok(words.nth(1).with_context(|| listed.clone())?.parse()?)
}

pub(super) fn in_another_namespace(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        let original = Release::install(cluster, "db", &json!({}))?;
        let pods = original.await_members(3)?;
        let load = Load::start(stage, &original)?;
        cluster.kubectl(&["create", "namespace", STAGING])?;
        for pod in &pods {
            snapshot(&original, pod)?;
            load.check(
                &format!("{} is frozen for a snapshot", pod.name),
                Event::Unplanned,
                3,
            )?;
        }
        // Its place in the group is free for its copy.
        original.break_member("db-2")?;
        let broken = eventually("db-2 has an address", || {
            let pod = original.pod("db-2")?;
            ensure!(!pod.address.is_empty(), "it has none");
            Ok(Probe::Ready(pod))
        })?;
        count_packets(cluster, &[&pods[..], &[broken]].concat())?;

        let copy = Release::install_in(cluster, STAGING, "db", &json!({}))?;
        for pod in &pods {
            copy.await_log(&pod.name, "set detach=true")?;
        }
        ensure!(copy.service("rw")?.connect().is_err(), "the copy takes clients");
        copy.only_helm("upgrade", &[CHART, "--reuse-values", "--set", "detach=true"])?;
        // Kubernetes has begun to back off from them.
        copy.delete_pods(&copy.pods()?)?;
        copy.await_members(3)?;

        let service = copy.service("rw")?;
        let rows = service.text(HISTORY)?;
        service.exec("CREATE TABLE of_the_copy (id int PRIMARY KEY); INSERT INTO of_the_copy VALUES (1)")?;
        load.await_progress()?;
        ensure_rows!(
            rows != "0" && service.text(HISTORY)? == rows,
            "the copy had {rows} rows, and lacks or gets the original's"
        );
        let found = original
            .service("rw")?
            .text("SELECT to_regclass('of_the_copy')")?;
        ensure_rows!(found.is_empty(), "the original has the copy's table");
        let (among, others) = (packets(cluster, "among")?, packets(cluster, "others")?);
        stage.measured(format!(
            "{among} packets among the original's pods, {others} to or from other pods"
        ));
        ensure_rows!(among > 0 && others == 0, "the copy has reached the original");

        // The broken member comes first in a rolling update.
        original.upgrade("settings.work_mem=\"8MB\"")?;
        load.check(
            "a copy is detached, and an upgrade repairs db-2",
            Event::Planned,
            3,
        )?;
        load.finish()
    })
}

pub(super) fn from_backups(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        let mut values = json!({"backup": {"enabled": true}, "owner": {"name": "shop"}});
        let lost = Release::install(cluster, "db", &values)?;
        lost.await_members(3)?;
        let (load, service) = (Load::start(stage, &lost)?, lost.service("rw")?);
        await_value(&service, BACKED_UP, "true")?;
        service.exec("CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)")?;
        let (rows, time) = (service.text(HISTORY)?, service.text("SELECT now()")?);
        service.exec("DROP TABLE orders")?;
        let segment = service.text("SELECT pg_walfile_name(pg_switch_wal())")?;
        await_value(
            &service,
            &format!("SELECT last_archived_wal >= '{segment}' FROM pg_stat_archiver"),
            "true",
        )?;
        drop(load);
        let uninstall = |release: &Release<'_>| {
            release.only_helm("uninstall", &[])?;
            eventually("the pods are gone", || {
                Ok(Probe::when(release.pods()?.is_empty(), "some"))
            })?;
            cluster.kubectl(&["delete", "pvc", "data-db-0", "data-db-1", "data-db-2"])?;
            cluster.kubectl(&["delete", "secret", "db-superuser", "db-owner"])
        };
        uninstall(&lost)?;

        let empty = Release::install(cluster, "db", &values)?;
        empty.await_log("db-0", "set restore.enabled")?;
        uninstall(&empty)?;

        values["restore"] = json!({"enabled": true, "time": time});
        values["backup"]["name"] = "second".into();
        let restored = Release::install(cluster, "db", &values)?;
        restored.await_members(3)?;
        let service = restored.service("rw")?;
        let is_whole = format!(
            "SELECT count(*) >= {rows} AND sum(delta) = (SELECT sum(abalance) FROM pgbench_accounts) \
                AND EXISTS (SELECT FROM orders) FROM pgbench_history"
        );
        ensure_rows!(
            service.text(&is_whole)? == "true",
            "rows from before {time} are missing"
        );
        await_value(&service, BACKED_UP, "true")?;
        let uri = cluster.kubectl(&[
            "get",
            "secret",
            "db-owner",
            "--output=go-template={{.data.uri | base64decode}}",
        ])?;
        let query = "CREATE TABLE of_the_owner (id int PRIMARY KEY); SELECT current_user, current_setting('is_superuser')";
        let found = cluster.kubectl(&["exec", "db-1", "--", "psql", "-qAt", "-d", &uri, "-c", query])?;
        ensure!(found == "shop|off", "{found}");
        Ok(())
    })
}
