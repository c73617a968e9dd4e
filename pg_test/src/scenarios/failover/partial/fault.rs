//! A fault in force: stopped processes, disks that hang, and lost packets.

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::sys::signal::Signal;

use super::combination::{Fault, Place};
use super::members::Members;
use crate::faults::{Direction, Hang};
use crate::harness::node::Node;
use crate::harness::process;
use crate::harness::wait::{self, Probe, TIMEOUT};

/// A process that is stopped until this is dropped.
#[derive(Debug)]
pub(super) struct Stopped(u32);

impl Stopped {
    /// Shorter than the shortest run of pg_rewind.
    const INTERVAL: Duration = Duration::from_millis(5);

    fn new(pid: u32) -> Self {
        process::signal(pid, Signal::SIGSTOP);
        Self(pid)
    }

    /// Waits for a process of this server that has `words` in its title. A trial run of a program does not count.
    pub(super) fn titled(node: &Node, words: &str) -> Result<Self> {
        let postmaster = node.pid()?;
        wait::poll(
            &format!("{} has a process {words:?}", node.name),
            TIMEOUT,
            Self::INTERVAL,
            || {
                let found = process::children(postmaster).into_iter().find(|pid| {
                    let title = without_directories(&process::title(*pid));
                    title.contains(words) && !title.contains("--dry-run")
                });
                Ok(found.map_or_else(
                    || Probe::NotYet("none".to_owned()),
                    |pid| Probe::Ready(Self::new(pid)),
                ))
            },
        )
    }
}

/// A new child still has the postmaster's command line, whose data directory is named after the scenario, and thus after
/// the process that it stops.
fn without_directories(title: &str) -> String {
    let words = title.split(' ').filter_map(|word| word.rsplit('/').next());
    Vec::from_iter(words).join(" ")
}

impl Drop for Stopped {
    fn drop(&mut self) {
        process::signal(self.0, Signal::SIGCONT);
    }
}

/// A disk that takes writes only in short intervals.
#[derive(Debug)]
struct SlowDisk {
    /// Dropping it ends the thread.
    running: Sender<()>,
    thread: JoinHandle<Result<()>>,
}

impl SlowDisk {
    const HANGS: Duration = Duration::from_millis(700);
    const WORKS: Duration = Duration::from_millis(150);

    fn begin(mount: PathBuf) -> Self {
        let (running, ended) = mpsc::channel();
        let goes_on = move |time| ended.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        let thread = thread::spawn(move || {
            while goes_on(Self::WORKS) {
                let _hang = Hang::begin(&mount)?;
                goes_on(Self::HANGS);
            }
            Ok(())
        });
        Self { running, thread }
    }

    fn end(self) -> Result<()> {
        drop(self.running);
        self.thread
            .join()
            .map_err(|_| anyhow!("the thread of a slow disk panicked"))?
    }
}

/// Processes and disks also recover when this is dropped, so that the servers of a failed run can be killed.
#[derive(Debug, Default)]
pub(super) struct ActiveFault {
    stopped: Vec<Stopped>,
    frozen: Vec<Hang>,
    slow: Vec<SlowDisk>,
}

impl ActiveFault {
    /// `copying` is the program that rebuilds a member, if there is one. It goes on, unless it is what fails.
    pub(super) fn begin(members: &Members, copying: Option<Stopped>) -> Result<Self> {
        let mut active = Self::default();
        for place in members.combination.faulty() {
            active.add(members, place)?;
        }
        if matches!(members.combination.fault, Fault::PgRewind | Fault::PgBasebackup) {
            active.stopped.push(copying.context("no program is copying")?);
        }
        Ok(active)
    }

    fn add(&mut self, members: &Members, place: Place) -> Result<()> {
        let (node, primary) = (members.at(place)?, members.at(Place::Primary)?);
        let network = members.cluster.network()?;
        let is_peer = |other: &&Node| {
            other.number != node.number && (place == Place::Primary || other.number == primary.number)
        };
        let mut peers = members
            .cluster
            .nodes
            .iter()
            .filter(is_peer)
            .map(|peer| peer.number);
        match members.combination.fault {
            fault @ (Fault::Walreceiver | Fault::Startup | Fault::Checkpointer | Fault::Archiver) => {
                self.stopped
                    .push(Stopped::titled(node, &format!("postgres: {}", fault.word()))?);
            }
            Fault::Controller => self.stopped.push(Stopped::titled(node, "pg_ha controller")?),
            Fault::Postmaster => self.stopped.push(Stopped::new(node.pid()?)),
            Fault::Router => self.stopped.push(Stopped::new(router(node)?)),
            Fault::Walsender => {
                let sender = primary.text(&format!(
                    "SELECT pid FROM pg_stat_replication WHERE client_addr = '{}' ORDER BY backend_start LIMIT 1",
                    node.address
                ))?;
                self.stopped.push(Stopped::new(sender.parse()?));
            }
            Fault::PgRewind | Fault::PgBasebackup => {}
            Fault::FrozenDisk => self.frozen.push(Hang::begin(&node.data())?),
            Fault::SlowDisk => self.slow.push(SlowDisk::begin(node.data())),
            Fault::Link if members.combination.place == Place::SecondSite => {
                for voter in members.combination.layout.members() {
                    network.cut(node.number, members.at(voter)?.number, Direction::BothWays)?;
                }
            }
            Fault::Link => network.cut(node.number, primary.number, Direction::BothWays)?,
            Fault::Inbound => peers.try_for_each(|peer| network.cut(peer, node.number, Direction::OneWay))?,
            Fault::Outbound => {
                peers.try_for_each(|peer| network.cut(node.number, peer, Direction::OneWay))?
            }
            Fault::Isolated => network.isolate(node.number)?,
            Fault::NewConnections => network.drop_new_connections(node.number)?,
            Fault::Firewall => network.block_port(node.number, node.port)?,
        }
        Ok(())
    }

    pub(super) fn end(self, members: &Members) -> Result<()> {
        self.slow.into_iter().try_for_each(SlowDisk::end)?;
        members.cluster.network()?.heal()
    }
}

/// The router is no descendant of the postmaster. Its command line has the state directory.
fn router(node: &Node) -> Result<u32> {
    let words = format!(
        "pg_ha_router serve {}.ha ",
        node.install.inside(&node.data()).display()
    );
    fs::read_dir("/proc")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .find(|pid| process::title(*pid).contains(&words))
        .with_context(|| format!("{} has no router", node.name))
}
