//! The pg_ha group of the failover benchmark, which is the same as the demo's.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use testkit::instance::group::{Group, MemberLocation};
use testkit::writer;

use super::standing::{MEMBERS, ManagedGroup, Site};

const FIRST_PORT: u16 = 7800;

pub(super) struct Ours {
    group: Group,
    /// Commits wait for no standby.
    alone: AtomicBool,
}

impl Ours {
    pub(super) fn start(site: &Site, directory: &Path, settings: &str) -> Result<Self> {
        let places: Vec<MemberLocation> = (0..MEMBERS)
            .map(|member| MemberLocation {
                user: site.member(member),
                address: site.network.as_ref().map(|_| site.address(member)),
            })
            .collect();
        let group = Group::start(
            &site.prefix.bin,
            &places,
            directory,
            "g",
            "bench",
            FIRST_PORT,
            &mut |_| {},
        )?;
        group.configure(settings)?;
        let first = group.members.first().context("a group has members")?;
        first.sql(&group.database, writer::TABLE)?;
        Ok(Self {
            group,
            alone: AtomicBool::new(false),
        })
    }
}

impl ManagedGroup for Ours {
    fn hosts(&self) -> Vec<(String, u16)> {
        self.group.hosts()
    }

    fn database(&self) -> &str {
        &self.group.database
    }

    fn data(&self, member: usize) -> &Path {
        self.group
            .members
            .get(member)
            .map_or(Path::new(""), |member| &member.paths.data)
    }

    fn agents(&self, _member: usize) -> Vec<u32> {
        Vec::new()
    }

    fn revive(&self, member: usize) -> Result<()> {
        self.group
            .members
            .get(member)
            .context("no such member")?
            .start_again()
    }

    fn switch_over(&self, from: usize, to: usize) -> Result<()> {
        let target = &self.group.members.get(to).context("no such member")?.name;
        let from = self.group.members.get(from).context("no such member")?;
        from.sql(&self.group.database, &format!("SELECT ha.switchover('{target}')"))
            .map(drop)
    }

    fn is_ready(&self, _primary: usize) -> Result<bool> {
        if self.alone.load(Ordering::Relaxed) {
            return Ok(true);
        }
        Ok(self.group.is_complete())
    }

    fn commit_alone(&self, primary: usize) -> Result<()> {
        self.alone.store(true, Ordering::Relaxed);
        let primary = self.group.members.get(primary).context("no such member")?;
        primary.sql(
            &self.group.database,
            "SELECT ha.config_set('sync_policy', 'async')",
        )?;
        primary.wait_for(
            &self.group.database,
            "commits to become asynchronous",
            "SELECT current_setting('synchronous_standby_names') = ''",
            std::time::Duration::from_secs(30),
        )
    }
}
