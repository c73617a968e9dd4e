//! The operation during which a fault begins, and the `pg_ha` command that has asked for it.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Instant;

use anyhow::Result;

use super::clients::Clients;
use super::combination::{During, Place};
use super::fault::{ActiveFault, Stopped};
use super::members::{Members, wait_for};
use crate::harness::node::Node;
use crate::harness::process;
use crate::harness::sql::literal;
use crate::scenarios::failover::interrupted::diverge;

/// Brings the group to the moment of the combination, and begins the fault there.
pub(super) fn begin_fault(members: &Members, clients: &Clients) -> Result<(ActiveFault, Option<Request>)> {
    let primary = members.at(Place::Primary)?;
    let mut request = None;
    let fault = match members.combination.during {
        During::Nothing | During::LateSwitchover => ActiveFault::begin(members, None)?,
        During::Switchover => {
            let fault = ActiveFault::begin(members, None)?;
            request = Some(Request::switchover(members)?);
            fault
        }
        During::Restart => {
            let fault = ActiveFault::begin(members, None)?;
            let goal = Goal::Restarted(primary.log_position());
            request = Some(Request::start(primary, &["restart", &primary.name], goal)?);
            fault
        }
        During::Reinit => {
            let other = members.at(Place::Other)?;
            let goal = Goal::Replaced(control_file(other)?);
            request = Some(Request::start(primary, &["reinit", &other.name, "--yes"], goal)?);
            during_copy(members, clients, "pg_basebackup")?
        }
        During::Rewind => {
            let old = members.at(Place::Other)?;
            diverge(old)?;
            clients.wait_written_by(primary)?;
            old.launch()?;
            during_copy(members, clients, "pg_rewind")?
        }
        During::Backup => {
            let repository = primary.directory.with_file_name("backups");
            primary.install.private_directory(&repository)?;
            primary.exec(&format!(
                "SELECT ha.backup_configure('directory', {}, schedule => NULL, verify_schedule => NULL)",
                literal(&primary.install.inside(&repository).display().to_string())
            ))?;
            request = Some(Request::start(primary, &["backup"], Goal::BackedUp)?);
            wait_for(
                primary,
                "SELECT count(*) FROM ha.backups WHERE node_name IS NOT NULL",
                "1",
            )?;
            ActiveFault::begin(members, None)?
        }
        During::Promotion => {
            let old = members.at(Place::Other)?;
            let pause = members.points.pause("promotion_prepared")?;
            old.kill_server()?;
            pause.wait_reached()?;
            old.launch()?;
            ActiveFault::begin(members, None)?
        }
    };
    Ok((fault, request))
}

/// Holds the program until the sync rule has lost its member. Otherwise a failover might need that member's WAL, or not.
fn during_copy(members: &Members, clients: &Clients, program: &str) -> Result<ActiveFault> {
    let (other, standby) = (members.at(Place::Other)?, members.at(Place::Standby)?);
    let copying = Stopped::titled(other, program)?;
    let state = |node: &Node| {
        format!(
            "SELECT sync_state <> 'async' FROM ha.status WHERE node_name = '{}'",
            node.name
        )
    };
    wait_for(standby, &state(other), "f")?;
    wait_for(standby, &state(standby), "t")?;
    clients.wait_written_by(members.at(Place::Primary)?)?;
    ActiveFault::begin(members, Some(copying))
}

/// The inode of `pg_control`, which a new copy of the data changes.
fn control_file(node: &Node) -> Result<u64> {
    Ok(fs::metadata(node.data().join("global/pg_control"))?.ino())
}

/// What a command was asked for.
#[derive(Debug, Clone, Copy)]
enum Goal {
    /// The first standby is the primary.
    SwitchedOver,
    /// The primary has started again, after this position of its log.
    Restarted(u64),
    /// The other standby no longer has this control file.
    Replaced(u64),
    BackedUp,
}

/// How a command has ended.
#[derive(Debug, Clone, Copy)]
struct Exit {
    at: Instant,
    succeeded: bool,
    /// False if the goal's files did not show it at that time.
    is_in_files: bool,
}

/// A run of the `pg_ha` command. It is killed on drop.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) since: Instant,
    line: String,
    goal: Goal,
    child: Child,
    output: PathBuf,
    exit: Option<Exit>,
}

impl Request {
    pub(super) fn switchover(members: &Members) -> Result<Self> {
        let words = ["switchover", &members.at(Place::Standby)?.name];
        Self::start(members.at(Place::Primary)?, &words, Goal::SwitchedOver)
    }

    fn start(node: &Node, words: &[&str], goal: Goal) -> Result<Self> {
        let output = node.directory.join("command.log");
        let file = File::create(&output)?;
        let child = node
            .client("pg_ha")
            .args(words)
            .args(["-d", &node.database])
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()?;
        Ok(Self {
            since: Instant::now(),
            line: format!("pg_ha {}", words.join(" ")),
            goal,
            child,
            output,
            exit: None,
        })
    }

    pub(super) fn has_ended(&mut self, members: &Members) -> Result<bool> {
        if self.exit.is_none()
            && let Some(status) = self.child.try_wait()?
        {
            let is_in_files = match self.goal {
                Goal::Restarted(position) => {
                    let log = members.at(Place::Primary)?.log_since(position)?;
                    log.contains("database system is ready to accept connections")
                }
                Goal::Replaced(old) => control_file(members.at(Place::Other)?).is_ok_and(|new| new != old),
                Goal::SwitchedOver | Goal::BackedUp => true,
            };
            self.exit = Some(Exit {
                at: Instant::now(),
                succeeded: status.success(),
                is_in_files,
            });
        }
        Ok(self.exit.is_some())
    }

    /// Whether the command has claimed a success that did not happen. Call it when the group has converged.
    pub(super) fn has_lied(&self, members: &Members, clients: &Clients, primary: &Node) -> Result<bool> {
        let Some(exit) = self.exit.filter(|exit| exit.succeeded) else {
            return Ok(false);
        };
        let has_happened = match self.goal {
            Goal::SwitchedOver => {
                let next = clients.acknowledged().into_iter().find(|row| row.sent > exit.at);
                let target = members.at(Place::Standby)?;
                next.is_some_and(|row| row.node == target.name)
            }
            Goal::BackedUp => {
                primary.number("SELECT count(*) FROM ha.backups WHERE state = 'completed'")? > 0
            }
            Goal::Restarted(_) | Goal::Replaced(_) => exit.is_in_files,
        };
        Ok(!has_happened)
    }

    /// The command line, its outcome and its output, in one line.
    pub(super) fn describe(&self) -> String {
        let outcome = self.exit.map_or_else(
            || "has not ended".to_owned(),
            |exit| {
                let verb = if exit.succeeded { "succeeded" } else { "failed" };
                format!("{verb} after {:.1} s", (exit.at - self.since).as_secs_f64())
            },
        );
        let output = testkit::command::tail(&self.output, 4).replace('\n', " / ");
        format!("\"{}\" {outcome}: {output}", self.line)
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if self.exit.is_none() {
            process::kill_tree(self.child.id());
            let _ended = self.child.wait();
        }
    }
}
