//! A running program of a driver, with its output in files.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use testkit::command::{describe, tail};

use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::node::DATABASE;
use crate::harness::process;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// It ends with its input, or when this is dropped.
pub(super) struct Program {
    child: Child,
    output: PathBuf,
    _registration: Registration,
}

impl Program {
    /// Starts it with libpq's variables for a port of this host. Its standard output goes to the file `output`.
    pub(super) fn start(stage: &Stage, command: &mut Command, port: u16, output: &Path) -> Result<Program> {
        command
            .env("PGHOST", "127.0.0.1")
            .env("PGPORT", port.to_string())
            .env("PGDATABASE", DATABASE)
            .env("PGSSLMODE", "disable")
            .env("PGGSSENCMODE", "disable")
            .stdin(Stdio::piped())
            .stdout(File::create(output)?)
            .stderr(File::create(output.with_extension("err"))?);
        let child = command
            .spawn()
            .with_context(|| format!("could not run {}", describe(command)))?;
        Ok(Program {
            _registration: cleanup::register(stage.name, Resource::Process(child.id())),
            child,
            output: output.to_owned(),
        })
    }

    /// The complete lines that it has printed. Fails if it has failed.
    pub(super) fn lines(&mut self) -> Result<Vec<String>> {
        ensure!(
            self.child.try_wait()?.is_none_or(|status| status.success()),
            "the program that writes {} has failed:\n{}\n{}",
            self.output.display(),
            tail(&self.output, 5),
            tail(&self.output.with_extension("err"), 25)
        );
        let text = fs::read_to_string(&self.output)?;
        let complete = text.rsplit_once('\n').unwrap_or_default().0;
        Ok(complete.lines().map(str::to_owned).collect())
    }

    /// Ends its input, and returns all that it has printed when it exits.
    pub(super) fn finish(mut self) -> Result<Vec<String>> {
        drop(self.child.stdin.take());
        wait::until("the program exits", TIMEOUT, || {
            Ok(Probe::when(self.child.try_wait()?.is_some(), "it runs"))
        })?;
        self.lines()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            process::kill_tree(self.child.id());
            _ = self.child.wait();
        }
    }
}
