//! A region of a benchmark.

use std::time::Duration;

use anyhow::Result;
use testkit::group::literal;
use testkit::instance::Instance;
use testkit::proxy::{Link, Proxy};

use super::cluster::{join_at, start};
use super::kind::Kind;
use super::{DATABASE, Site};

/// The round trip between distant regions.
pub(super) const DISTANCE: Duration = Duration::from_millis(80);

/// A group of one, and the link over which the other group reaches it.
pub(super) struct Region {
    pub(super) server: Instance,
    link: Proxy,
}

impl Region {
    pub(super) fn start(site: &Site<'_>, name: &str) -> Result<Region> {
        let server = start(site, Kind::PgHa, name)?;
        let link = Link {
            latency: DISTANCE / 2,
            bytes_per_second: u64::MAX,
        };
        Ok(Region {
            link: Proxy::start(server.port, link)?,
            server,
        })
    }

    pub(super) fn near(&self) -> String {
        self.server.dsn(DATABASE)
    }

    pub(super) fn far(&self) -> String {
        format!("{} port={}", self.near(), self.link.port)
    }

    pub(super) fn sql(&self, sql: &str) -> Result<String> {
        self.server.sql(DATABASE, sql)
    }

    pub(super) fn create_cluster(&self) -> Result<()> {
        self.sql(&format!(
            "SELECT ha.cluster_create('{}', {})",
            self.server.name,
            literal(&self.far())
        ))
        .map(drop)
    }

    pub(super) fn join(&self, existing: &Region) -> Result<()> {
        join_at(&self.server, &self.far(), &existing.far())
    }
}
