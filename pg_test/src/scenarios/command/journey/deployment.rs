//! The deployment that a journey operates: its hosts, its groups and their clients, and how a step reaches them.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Write;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use testkit::account::POSTGRES;
use testkit::command::trimmed_output;

use super::super::machines::Machines;
use super::super::package_hosts::PackageHosts;
use super::application::{Application, Client, Writes};
use super::consumer::Consumer;
use super::manual::Section;
use super::step::Variant;
use crate::harness::wait::{self, Probe};
use crate::runner::scenario::Stage;

/// The host of the application, its router, the consumer and the source of an import.
pub(super) const APPLICATION: usize = 4;
pub(super) const OLD: u32 = 15;
pub(super) const NEW: u32 = 17;

/// For what the product does by itself.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);
/// For a command. It is less than a member's turn may last.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
/// Each probe costs several processes.
const INTERVAL: Duration = Duration::from_millis(400);
const HOME: &str = "/var/lib/postgresql";

/// The commands of the guides' blocks that get a dry run first.
const REHEARSED: [&str; 4] = ["pg_ha init ", "pg_ha standby ", "pg_ha witness ", "pg_ha join "];

pub(super) fn data_directory(major: u32) -> String {
    format!("/var/lib/postgresql/{major}/main")
}

pub(super) fn programs(major: u32) -> String {
    format!("/usr/lib/postgresql/{major}/bin")
}

/// Repeats a probe until it succeeds.
pub(super) fn eventually<T>(what: &str, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    wait::poll(what, TIMEOUT, INTERVAL, || probe().map(Probe::Ready))
}

/// The standard outputs of probes, which run at the same time.
pub(super) fn outputs(probes: impl IntoIterator<Item = Result<Command>>) -> Result<Vec<String>> {
    let mut probes = probes.into_iter().collect::<Result<Vec<_>>>()?;
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(
            probes
                .iter_mut()
                .map(|it| scope.spawn(move || trimmed_output(it))),
        );
        let ended = threads.into_iter().map(|thread| thread.join());
        ended
            .map(|output| output.map_err(|_| anyhow!("a thread has panicked"))?)
            .collect()
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// It can be the primary.
    Candidate,
    Reporting,
    Witness,
}

#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) host: usize,
    pub(super) name: String,
    pub(super) role: Role,
}

#[derive(Debug, Clone)]
pub(super) struct Group {
    pub(super) major: u32,
    /// The primary of the last check comes first, and a witness last.
    pub(super) members: Vec<Member>,
    /// The location of its backups that the owner has chosen.
    pub(super) backups: String,
}

impl Group {
    /// The host of the primary.
    pub(super) fn primary(&self) -> usize {
        self.members[0].host
    }

    pub(super) fn hosts(&self) -> Vec<usize> {
        self.members.iter().map(|member| member.host).collect()
    }

    pub(super) fn with_data(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role != Role::Witness)
    }

    pub(super) fn candidates(&self) -> impl Iterator<Item = &Member> {
        self.members
            .iter()
            .filter(|member| member.role == Role::Candidate)
    }

    /// The host names of the members with data, with commas.
    pub(super) fn addresses(&self) -> String {
        let names = self.with_data().map(|it| format!("db{}.example.com", it.host));
        Vec::from_iter(names).join(",")
    }
}

/// A second writable group, of one server.
pub(super) struct Peer {
    pub(super) group: Group,
    pub(super) client: Client,
}

/// A major upgrade that can still go back.
pub(super) struct Upgrade {
    /// As it was when the upgrade began.
    pub(super) old: Group,
    /// What the command has printed.
    pub(super) output: String,
}

/// It belongs to the role of its name.
pub(super) struct Database {
    pub(super) password: String,
    /// Of the table with all types.
    pub(super) digest: String,
    pub(super) client: Client,
}

pub(super) struct Deployment<'a> {
    pub(super) stage: &'a Stage,
    pub(super) variant: Variant,
    pub(super) hosts: PackageHosts,
    /// The hosts that are off, the longest unused first.
    pub(super) spare: VecDeque<usize>,
    /// Which packages a host gets, see [`PackageHosts::offer`].
    pub(super) packages: &'static str,
    /// The superuser's.
    pub(super) password: String,
    /// The group that serves the application.
    pub(super) group: Group,
    pub(super) peer: Option<Peer>,
    pub(super) upgrade: Option<Upgrade>,
    /// The last number that was used in the name of a group or a location.
    pub(super) serial: usize,
    pub(super) application: Application,
    pub(super) databases: BTreeMap<&'static str, Database>,
    /// The writes that even a step which loses commits must keep.
    pub(super) point_of_return: Writes,
    pub(super) consumer: Consumer,
    pub(super) transcript: File,
    pub(super) started: Instant,
}

impl Deployment<'_> {
    /// Adds a text to the transcript.
    pub(super) fn note(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs_f64();
        _ = writeln!(&self.transcript, "[{seconds:.1} s] {}", text.trim_end());
    }

    /// A script with a time limit.
    fn shell(&self, host: usize, user: &str, script: &str) -> Result<Command> {
        let seconds = testkit::slowed(COMMAND_TIMEOUT).as_secs();
        let limited = format!("exec timeout --verbose -k 5 {seconds} bash -o pipefail -ec \"$SCRIPT\"");
        let mut shell = self.hosts.shell(host, user, &limited)?;
        shell.env("SCRIPT", script);
        Ok(shell)
    }

    /// A program of the server's user that only asks, with a time limit.
    pub(super) fn probe(&self, host: usize, words: &[&str]) -> Result<Command> {
        let mut probe = self.hosts.host(host)?.probe(POSTGRES, HOME, "timeout")?;
        let seconds = testkit::slowed(COMMAND_TIMEOUT).as_secs().to_string();
        probe.args(["--verbose", "-k", "5", &seconds]).args(words);
        Ok(probe)
    }

    /// The probe of [`Self::sql`].
    pub(super) fn psql(&self, host: usize, database: &str, statements: &str) -> Result<Command> {
        let psql = format!("{}/psql", programs(OLD));
        self.probe(host, &[&psql, "-XqAt", "-d", database, "-c", statements])
    }

    /// The standard output of a script that is no part of the transcript.
    pub(super) fn ask(&self, host: usize, user: &str, script: &str) -> Result<String> {
        trimmed_output(&mut self.shell(host, user, script)?).with_context(|| format!("on db{host}: {script}"))
    }

    /// Runs what the owner types. Returns all that it has printed.
    pub(super) fn run(&self, host: usize, user: &str, script: &str) -> Result<String> {
        self.note(&format!("{user}@db{host}$ {script}"));
        let mut shell = self.shell(host, user, &format!("exec 2>&1\n{script}"))?;
        // This stands in for typing the password when the command asks for it.
        if script.contains("--from db") || script.contains("-h db") {
            shell.env("PGPASSWORD", &self.password);
        }
        let output = shell.output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        self.note(&format!("{}\n{text}", output.status));
        ensure!(
            output.status.success(),
            "on db{host}, {script} has failed:\n{text}"
        );
        Ok(text)
    }

    /// Runs a command once its dry run passes. It must then succeed at the first attempt.
    pub(super) fn rehearsed(&self, host: usize, user: &str, command: &str) -> Result<String> {
        let dry_run = format!("{command} --dry-run");
        eventually("the dry run passes", || self.run(host, user, &dry_run))?;
        self.run(host, user, command).context("its dry run had passed")
    }

    /// Runs a section of the manual. `cast` has the hosts that play its db1, db2 and so on; 0 stands for none.
    pub(super) fn follow(&self, section: Section, cast: &[usize], edits: &[(&str, &str)]) -> Result<String> {
        let mut output = String::new();
        for block in section.blocks(edits)? {
            let hosts = block.hosts.iter().filter_map(|number| cast.get(number - 1));
            for &host in hosts.filter(|host| **host != 0) {
                output += &if REHEARSED.iter().any(|it| block.script.starts_with(it)) {
                    self.rehearsed(host, &block.user, &block.script)?
                } else {
                    self.run(host, &block.user, &block.script)?
                };
            }
        }
        Ok(output)
    }

    /// The result of statements of the superuser's. `database` may be a connection string.
    pub(super) fn sql(&self, host: usize, database: &str, statements: &str) -> Result<String> {
        trimmed_output(&mut self.psql(host, database, statements)?).with_context(|| format!("on db{host}"))
    }

    /// Waits until a query's result is true.
    pub(super) fn await_true(&self, host: usize, query: &str) -> Result<()> {
        wait::poll(&format!("on db{host}: {query}"), TIMEOUT, INTERVAL, || {
            let found = self.sql(host, "shop", query)?;
            Ok(Probe::when(found == "t", found))
        })
    }

    /// Runs a command that operates the group, on any member with data.
    pub(super) fn operate(&self, command: &str) -> Result<String> {
        self.run(self.any_with_data()?, POSTGRES, command)
    }

    pub(super) fn any_with_data(&self) -> Result<usize> {
        let hosts = Vec::from_iter(self.group.with_data().map(|member| member.host));
        self.stage.pick(&hosts).copied().context("no member has data")
    }

    /// One that can be the primary, of those after the first `skipped`.
    pub(super) fn any_candidate(&self, skipped: usize) -> Result<Member> {
        let candidates = Vec::from_iter(self.group.candidates().skip(skipped).cloned());
        self.stage
            .pick(&candidates)
            .cloned()
            .context("there is no candidate")
    }

    pub(super) fn any_standby(&self) -> Result<Member> {
        let standbys = Vec::from_iter(self.group.with_data().skip(1).cloned());
        self.stage.pick(&standbys).cloned().context("there is no standby")
    }

    /// The primary twice as often as any other.
    pub(super) fn victim(&self) -> Member {
        let index = self
            .stage
            .random(0..self.group.members.len() as u64 + 1)
            .saturating_sub(1);
        self.group.members[index as usize].clone()
    }

    pub(super) fn next_serial(&mut self) -> usize {
        self.serial += 1;
        self.serial
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = &Client> {
        let of_group = self.databases.values().map(|database| &database.client);
        of_group.chain(self.peer.iter().map(|peer| &peer.client))
    }

    pub(super) fn await_writes(&self) -> Result<()> {
        let goals = Vec::from_iter(self.clients().map(Client::goal));
        let mut clients = self.clients().zip(goals);
        clients.try_for_each(|(client, goal)| client.await_commits(goal, TIMEOUT))
    }

    /// The groups that run.
    pub(super) fn groups(&self) -> impl Iterator<Item = &Group> {
        let old = self.upgrade.iter().map(|upgrade| &upgrade.old);
        let old = old.filter(|old| !self.group.hosts().contains(&old.primary()));
        let peer = self.peer.iter().map(|peer| &peer.group);
        std::iter::once(&self.group).chain(peer).chain(old)
    }

    /// Waits until each member of the group sees all at work, and puts the primary first.
    pub(super) fn await_whole(&mut self) -> Result<()> {
        let query = format!(
            "SELECT min(node_name) FILTER (WHERE role = 'primary') FROM ha.status
              WHERE group_name = (SELECT group_name FROM ha.status WHERE is_local)
                AND (state = 'streaming' OR state = 'running' AND role <> 'standby') HAVING count(*) = {}",
            self.group.members.len()
        );
        let primary = eventually("the group is whole", || {
            let members = self.group.members.iter();
            let views = outputs(members.map(|it| self.psql(it.host, "shop", &query)))?;
            ensure!(
                views.iter().all(|view| !view.is_empty() && *view == views[0]),
                "the members that see all at work have these primaries: {views:?}"
            );
            Ok(views[0].clone())
        })?;
        let members = &mut self.group.members;
        members.sort_by_key(|member| (member.name != primary, member.role));
        Ok(())
    }

    /// Makes an empty host a standby or a witness of the group that this other host belongs to.
    pub(super) fn add_member(&self, member: &Member, major: u32, from: usize) -> Result<()> {
        let command = format!(
            "pg_ha {} -D {} --name {} --from db{from}.example.com",
            match member.role {
                Role::Candidate => "standby",
                Role::Reporting => "standby --reporting",
                Role::Witness => "witness",
            },
            data_directory(major),
            member.name
        );
        self.rehearsed(member.host, "root", &command).map(drop)
    }
}
