//! The machines on which a guide's steps run. They are numbered from 1, and named db1, db2 and so on.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, Result};
use testkit::command::trimmed_output;

use crate::harness::wait::{self, Probe, TIMEOUT};

/// The data directory in the guides.
pub(super) const DATA: &str = "/var/lib/postgresql/15/main";

pub(super) trait Machines {
    fn count(&self) -> usize;

    /// The `.pgpass` of the user postgres on db1.
    fn password_file(&self) -> PathBuf;

    /// A shell of this user, in its home, that stops at the first failure.
    fn shell(&self, number: usize, user: &str, script: &str) -> Result<Command>;

    fn run(&self, number: usize, user: &str, script: &str) -> Result<String> {
        trimmed_output(&mut self.shell(number, user, script)?).with_context(|| format!("on db{number}"))
    }

    /// Starts a script as postgres, with its output in a file in that user's home.
    fn spawn(&self, number: usize, script: &str, log: &str) -> Result<Child> {
        Ok(self
            .shell(number, "postgres", &format!("exec >{log} 2>&1; {script}"))?
            .spawn()?)
    }

    /// Repeats a script as postgres until it succeeds.
    fn until(&self, number: usize, script: &str) -> Result<()> {
        wait::until(script, TIMEOUT, || {
            self.run(number, "postgres", script).map(|_| Probe::Ready(()))
        })
    }

    /// A role's password, once it is saved on db1.
    fn password(&self, role: &str) -> Option<String> {
        let saved = fs::read_to_string(self.password_file()).ok()?;
        let marker = format!(":*:{role}:");
        saved
            .lines()
            .find_map(|line| Some(line.split_once(&marker)?.1.to_owned()))
    }
}
