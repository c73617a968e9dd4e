//! Failure story: the owner of a database installs a web application on one group, and it fails there or on another
//! group, stops a stream, or leaves the groups different.

pub(crate) mod client;
pub(crate) mod mediawiki;
pub(crate) mod redmine;
mod synapse;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;

use super::{applications, mesh};
use crate::harness::cluster::{Cluster, Plan};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "web_application_synapse",
        "Synapse cannot be installed on a cluster, or refuses to start on another group",
        synapse::run,
    )
    .needs(&[Need::Python, Need::WebApplications])
    .full_only(),
    Scenario::new(
        "web_application_redmine",
        "Redmine fails in daily use on a cluster, or leaves its nodes different",
        redmine::run,
    )
    .needs(&[Need::WebApplications])
    .full_only(),
    Scenario::new(
        "web_application_mediawiki",
        "MediaWiki fails in daily use on a cluster, or leaves its nodes different",
        mediawiki::run,
    )
    .needs(&[Need::WebApplications])
    .full_only(),
];

/// The ordinary role that owns the database.
pub(crate) const OWNER: &str = "app";
/// The password of the role, and of every user of an application.
pub(crate) const PASSWORD: &str = "only-for-these-tests";

/// Two groups whose database belongs to [`OWNER`], and a directory for an application's files.
pub(crate) struct Site {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) directory: PathBuf,
}

impl Site {
    pub(crate) fn start(stage: &Stage) -> Result<Site> {
        let cluster = mesh::pair(stage, Plan::nodes(2))?;
        let db = &cluster.database;
        cluster.node(1)?.exec(&format!(
            "CREATE ROLE {OWNER} LOGIN PASSWORD '{PASSWORD}'; ALTER DATABASE {db} OWNER TO {OWNER}"
        ))?;
        let directory = stage.install.base.join(stage.name).join("application");
        std::fs::create_dir_all(&directory)?;
        Ok(Site { cluster, directory })
    }

    /// The port of a node's server.
    pub(crate) fn port(&self, number: usize) -> Result<u16> {
        Ok(self.cluster.node(number)?.port)
    }

    /// Both streams run, nothing is quarantined, and the schemas and rows are equal.
    pub(crate) fn ensure_whole(&self) -> Result<()> {
        let cluster = &self.cluster;
        cluster.sync_all()?;
        cluster.wait_replicating()?;
        mesh::wait_equal(cluster, &[cluster.node(1)?, cluster.node(2)?])?;
        cluster.on_all(applications::ensure_no_finding)
    }
}
