//! `helm upgrade` under load. It must fail no transaction, restart no pod without need, and leave no vote behind.

use anyhow::{Result, ensure};

use super::cluster::{NEXT_TAG, with_cluster};
use super::load::{Event, Load};
use super::release::{Release, await_value};
use crate::runner::scenario::Stage;

pub(super) fn scaling(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        let release = Release::install(cluster, "db", &[])?;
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
        load.check("then the primary's pod is killed", Event::Unplanned, 3)
            .map(drop)
    })
}

pub(super) fn rolling(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        let release = Release::install(cluster, "db", &[])?;
        release.await_members(3)?;
        let load = Load::start(stage, &release)?;

        release.upgrade(&format!("image.tag=\"{NEXT_TAG}\""))?;
        let pods = load.check("a new image", Event::Planned, 3)?;
        ensure!(pods.iter().all(|pod| pod.image.ends_with(NEXT_TAG)), "{pods:?}");

        // A standby needs at least its primary's value, whichever pod restarts first.
        for connections in ["150", "120"] {
            release.upgrade(&format!("settings.max_connections={connections}"))?;
            for pod in load.check(&format!("max_connections = {connections}"), Event::Planned, 3)? {
                await_value(
                    &release.server(&pod)?,
                    "SELECT current_setting('max_connections')",
                    connections,
                )?;
            }
        }
        Ok(())
    })
}
