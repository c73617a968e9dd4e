//! Hosts that need no packages: each is a network namespace and a home directory, with this machine's programs.
//!
//! A script's host names become addresses, and its data directory one in the home. Every user is postgres,
//! as in the guides, so a scenario must ask for that with `run_by`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use testkit::cleanup::{self, Guard, Resource};
use testkit::network::Switch;

use super::hosts::DATA;
use super::machines::{Machines, end_processes};
use crate::runner::scenario::Stage;

/// An abstract socket belongs to its network namespace, so all servers can have this one, and the default port.
pub(super) const SOCKET: &str = "@postgresql";

/// The name of the last host, if a guide calls it so.
const SOURCE: &str = "old.example.com";

pub(super) struct NetworkHosts<'a> {
    stage: &'a Stage,
    /// Directories with further programs, each with a colon after it.
    path: OsString,
    servers: Vec<Guard>,
    pub(super) switch: Switch,
}

impl<'a> NetworkHosts<'a> {
    pub(super) fn start(stage: &'a Stage, count: usize) -> Result<Self> {
        let mut hosts = Self {
            stage,
            path: OsString::new(),
            servers: Vec::new(),
            switch: Switch::create(&format!("ha{}{}", std::process::id(), stage.name), count)?,
        };
        hosts.add_programs(stage.install.bin.clone());
        for number in 1..=count {
            stage.install.private_directory(&hosts.home(number))?;
            let server = Resource::Server(hosts.home(number).join("data"));
            hosts.servers.push(cleanup::guard(server));
        }
        Ok(hosts)
    }

    pub(super) fn add_programs(&mut self, directory: PathBuf) {
        self.path.push(directory);
        self.path.push(":");
    }

    pub(super) fn home(&self, number: usize) -> PathBuf {
        let directory = self.stage.install.base.join(self.stage.name);
        directory.join(format!("db{number}"))
    }
}

impl Machines for NetworkHosts<'_> {
    fn count(&self) -> usize {
        self.switch.members()
    }

    fn password_file(&self) -> PathBuf {
        self.home(1).join(".pgpass")
    }

    fn shell(&self, number: usize, _user: &str, script: &str) -> Result<Command> {
        let home = self.home(number);
        let init =
            format!("pg_ha init -c unix_socket_directories={SOCKET} -c fsync=off -c shared_buffers=16MB");
        let mut script = script
            .replace(DATA, &home.join("data").to_string_lossy())
            .replace("pg_ha init", &init)
            .replace(SOURCE, &Switch::address(self.count()));
        for other in 1..=self.count() {
            script = script.replace(&format!("db{other}.example.com"), &Switch::address(other));
        }
        let mut path = self.path.clone();
        path.push("/usr/bin:/bin");
        let user = self.stage.install.user_in(Some(self.switch.namespace(number)?));
        let environment = [("PATH".to_owned(), path.to_string_lossy().into_owned())];
        let mut command = user.command_under("bash", &[], &environment);
        command.args(["-e", "-o", "pipefail", "-c", &script]);
        command.envs([("LC_ALL", "C.UTF-8"), ("PGHOST", SOCKET)]);
        command.env("HOME", &home).current_dir(&home);
        Ok(command)
    }
}

impl Drop for NetworkHosts<'_> {
    fn drop(&mut self) {
        self.servers.clear();
        end_processes(&self.switch);
    }
}
