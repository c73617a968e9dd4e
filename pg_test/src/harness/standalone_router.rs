//! `pg_ha router`, which runs until its value is dropped.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::faults::in_namespace;
use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::http::{self, Response};
use crate::harness::install::Install;
use crate::harness::node::Node;
use crate::harness::ports::PortBlock;
use crate::harness::process;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{Wire, message, startup};
use crate::runner::scenario::Stage;

pub(crate) struct StandaloneRouter {
    child: Child,
    command: Command,
    /// The read port and that of HTTP follow it.
    pub(crate) port: u16,
    namespace: Option<String>,
    install: Arc<Install>,
    log: PathBuf,
    _ports: PortBlock,
    _registration: Registration,
}

/// A value for `--from`.
pub(crate) fn addresses<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> String {
    let address = |node: &Node| format!("{}:{}", node.address, node.port);
    nodes.into_iter().map(address).collect::<Vec<_>>().join(",")
}

impl StandaloneRouter {
    /// In a namespace it has the default port. Waits until it listens.
    pub(crate) fn start(
        stage: &Stage,
        namespace: Option<&str>,
        from: &str,
        options: &[&str],
    ) -> Result<Self> {
        Self::start_of(stage, &stage.install, namespace, from, options)
    }

    /// The same on another host, for servers without TLS.
    pub(crate) fn start_unbound(stage: &Stage, namespace: &str, from: &str) -> Result<Self> {
        let program = |_| {
            let mut command = stage.install.command("pg_ha", Some(namespace));
            command.env("PGCHANNELBINDING", "disable");
            Ok(command)
        };
        Self::start_with(stage, program, Some(namespace), from, &[])
    }

    /// The same with the command of this installation.
    pub(crate) fn start_of(
        stage: &Stage,
        install: &Install,
        namespace: Option<&str>,
        from: &str,
        options: &[&str],
    ) -> Result<Self> {
        Self::start_with(
            stage,
            |_| Ok(install.command("pg_ha", namespace)),
            namespace,
            from,
            options,
        )
    }

    /// `program` gets the port, and makes the command that runs `pg_ha`.
    pub(crate) fn start_with(
        stage: &Stage,
        program: impl FnOnce(u16) -> Result<Command>,
        namespace: Option<&str>,
        from: &str,
        options: &[&str],
    ) -> Result<Self> {
        let ports = PortBlock::reserve()?;
        let log = stage.install.base.join(format!("router-{}.log", ports.port));
        let port = if namespace.is_none() {
            ports.port + 1000
        } else {
            6432
        };
        let mut command = program(port)?;
        command.args(["router", "--from", from]).args(options);
        if namespace.is_none() {
            command.args(["--listen", &format!("127.0.0.1:{port}")]);
        }
        // It must use neither.
        command.env("PGUSER", "postgres").env("PGPASSWORD", "secret");
        let child = command.stderr(File::create(&log)?).spawn()?;
        let router = Self {
            _registration: cleanup::register(stage.name, Resource::Process(child.id())),
            child,
            command,
            port,
            namespace: namespace.map(str::to_owned),
            install: Arc::clone(&stage.install),
            log,
            _ports: ports,
        };
        router.await_log("for HTTP")?;
        super::subcommands::record(&router.command);
        Ok(router)
    }

    /// Starts it again, with the same log. Returns the last process.
    pub(crate) fn start_again(&mut self, stage: &Stage) -> Result<Child> {
        let child = self.command.spawn()?;
        self._registration = cleanup::register(stage.name, Resource::Process(child.id()));
        Ok(std::mem::replace(&mut self.child, child))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Runs `work` on the router's host.
    fn nearby<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        match &self.namespace {
            Some(name) => in_namespace(name, work),
            None => work(),
        }
    }

    /// Sends a login, whose answer is still to be read.
    pub(crate) fn begin_login(&self, port: u16, user: &str, database: &str, password: &str) -> Result<Wire> {
        let mut wire = self.nearby(|| Wire::open(port))?;
        wire.send(&[
            &startup(0, &[("user", user), ("database", database)]),
            &message(b'p', &[password.as_bytes(), b"\0"]),
        ])?;
        Ok(wire)
    }

    pub(crate) fn log_in(&self, port: u16, user: &str, database: &str, password: &str) -> Result<Wire> {
        let mut wire = self.begin_login(port, user, database, password)?;
        let answer = wire.answer()?;
        ensure!(answer.status == Some('I'), "login of {user} failed: {answer:?}");
        Ok(wire)
    }

    /// A client program on the router's host that connects to it.
    pub(crate) fn client(&self, program: &str) -> Command {
        let mut command = self.install.command(program, self.namespace.as_deref());
        command
            .env("PGHOST", "127.0.0.1")
            .env("PGPORT", self.port.to_string());
        command
    }

    pub(crate) fn get(&self, path: &str) -> Result<Response> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: router\r\n\r\n");
        let port = self.port + 2;
        self.nearby(|| http::send(port, request.as_bytes()))
    }

    /// Waits until the response has this status, and these words in its body.
    pub(crate) fn await_response(&self, path: &str, status: u16, words: &str) -> Result<()> {
        wait::until(
            &format!("{path} answers {status} with {words:?}"),
            TIMEOUT,
            || {
                let response = self.get(path)?;
                let is_wanted = response.status == status && response.body.contains(words);
                Ok(Probe::when(
                    is_wanted,
                    format!("{} {}", response.status, response.body),
                ))
            },
        )
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn await_log(&self, words: &str) -> Result<()> {
        wait::until(&format!("the router logs {words:?}"), TIMEOUT, || {
            let log = self.log();
            Ok(Probe::when(log.contains(words), log))
        })
    }

    /// Adds the router's log to an error.
    pub(crate) fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        anyhow::anyhow!(
            "{error:#}\nThe router's log ends with:\n{}",
            testkit::command::tail(&self.log, 30)
        )
    }

    pub(crate) fn signal(&self, signal: Signal) {
        process::signal(self.child.id(), signal);
    }

    /// Returns when it has stopped. SIGCONT lets it go on.
    pub(crate) fn freeze(&self) {
        process::freeze_tree(self.child.id());
    }

    pub(crate) fn await_exit(&mut self) -> Result<ExitStatus> {
        wait::until("the router exits", TIMEOUT, || {
            let status = self.child.try_wait()?;
            Ok(status.map_or(Probe::NotYet("it runs".to_owned()), Probe::Ready))
        })
    }
}

impl Drop for StandaloneRouter {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}
