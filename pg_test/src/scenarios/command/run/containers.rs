//! Processes of `pg_ha run`, started and stopped as containers are.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::command::{tail, trimmed_output};

use super::super::operator::Operator;
use crate::harness::german::has_words;
use crate::harness::node::free_port;
use crate::harness::subcommands;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

pub(super) const PASSWORD: &str = "it's a: secret";

/// A `pg_ha run` that does not outlive a failed scenario, and neither does its server.
struct Container {
    child: Child,
    command: Command,
}

impl Drop for Container {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            testkit::process::kill_tree(self.child.id());
            _ = self.child.wait();
        }
    }
}

/// Members n1, n2 and so on. Each has a loopback address and a volume of its own, and all have the same ports.
pub(super) struct Containers<'a> {
    stage: &'a Stage,
    pub(super) user: Operator<'a>,
    pub(super) port: u16,
    /// The `pg_ha` that the members run.
    pub(super) program: RefCell<String>,
    running: RefCell<BTreeMap<u8, Container>>,
}

pub(super) fn host(number: u8) -> String {
    format!("127.0.1.{number}")
}

impl<'a> Containers<'a> {
    /// Runs `story`, and adds the end of each log to its error.
    pub(super) fn with(stage: &'a Stage, story: impl FnOnce(&Containers<'a>) -> Result<()>) -> Result<()> {
        let all = Containers {
            stage,
            user: Operator::new(stage)?,
            port: free_port()?,
            program: RefCell::new("pg_ha".to_owned()),
            running: RefCell::default(),
        };
        story(&all).map_err(|error| {
            let logs = (1..=9)
                .map(|number| all.log_file(number))
                .filter(|log| log.exists());
            let logs: String = logs
                .map(|log| format!("\n{}:\n{}", log.display(), tail(&log, 25)))
                .collect();
            anyhow::anyhow!("{error:#}{logs}")
        })?;
        let leaks = |number: &u8| all.log(*number).contains("a: secret");
        ensure!(!(1..=9).any(|number| leaks(&number)), "a log has the password");
        Ok(())
    }

    pub(super) fn volume(&self, number: u8) -> PathBuf {
        self.user.home.join(format!("n{number}"))
    }

    pub(super) fn log_file(&self, number: u8) -> PathBuf {
        self.volume(number).with_extension("log")
    }

    pub(super) fn log(&self, number: u8) -> String {
        fs::read_to_string(self.log_file(number)).unwrap_or_default()
    }

    pub(super) fn command(&self, number: u8, peers: &[u8]) -> Result<Command> {
        let volume = self.volume(number);
        if !volume.exists() {
            self.stage.install.private_directory(&volume)?;
        }
        let peers: Vec<String> = peers.iter().copied().map(host).collect();
        let mut command = self.user.program(&self.program.borrow());
        command.args(["run", "-c", "fsync=off", "-c", "shared_buffers=16MB", "-c"]);
        command.arg(format!("unix_socket_directories={}", volume.display()));
        command
            .env("HOME", &volume)
            .env("PGDATA", volume.join("data"))
            .envs([
                ("POSTGRES_USER", "admin"),
                ("POSTGRES_PASSWORD", PASSWORD),
                ("POSTGRES_DB", "shop"),
                ("PG_HA_NAME", &format!("n{number}")),
                ("PG_HA_HOST", &host(number)),
                ("PG_HA_PORT", &self.port.to_string()),
                ("PG_HA_PEERS", &peers.join(",")),
                (
                    "PG_HA_INIT_DIRECTORY",
                    &self.user.home.join("init").to_string_lossy(),
                ),
            ]);
        Ok(command)
    }

    pub(super) fn start(&self, numbers: &[u8], peers: &[u8], variables: &[(&str, &str)]) -> Result<()> {
        for &number in numbers {
            let log = File::options()
                .create(true)
                .append(true)
                .open(self.log_file(number))?;
            let mut command = self.command(number, peers)?;
            command.envs(variables.iter().copied()).stdin(Stdio::null());
            let child = command.stdout(log.try_clone()?).stderr(log).spawn()?;
            self.running
                .borrow_mut()
                .insert(number, Container { child, command });
        }
        Ok(())
    }

    pub(super) fn is_ready(&self, number: u8) -> Result<bool> {
        let mut socket = TcpStream::connect((host(number), self.port + 1003))?;
        socket.write_all(b"GET /readiness HTTP/1.1\r\n\r\n")?;
        Ok(std::io::read_to_string(socket)?.starts_with("HTTP/1.0 200"))
    }

    pub(super) fn await_ready(&self, numbers: &[u8]) -> Result<()> {
        numbers.iter().try_for_each(|&number| {
            wait::until(&format!("n{number} is ready"), 4 * TIMEOUT, || {
                wait::pause(Duration::from_millis(100));
                Ok(Probe::when(self.is_ready(number)?, "not ready"))
            })
        })
    }

    pub(super) fn await_log(&self, number: u8, text: &str) -> Result<()> {
        wait::until(&format!("n{number} logs {text:?}"), TIMEOUT, || {
            Ok(Probe::when(has_words(&self.log(number), text), "other lines"))
        })
    }

    pub(super) fn process(&self, number: u8) -> Result<u32> {
        Ok(self
            .running
            .borrow()
            .get(&number)
            .context("it does not run")?
            .child
            .id())
    }

    pub(super) fn await_exit(&self, number: u8) -> Result<()> {
        let mut container = self
            .running
            .borrow_mut()
            .remove(&number)
            .context("it does not run")?;
        let status = wait::until(&format!("n{number} exits"), TIMEOUT, || {
            Ok(container
                .child
                .try_wait()?
                .map_or(Probe::NotYet("running".to_owned()), Probe::Ready))
        })?;
        ensure!(status.success(), "n{number} ended with {status}");
        subcommands::record(&container.command);
        Ok(())
    }

    pub(super) fn stop(&self, numbers: &[u8]) -> Result<()> {
        for &number in numbers {
            testkit::process::signal(self.process(number)?, Signal::SIGTERM);
        }
        numbers.iter().try_for_each(|&number| self.await_exit(number))
    }

    pub(super) fn kill(&self, number: u8) -> Result<()> {
        let parent = self.process(number)?;
        let killed = testkit::process::kill_tree(parent);
        self.running.borrow_mut().remove(&number);
        testkit::process::wait_until_gone(&killed)?;
        // PostgreSQL takes a zombie for the living owner of its socket's lock file.
        wait::until("the server is reaped", TIMEOUT, || {
            let is_reaped = |pid: &u32| *pid == parent || fs::metadata(format!("/proc/{pid}")).is_err();
            Ok(Probe::when(killed.iter().all(is_reaped), "it is a zombie"))
        })
    }

    pub(super) fn dsn(&self, number: u8, port: u16) -> String {
        let password = PASSWORD.replace('\'', "\\'");
        format!(
            "host={} port={port} user=admin dbname=shop password='{password}'",
            host(number)
        )
    }

    pub(super) fn router(&self, number: u8) -> String {
        self.dsn(number, self.port + 1000)
    }

    pub(super) fn sql(&self, number: u8, statement: &str) -> Result<String> {
        self.user.sql(&self.router(number), statement)
    }

    pub(super) fn await_value(&self, number: u8, query: &str, wanted: &str) -> Result<()> {
        self.user.wait_for_value(&self.router(number), query, wanted)
    }

    pub(super) fn write_script(&self, name: &str, text: &str) -> Result<()> {
        let directory = self.user.home.join("init");
        self.stage.install.private_directory(&directory)?;
        self.write(&format!("init/{name}"), text).map(drop)
    }

    /// The path of a file beside the volumes.
    pub(super) fn path(&self, name: &str) -> String {
        self.user.home.join(name).display().to_string()
    }

    /// Replaces such a file in one step, as Kubernetes does, by one that only the members can read. Returns its path.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<String> {
        let new = self.user.home.join("new file");
        fs::write(&new, text)?;
        fs::set_permissions(&new, fs::Permissions::from_mode(0o600))?;
        self.stage.install.chown_to_server(&new)?;
        fs::rename(new, self.path(name))?;
        Ok(self.path(name))
    }

    pub(super) fn copy_volume(&self, from: u8, to: u8) -> Result<()> {
        trimmed_output(
            Command::new("cp")
                .arg("-a")
                .arg(self.volume(from))
                .arg(self.volume(to)),
        )
        .map(drop)
    }

    /// Restarts these members with other variables, each when the one before is ready.
    pub(super) fn roll(&self, numbers: &[u8], peers: &[u8], variables: &[(&str, &str)]) -> Result<()> {
        numbers.iter().try_for_each(|&number| {
            self.stop(&[number])?;
            self.start(&[number], peers, variables)?;
            self.await_ready(&[number])
        })
    }

    /// The `pg_ha` command as `kubectl exec` runs it: through the member's socket, without a password.
    pub(super) fn exec(&self, number: u8, words: &[&str]) -> Result<String> {
        let mut command = self.user.program("pg_ha");
        command
            .args(words)
            .env("HOME", self.volume(number))
            .env("PGHOST", self.volume(number));
        trimmed_output(command.envs([("PGPORT", &*self.port.to_string()), ("PGUSER", "admin")]))
    }

    /// Waits for a result on the member's own server, through its socket.
    pub(super) fn await_local(&self, number: u8, query: &str, wanted: &str) -> Result<()> {
        let dsn = format!(
            "host={} port={} user=admin dbname=shop",
            self.volume(number).display(),
            self.port
        );
        self.user.wait_for_value(&dsn, query, wanted)
    }

    /// Waits until the member's doctor names exactly these variables.
    pub(super) fn await_findings(&self, number: u8, variables: &str) -> Result<()> {
        let query = "SELECT string_agg(substr(check_name, 12), ' ' ORDER BY check_name) FROM ha.doctor() \
                      WHERE check_name ^@ 'container: '";
        self.await_local(number, query, variables)
    }
}
