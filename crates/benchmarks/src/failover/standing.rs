//! The testbed of the failover benchmark: a primary with two standbys under one HA manager.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use devkit::process::{self, ServerUser};
use devkit::server::Prefix;
use testkit::writer::{self, Writer};

use super::network::Network;

pub(super) const MEMBERS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HaManager {
    PgHa,
    Patroni,
    AutoFailover,
}

impl HaManager {
    pub(super) const ALL: [HaManager; 3] = [HaManager::PgHa, HaManager::Patroni, HaManager::AutoFailover];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::PgHa => "pg_ha",
            Self::Patroni => "patroni",
            Self::AutoFailover => "pg_auto_failover",
        }
    }

    /// After so many changes of primary in a few minutes the next one would wait on purpose.
    pub(super) fn changes(self) -> usize {
        match self {
            Self::PgHa => 3,
            Self::Patroni | Self::AutoFailover => usize::MAX,
        }
    }
}

/// Where everything of a run is.
pub(super) struct Site {
    /// Among those that run side by side.
    pub(super) number: usize,
    pub(super) prefix: Prefix,
    /// The host's own server, which the others' packages are for.
    pub(super) host: Option<PathBuf>,
    pub(super) user: ServerUser,
    pub(super) directory: PathBuf,
    /// None where we may not make one.
    pub(super) network: Option<Network>,
}

impl Site {
    /// Creates a directory for a group's servers.
    pub(super) fn create_directory(&self, directory: &Path) -> Result<()> {
        std::fs::create_dir_all(directory)?;
        self.user.chown(directory)
    }

    pub(super) fn member(&self, member: usize) -> ServerUser {
        self.network
            .as_ref()
            .map_or_else(|| self.user.clone(), |network| network.member(member, &self.user))
    }

    pub(super) fn client(&self) -> ServerUser {
        self.network
            .as_ref()
            .map_or_else(|| self.user.clone(), |network| network.client(&self.user))
    }

    pub(super) fn address(&self, member: usize) -> String {
        self.network
            .as_ref()
            .map_or_else(|| "127.0.0.1".to_owned(), |_| Network::address(member))
    }

    /// A program of the PostgreSQL installation that Patroni and pg_auto_failover manage.
    pub(super) fn host_program(&self, name: &str) -> Result<PathBuf> {
        let bin = self
            .host
            .as_ref()
            .context("the host has no PostgreSQL of this version, which Patroni and pg_auto_failover need")?;
        Ok(bin.join(name))
    }
}

/// A running group.
pub(super) trait ManagedGroup {
    /// Host and port of each member, in their order.
    fn hosts(&self) -> Vec<(String, u16)>;
    fn database(&self) -> &str;
    fn data(&self, member: usize) -> &Path;
    /// The processes that manage a member, apart from its server. They die with the machine.
    fn agents(&self, member: usize) -> Vec<u32>;
    /// Starts what a service manager would start after the crash of a machine.
    fn revive(&self, member: usize) -> Result<()>;
    fn switch_over(&self, from: usize, to: usize) -> Result<()>;
    /// Whether the next change of primary could go as it should; asked when all stream.
    fn is_ready(&self, primary: usize) -> Result<bool>;
    /// Commits no longer wait for standbys.
    fn commit_alone(&self, _primary: usize) -> Result<()> {
        bail!("only pg_ha is measured that way")
    }
}

/// A group, and a client's view of it.
pub(super) struct Testbed<'a> {
    pub(super) site: &'a Site,
    pub(super) group: Box<dyn ManagedGroup>,
}

impl Testbed<'_> {
    pub(super) fn postmaster(&self, member: usize) -> Option<u32> {
        testkit::server::postmaster(self.group.data(member))
    }

    /// Everything of a member that dies with its machine.
    pub(super) fn roots(&self, member: usize) -> Vec<u32> {
        self.group
            .agents(member)
            .into_iter()
            .chain(self.postmaster(member))
            .collect()
    }

    /// Stops all processes of a member, and returns their roots.
    pub(super) fn freeze(&self, member: usize) -> Vec<u32> {
        let roots = self.roots(member);
        for root in &roots {
            testkit::process::freeze_tree(*root);
        }
        roots
    }

    pub(super) fn query(&self, member: usize, sql: &str) -> Result<String> {
        let hosts = self.group.hosts();
        let (host, port) = hosts.get(member).context("no such member")?;
        query(self.site, (host, *port), self.group.database(), sql)
    }

    pub(super) fn accepts_writes(&self, member: usize) -> bool {
        self.query(member, "SHOW transaction_read_only")
            .is_ok_and(|answer| answer == "off")
    }

    /// Whether all others stream from this member.
    pub(super) fn all_stream(&self, primary: usize) -> bool {
        let question = format!(
            "SELECT count(*) = {} FROM pg_stat_replication \
             WHERE state = 'streaming' AND application_name NOT LIKE 'pg_basebackup%'",
            MEMBERS - 1
        );
        self.query(primary, &question).is_ok_and(|answer| answer == "t")
    }

    /// Until one is primary, all others stream, and the next change could come.
    pub(super) fn wait_until_ready(&self, limit: Duration) -> Result<usize> {
        let began = Instant::now();
        loop {
            let primary = (0..MEMBERS).find(|member| self.accepts_writes(*member));
            if let Some(primary) = primary
                && self.all_stream(primary)
                && self.group.is_ready(primary)?
            {
                return Ok(primary);
            }
            if began.elapsed() > limit {
                bail!("the group is not whole after {} s", limit.as_secs());
            }
            std::thread::sleep(writer::pause_after(began.elapsed(), Duration::from_millis(250)));
        }
    }

    pub(super) fn start_writer(&self, first: i64) -> Writer {
        let (user, psql) = (self.site.client(), self.site.prefix.program("psql"));
        Writer::start(
            move || user.command(&psql),
            writer::conninfo(&self.group.hosts(), self.group.database()),
            first,
        )
    }
}

/// Runs one query on one server from the client's network. Times out after five seconds.
pub(super) fn query(site: &Site, (host, port): (&str, u16), database: &str, sql: &str) -> Result<String> {
    let dsn = format!("host={host} port={port} dbname={database} user=postgres connect_timeout=2");
    process::trimmed_output(
        site.client()
            .command("timeout")
            .arg("5")
            .arg(site.prefix.program("psql"))
            .args(["-XqAt", "--set=ON_ERROR_STOP=1", "-d", &dsn, "-c", sql]),
    )
}

/// A program that goes on in the background, its output in a file; the caller guards its process group.
pub(super) fn spawn(mut command: Command, log: &Path) -> Result<u32> {
    let output = std::fs::File::options().create(true).append(true).open(log)?;
    command.stdout(output.try_clone()?).stderr(output);
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    let mut child = command.spawn().context("cannot start it")?;
    let pid = child.id();
    // Reap the child when it exits.
    std::thread::spawn(move || child.wait());
    Ok(pid)
}
