//! The demo's operator, who sets servers up and looks at them with the `pg_ha` command.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use devkit::console::Step;
use devkit::process::{self, ServerUser};
use devkit::server::Prefix;
use testkit::cleanup::{self, Guard, Resource};
use testkit::instance::{Instance, free_port};

use super::cluster::DATABASE;

/// The router's two ports and that of HTTP are the server's port plus these.
const ROUTER_OFFSET: u16 = 1000;
pub(super) const HTTP_OFFSET: u16 = 1002;
const PORT_OFFSETS: [u16; 3] = [ROUTER_OFFSET, ROUTER_OFFSET + 1, HTTP_OFFSET];

/// Stops its servers on drop.
pub(super) struct Operator {
    bin: PathBuf,
    user: ServerUser,
    /// Holds the data directories, the sockets and the password file.
    home: PathBuf,
    next_port: u16,
    servers: Vec<Guard>,
}

impl Operator {
    pub(super) fn new(prefix: &Prefix, user: &ServerUser, home: &Path, first_port: u16) -> Self {
        Self {
            bin: prefix.bin.clone(),
            user: user.clone(),
            home: home.to_owned(),
            next_port: first_port,
            servers: Vec::new(),
        }
    }

    /// `pg_ha init`.
    pub(super) fn init(&mut self, name: &str) -> Result<Instance> {
        let sockets = format!("unix_socket_directories={}", self.home.display());
        self.set_up("init", name, &["--dbname", DATABASE], &["-c", &sockets])
    }

    /// `pg_ha join` or `pg_ha standby`, with further options.
    pub(super) fn add(
        &mut self,
        verb: &str,
        name: &str,
        from: &Instance,
        options: &[&str],
    ) -> Result<Instance> {
        let dsn = format!("host={} port={}", from.address, from.port);
        self.set_up(verb, name, &[&["--from", &dsn], options].concat(), &[])
    }

    /// Prints `pg_ha status` as this server sees it.
    pub(super) fn show_status(&self, server: &Instance) -> Result<()> {
        let status = process::trimmed_output(self.with_passwords(server.client("pg_ha")).arg("status"))?;
        say!("\n  $ pg_ha status -p {}", server.port);
        for line in status.lines() {
            say!("  {line}");
        }
        Ok(())
    }

    /// Leaves the servers running.
    pub(super) fn keep(self) {
        self.servers.into_iter().for_each(Guard::disarm);
    }

    fn set_up(&mut self, verb: &str, name: &str, options: &[&str], unshown: &[&str]) -> Result<Instance> {
        let port = self.take_port()?;
        let port_text = port.to_string();
        let words = [&[verb, "-D", name, "--name", name, "--port", &port_text], options].concat();
        let shown = words.iter().map(|&word| {
            if word.contains(' ') {
                format!("'{word}'")
            } else {
                word.to_owned()
            }
        });
        let step = Step::begin(&format!("pg_ha {}", Vec::from_iter(shown).join(" ")));
        let mut server = Instance::new(&self.bin, &self.user, &self.home, name);
        server.port = port;
        server.superuser = self.user.name()?;
        self.servers
            .push(cleanup::guard(Resource::Server(server.paths.data.clone())));
        let mut command = self.with_passwords(self.user.command(self.bin.join("pg_ha")));
        command.env("LC_ALL", "C").current_dir(&self.home);
        process::trimmed_output(command.args(words).args(unshown))?;
        step.done("");
        Ok(server)
    }

    fn with_passwords(&self, mut command: Command) -> Command {
        command.env("PGPASSFILE", password_file(&self.home));
        command
    }

    fn take_port(&mut self) -> Result<u16> {
        let is_free = |port| free_port(port).is_ok_and(|found| found == port);
        loop {
            let port = free_port(self.next_port)?;
            self.next_port = port + PORT_OFFSETS.len() as u16;
            if PORT_OFFSETS.iter().all(|offset| is_free(port + offset)) {
                return Ok(port);
            }
        }
    }
}

/// Where the command saves the passwords that it generates.
pub(super) fn password_file(home: &Path) -> PathBuf {
    home.join("pgpass")
}
