//! A running program of a driver, with its output in files.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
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
    reader: BufReader<File>,
    /// The start of a line that it is printing.
    partial: String,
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
            reader: BufReader::new(File::open(output)?),
            partial: String::new(),
        })
    }

    pub(super) fn send(&mut self, line: &str) -> Result<()> {
        let input = self.child.stdin.as_mut().context("its input has ended")?;
        Ok(input.write_all(format!("{line}\n").as_bytes())?)
    }

    /// The complete lines that it has printed since the last call. Fails if it has failed.
    pub(super) fn new_lines(&mut self) -> Result<Vec<String>> {
        ensure!(
            self.child.try_wait()?.is_none_or(|status| status.success()),
            "the program that writes {} has failed:\n{}\n{}",
            self.output.display(),
            tail(&self.output, 5),
            tail(&self.output.with_extension("err"), 25)
        );
        let mut lines = Vec::new();
        while self.reader.read_line(&mut self.partial)? > 0 && self.partial.ends_with('\n') {
            lines.push(std::mem::take(&mut self.partial).trim_end().to_owned());
        }
        Ok(lines)
    }

    /// Ends its input, and returns its further lines when it exits.
    pub(super) fn finish(mut self) -> Result<Vec<String>> {
        drop(self.child.stdin.take());
        wait::until("the program exits", TIMEOUT, || {
            Ok(Probe::when(self.child.try_wait()?.is_some(), "it runs"))
        })?;
        self.new_lines()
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
