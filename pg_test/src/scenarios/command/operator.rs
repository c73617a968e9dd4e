//! A user with a home directory who runs the `pg_ha` command and psql on one machine.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::trimmed_output;

use crate::harness::german::has_words;
use crate::harness::node::free_port;
use crate::harness::subcommands::perform;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

pub(super) struct Operator<'a> {
    stage: &'a Stage,
    pub(super) home: PathBuf,
    /// The port of each data directory, and the guard that stops its server.
    servers: RefCell<BTreeMap<String, (u16, Guard)>>,
}

/// The verb of [`Operator::setup`] for a join that names no level, as that of a major upgrade. `join` names `eventual`.
pub(super) const BARE_JOIN: &str = "bare join";

impl<'a> Operator<'a> {
    pub(super) fn new(stage: &'a Stage) -> Result<Self> {
        let home = stage.install.base.join(stage.name);
        stage.install.private_directory(&home)?;
        Ok(Self {
            stage,
            home,
            servers: RefCell::default(),
        })
    }

    /// The port for the data directory of this name. The router's and HTTP's ports are free too.
    pub(super) fn port(&self, name: &str) -> Result<u16> {
        if let Some((port, _)) = self.servers.borrow().get(name) {
            return Ok(*port);
        }
        loop {
            let port = free_port()?;
            if (1000..=1002).all(|distance| TcpListener::bind(("127.0.0.1", port + distance)).is_ok()) {
                let guard = cleanup::guard(Resource::Server(self.home.join(name)));
                self.servers.borrow_mut().insert(name.to_owned(), (port, guard));
                return Ok(port);
            }
        }
    }

    /// The program directories of the older and of the newer major version.
    pub(super) fn bindirs(&self) -> Result<[String; 2]> {
        let install = &self.stage.install;
        let mut installs = [install, install.other.as_ref().context("no other version")?];
        installs.sort_by_key(|install| install.major);
        Ok(installs.map(|install| install.bin.to_string_lossy().into_owned()))
    }

    pub(super) fn dsn(&self, name: &str) -> Result<String> {
        Ok(format!("host=127.0.0.1 port={}", self.port(name)?))
    }

    pub(super) fn superuser(&self, name: &str, database: &str) -> Result<String> {
        Ok(format!("{} dbname={database}", self.dsn(name)?))
    }

    /// The login of a database's owner through a member's router, with the password that the command has saved.
    pub(super) fn owner(&self, name: &str, database: &str) -> Result<String> {
        Ok(format!(
            "host=127.0.0.1 port={} user={database}",
            self.port(name)? + 1000
        ))
    }

    pub(super) fn program(&self, name: &str) -> Command {
        let mut command = self.stage.install.command(name, None);
        command.env("HOME", &self.home).current_dir(&self.home);
        command
    }

    /// `init`, or with `from` one of the commands that add a server. The directory is named after the node.
    pub(super) fn setup(&self, verb: &str, name: &str, from: Option<&str>) -> Result<Command> {
        let (verb, terms): (_, &[&str]) = match verb {
            "join" => (verb, &["--consistency", "eventual", "--unlogged", "local"]),
            BARE_JOIN => ("join", &[]),
            _ => (verb, &[]),
        };
        let mut command = self.program("pg_ha");
        command.args([
            verb,
            "-D",
            name,
            "--name",
            name,
            "--port",
            &self.port(name)?.to_string(),
        ]);
        command.args(terms);
        match from {
            Some(from) => command.args(["--from", &self.dsn(from)?]),
            None => command
                .args(["-c", "fsync=off", "-c", "shared_buffers=16MB", "-c"])
                .arg(format!("unix_socket_directories={}", self.home.display())),
        };
        Ok(command)
    }

    pub(super) fn add(&self, verb: &str, name: &str, from: &str) -> Result<String> {
        perform(&mut self.setup(verb, name, Some(from))?)
    }

    /// A command that connects to a member.
    pub(super) fn on(&self, name: &str, words: &[&str]) -> Result<Command> {
        let mut command = self.program("pg_ha");
        command.args(words).args(["-d", &self.dsn(name)?]);
        Ok(command)
    }

    pub(super) fn run(&self, name: &str, words: &[&str]) -> Result<String> {
        perform(&mut self.on(name, words)?)
    }

    /// Waits until the output has this text, with any run of spaces as one.
    pub(super) fn wait_for(&self, name: &str, words: &[&str], wanted: &str) -> Result<()> {
        wait::until(
            &format!("pg_ha {words:?} on {name} shows {wanted:?}"),
            TIMEOUT,
            || {
                let output = self.run(name, words)?;
                let found = output
                    .split(' ')
                    .filter(|word| !word.is_empty())
                    .collect::<Vec<_>>()
                    .join(" ");
                Ok(Probe::when(found.contains(wanted), output))
            },
        )
    }

    pub(super) fn sql(&self, dsn: &str, statement: &str) -> Result<String> {
        trimmed_output(self.program("psql").args(["-XqAtw", "-d", dsn, "-c", statement]))
    }

    pub(super) fn wait_for_value(&self, dsn: &str, query: &str, wanted: &str) -> Result<()> {
        wait::until(&format!("{query} gives {wanted}"), TIMEOUT, || {
            let found = self.sql(dsn, query)?;
            Ok(Probe::when(found == wanted, found))
        })
    }

    /// Kills the postmaster and its children, as a power failure would.
    pub(super) fn crash(&self, name: &str) -> Result<()> {
        let postmaster =
            testkit::server::postmaster(&self.home.join(name)).context("the server is not running")?;
        let killed = testkit::process::kill_tree(postmaster);
        // Not only dead but reaped: a new postmaster takes a zombie for its running predecessor.
        wait::until("the server's processes are gone", TIMEOUT, || {
            let left = killed
                .iter()
                .find(|pid| Path::new(&format!("/proc/{pid}")).exists());
            Ok(Probe::when(left.is_none(), format!("{left:?}")))
        })
    }
}

/// Runs a command that must fail with this status and this text on stderr. Returns stderr.
pub(super) fn refused(command: &mut Command, status: i32, wanted: &str) -> Result<String> {
    let output = command.output()?;
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        output.status.code() == Some(status) && has_words(&message, wanted),
        "{command:?} had to exit with {status} and say {wanted:?}; it ended with {} and said: {message}",
        output.status
    );
    Ok(message)
}
