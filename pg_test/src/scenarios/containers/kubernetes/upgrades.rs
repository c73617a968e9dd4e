//! `helm upgrade` under load. It must fail no transaction, restart no pod without need, and leave no vote behind.

use anyhow::{Result, ensure};
use serde_json::json;

use super::cluster::{NEXT_TAG, with_cluster};
use super::load::{Event, Load};
use super::release::{CHART, Release, await_value};
use crate::runner::scenario::Stage;

pub(super) fn size_image_and_settings(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        let release = Release::install(cluster, "db", &json!({}))?;
        let first = release.await_members(3)?;
        let load = Load::start(stage, &release)?;

        release.upgrade("members=5")?;
        load.check("from 3 to 5", Event::Planned, 5)?;
        release.make_primary("db-4")?;
        release.upgrade("members=3")?;
        load.check("from 5 to 3, with the primary", Event::Planned, 3)?;

        release.helm("rollback", &[])?;
        load.check("back to 5, on the old volumes", Event::Planned, 5)?;
        release.helm("rollback", &[])?;
        let last = load.check("back to 3", Event::Planned, 3)?;
        ensure!(
            last == first,
            "scaling has restarted a pod: {first:?} became {last:?}"
        );

        // Two of five would be no majority.
        release.kill(&release.primary()?)?;
        load.check("then the primary's pod is killed", Event::Unplanned, 3)?;

        release.upgrade(&format!("image.tag=\"{NEXT_TAG}\""))?;
        let pods = load.check("a new image", Event::Planned, 3)?;
        ensure!(pods.iter().all(|pod| pod.image.ends_with(NEXT_TAG)), "{pods:?}");

        // A standby needs at least its primary's value, whichever pod restarts first.
        release.upgrade("settings.max_connections=150")?;
        load.check("max_connections is raised", Event::Planned, 3)?;
        await_connections(&release, "150")?;
        release.upgrade("settings.max_connections=120")?;
        load.check("max_connections is lowered", Event::Planned, 3)?;
        cluster.kubectl(&["exec", "db-0", "--", "pg_ha", "restart"])?;
        load.check("pg_ha restart applies that", Event::Planned, 3)?;
        await_connections(&release, "120")?;
        load.finish()
    })
}

pub(super) fn with_a_member_down(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        let release = Release::install(cluster, "db", &json!({}))?;
        let before = release.await_members(3)?;
        let load = Load::start(stage, &release)?;
        release.break_member("db-0")?;

        let upgrade = |values| release.only_helm("upgrade", &[CHART, "--reuse-values", "--set", values]);
        ensure!(
            upgrade("settings.work_mem=8MB").is_err(),
            "the upgrade was not refused"
        );
        let log = release.kubectl(&["logs", "job/db-prune"])?;
        ensure!(log.contains("would lose its majority"), "{log}");
        // This one restarts nobody.
        upgrade("service.annotations.team=shop")?;
        load.await_progress()?;

        upgrade("settings.work_mem=8MB,updateStrategy=OnDelete")?;
        release.delete_pods(&[release.pod("db-0")?])?;
        let after = load.check("an upgrade repairs db-0", Event::Planned, 3)?;
        ensure!(
            after[1..] == before[1..],
            "a working member was restarted: {before:?} became {after:?}"
        );

        release.upgrade("updateStrategy=\"RollingUpdate\"")?;
        for pod in load.check("the others follow", Event::Planned, 3)? {
            await_value(
                &release.server(&pod)?,
                "SELECT current_setting('work_mem')",
                "8MB",
            )?;
        }
        load.finish()
    })
}

fn await_connections(release: &Release<'_>, wanted: &str) -> Result<()> {
    let sql = "SELECT current_setting('max_connections')";
    release
        .pods()?
        .iter()
        .try_for_each(|pod| await_value(&release.server(pod)?, sql, wanted))
}
