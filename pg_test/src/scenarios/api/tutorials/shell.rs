//! The shell in which a tutorial runs. It keeps variables from one step to the next, and kills the servers that a
//! failed run leaves behind.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::process;
use crate::runner::scenario::Stage;

const END_OF_STEP: &str = "end of the tutorial step";
const LOG_TAIL_LINES: usize = 15;

pub(super) struct Shell {
    scenario: &'static str,
    /// The shell's `TMPDIR`, in which the page creates its work directory.
    directory: PathBuf,
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    /// The shell and the postmasters. pg_ctl detaches those, so they are not its children.
    processes: BTreeMap<u32, Registration>,
}

impl Shell {
    /// Starts a shell under the servers' account. It exits at the first command that fails.
    pub(super) fn start(stage: &Stage) -> Result<Self> {
        let directory = stage.install.base.join(stage.name);
        stage.install.private_directory(&directory)?;
        let inside = stage.install.inside(&directory);
        let mut child = stage
            .install
            .command("/bin/sh", None)
            .arg("-e")
            .env("TMPDIR", &inside)
            .env("HOME", &inside)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting a shell")?;
        let mut shell = Self {
            scenario: stage.name,
            directory,
            input: child.stdin.take().context("the shell has no input")?,
            output: BufReader::new(child.stdout.take().context("the shell has no output")?),
            child,
            processes: BTreeMap::new(),
        };
        shell.run("exec 2>&1")?;
        Ok(shell)
    }

    /// Runs commands, and returns what they print.
    pub(super) fn run(&mut self, script: &str) -> Result<String> {
        self.track_processes();
        writeln!(self.input, "{script}\necho '{END_OF_STEP}'").context("writing to the shell")?;
        let mut printed = String::new();
        while self.output.read_line(&mut printed)? > 0 {
            if let Some(printed) = printed.trim_end().strip_suffix(END_OF_STEP) {
                self.track_processes();
                return Ok(printed.to_owned());
            }
        }
        bail!("a command failed:\n{printed}")
    }

    /// The page's last step must stop its servers and remove its files.
    pub(super) fn ensure_nothing_is_left(&self) -> Result<()> {
        let left: Vec<PathBuf> = entries(self.directory.clone()).collect();
        ensure!(left.is_empty(), "the page leaves {left:?} behind");
        Ok(())
    }

    /// The ends of the servers' logs, for the report of a failure.
    pub(super) fn log_tails(&self) -> String {
        self.work_files()
            .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
            .map(|path| {
                let text = fs::read_to_string(&path).unwrap_or_default();
                let lines: Vec<&str> = text.lines().collect();
                let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
                format!("{}:\n{}\n", path.display(), tail.join("\n"))
            })
            .collect()
    }

    /// The data directories and logs in the page's work directory.
    fn work_files(&self) -> impl Iterator<Item = PathBuf> + use<> {
        entries(self.directory.clone()).flat_map(entries)
    }

    /// Registers the running processes, so that an interrupt or the time limit ends them too.
    fn track_processes(&mut self) {
        let postmasters = self.work_files().filter_map(|data| {
            let text = fs::read_to_string(data.join("postmaster.pid")).ok()?;
            text.lines().next()?.parse().ok()
        });
        for pid in postmasters.chain([self.child.id()]) {
            self.processes
                .entry(pid)
                .or_insert_with(|| cleanup::register(self.scenario, Resource::Process(pid)));
        }
        self.processes.retain(|pid, _| process::is_alive(*pid));
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.track_processes();
        for pid in self.processes.keys() {
            process::kill_tree(*pid);
        }
        let _status = self.child.wait();
    }
}

fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    let listing = fs::read_dir(directory).into_iter().flatten();
    listing.flatten().map(|entry| entry.path())
}
