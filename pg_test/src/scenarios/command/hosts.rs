//! A scenario's hosts, with the PostgreSQL and pg_ha of the run. See [`testkit::host`] for what each has to itself.
//!
//! A scenario asks for them with `Need::Hosts`. Its scripts name PostgreSQL 15, as the guides do, and get the run's version.

use std::ops::Deref;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, anyhow};
use testkit::account::POSTGRES;
use testkit::command::tail;
use testkit::host::{HOME, HostNetwork, Version};

use super::guides::INSTALL;
use super::machines::{DATA, Machines};
use super::page::Page;
use crate::runner::scenario::Stage;

pub(super) struct Hosts {
    network: HostNetwork,
    major: u32,
}

impl Deref for Hosts {
    type Target = HostNetwork;

    fn deref(&self) -> &HostNetwork {
        &self.network
    }
}

impl Hosts {
    /// Hosts without a server. If the run has a second major version, they have its programs too.
    pub(super) fn start(stage: &Stage, count: usize) -> Result<Self> {
        let other = stage.install.other.as_ref();
        let other = other.filter(|other| other.major != stage.install.major);
        let other = other.map(|install| Version {
            major: install.major,
            bin: &install.bin,
        });
        Self::start_with(stage, count, other)
    }

    /// Hosts that have these programs beside those of the run.
    pub(super) fn start_with(stage: &Stage, count: usize, other: Option<Version<'_>>) -> Result<Self> {
        let major = stage.install.major;
        let own = Version {
            major,
            bin: &stage.install.bin,
        };
        let versions = Vec::from_iter([own].into_iter().chain(other));
        let tag = format!("ha{}{}", std::process::id(), stage.name);
        let network = HostNetwork::start(&tag, &stage.install.base.join(stage.name), count, &versions)?;
        Ok(Self { network, major })
    }

    /// Follows the installation page on db1 to db3, beginning with the server that Debian's package creates.
    pub(super) fn create_group(&self) -> Result<()> {
        self.follow_installation(INSTALL)
    }

    /// The same without the application's database, as the page advises before an import.
    pub(super) fn create_empty_group(&self) -> Result<()> {
        self.follow_installation(&INSTALL.replace(" --dbname shop", ""))
    }

    fn follow_installation(&self, text: &str) -> Result<()> {
        self.run(1, "root", "pg_createcluster --start 15 main -- --no-sync")?;
        let mut page = Page::parse(&text.replace("pg_dropcluster --stop 15 main", ""))?;
        page.skip("Install the packages");
        page.section(self, "Create a group")?;
        page.finish()
    }

    /// The home of the user postgres, as we see it.
    pub(super) fn home(&self, number: usize) -> PathBuf {
        self.path(number, HOME)
    }

    /// The guides' data directory, as we see it.
    pub(super) fn data(&self, number: usize) -> PathBuf {
        self.path(number, &self.for_version(DATA))
    }

    /// The result of a query, which the superuser sends through the host's Unix socket.
    pub(super) fn sql(&self, number: usize, database: &str, query: &str) -> Result<String> {
        let mut psql = self.host(number)?.command(POSTGRES, "psql");
        testkit::command::trimmed_output(psql.args(["-XqAtw", "-d", database, "-c", query]))
    }

    /// Kills the server of the guides' data directory with its children, as a power failure would.
    pub(super) fn crash(&self, number: usize) -> Result<()> {
        let postmaster = testkit::server::postmaster(&self.data(number)).context("the server is down")?;
        testkit::process::wait_until_gone(&testkit::process::kill_tree(postmaster))
    }

    /// Adds the end of each server's log to an error, and that of each file `transcript` in a home.
    pub(super) fn with_logs<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| {
            let files = (1..=self.count()).flat_map(|number| {
                let logs = self.path(number, "/var/log/postgresql").read_dir();
                let logs = logs.into_iter().flatten().flatten().map(|entry| entry.path());
                logs.chain([self.home(number).join("transcript")])
            });
            let ends = files
                .filter(|file| file.is_file())
                .map(|file| format!("\n---- {}\n{}", file.display(), tail(&file, 25)));
            anyhow!("{error:#}{}", ends.collect::<String>())
        })
    }

    fn for_version(&self, text: &str) -> String {
        text.replace("postgresql/15/", &format!("postgresql/{}/", self.major))
            .replace(" 15 main", &format!(" {} main", self.major))
    }
}

impl Machines for Hosts {
    fn count(&self) -> usize {
        self.switch.members()
    }

    fn password_file(&self) -> PathBuf {
        self.home(1).join(".pgpass")
    }

    fn shell(&self, number: usize, user: &str, script: &str) -> Result<Command> {
        let mut command = self.host(number)?.command(user, "bash");
        command.args(["-e", "-o", "pipefail", "-c", &self.for_version(script)]);
        Ok(command)
    }
}
