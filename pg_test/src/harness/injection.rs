//! Injection points, as a scenario arms them. It must declare `Need::InjectionPoints`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::harness::cluster::Plan;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// The injection points of one server.
#[derive(Debug)]
pub(crate) struct Points {
    directory: PathBuf,
    /// The path of `directory` as the server sees it.
    inside: PathBuf,
}

impl Points {
    /// `server` is a name that is unique in the scenario.
    pub(crate) fn new(stage: &Stage, server: &str) -> Result<Self> {
        let directory = stage.install.base.join(format!("{}-points-{server}", stage.name));
        stage.install.private_directory(&directory)?;
        let inside = stage.install.inside(&directory);
        Ok(Self { directory, inside })
    }

    /// The environment variable that the server must be started with, and its value.
    pub(crate) fn variable(&self) -> (String, String) {
        let value = self.inside.display().to_string();
        ("PG_HA_INJECTION_DIRECTORY".to_owned(), value)
    }

    /// Gives that variable to one node of a plan.
    pub(crate) fn attach(&self, plan: Plan, number: usize) -> Plan {
        plan.node(number, |spec| spec.environment.push(self.variable()))
    }

    /// The next process that reaches the point waits there until the result is dropped.
    pub(crate) fn pause(&self, name: &str) -> Result<Armed> {
        self.arm(name, "pause")
    }

    /// Every process that reaches the point waits there until the result is dropped.
    pub(crate) fn hold(&self, name: &str) -> Result<Armed> {
        self.arm(name, "hold")
    }

    /// The next process that reaches the point raises an ERROR with SQLSTATE XX000.
    pub(crate) fn fail(&self, name: &str) -> Result<Armed> {
        self.arm(name, "fail")
    }

    fn arm(&self, name: &str, action: &str) -> Result<Armed> {
        let [waiting, reached] =
            [action, "reached"].map(|state| self.directory.join(format!("{name}.{state}")));
        fs::write(&waiting, "").with_context(|| format!("could not create {}", waiting.display()))?;
        Ok(Armed {
            name: name.to_owned(),
            waiting,
            reached,
        })
    }
}

impl Drop for Points {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.directory);
    }
}

/// A point that is armed for one process. Dropping it disarms the point, and releases that process.
#[derive(Debug)]
#[must_use]
pub(crate) struct Armed {
    name: String,
    /// The file that the process renames to `reached`.
    waiting: PathBuf,
    reached: PathBuf,
}

impl Armed {
    pub(crate) fn wait_reached(&self) -> Result<()> {
        let what = format!("a process has reached injection point {:?}", self.name);
        wait::until(&what, TIMEOUT, || {
            // Another process may have paused there before.
            Ok(Probe::when(
                self.reached.exists() && !self.waiting.exists(),
                "none has",
            ))
        })
    }

    pub(crate) fn release(self) {
        drop(self);
    }
}

impl Drop for Armed {
    fn drop(&mut self) {
        // In this order, no process can rename the first to the second afterwards.
        _ = fs::remove_file(&self.waiting);
        _ = fs::remove_file(&self.reached);
    }
}
