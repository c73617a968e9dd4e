//! Clean hosts without Rust or the checkout: each is a network namespace and an overlay on one small system.
//!
//! They are named db1, db2 and so on. No init system runs on them.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::run;
use testkit::network::Switch;

use super::machines::{DATA, Machines};
use crate::runner::scenario::Stage;

/// Where a system keeps PostgreSQL's data.
pub(super) struct Layout {
    /// The variable that names what xtask has prepared.
    pub(super) variable: &'static str,
    /// The home of the user postgres.
    pub(super) home: &'static str,
    pub(super) data: String,
}

pub(super) struct PackageHosts {
    layout: Layout,
    /// What xtask has prepared.
    material: PathBuf,
    directory: PathBuf,
    /// Dropped in this order: the servers, the mounts, the network.
    guards: Vec<Guard>,
    pub(super) switch: Switch,
}

impl PackageHosts {
    /// Debian hosts, with the packages in root's home.
    pub(super) fn start(stage: &Stage, addresses: &[&str]) -> Result<Self> {
        let layout = Layout {
            variable: "PG_HA_DEBIAN",
            home: "/var/lib/postgresql",
            data: DATA.to_owned(),
        };
        let hosts = Self::with_layout(stage, layout, addresses)?;
        (1..=addresses.len()).try_for_each(|number| hosts.offer(number, "packages"))?;
        Ok(hosts)
    }

    /// One host for each address. `shop.example.com` has all addresses.
    pub(super) fn with_layout(stage: &Stage, layout: Layout, addresses: &[&str]) -> Result<Self> {
        let mut hosts = Self {
            material: std::env::var_os(layout.variable)
                .with_context(|| format!("{} is not set", layout.variable))?
                .into(),
            layout,
            directory: stage.install.base.join(stage.name),
            guards: Vec::new(),
            switch: Switch::create(
                &format!("ha{}{}", std::process::id(), stage.name),
                addresses.len(),
            )?,
        };
        let names = (1..).zip(addresses).map(|(number, address)| {
            format!("{address} db{number}.example.com\n{address} shop.example.com\n")
        });
        let names = format!("127.0.0.1 localhost\n{}", names.collect::<String>());
        for (number, address) in (1..).zip(addresses) {
            hosts.mount(number)?;
            // Each address is in a /24, and the other networks are on the same link.
            let script = format!(
                "ip addr flush dev eth0; ip addr add {address}/24 dev eth0; ip route add 10.0.0.0/8 dev eth0"
            );
            run(Command::new("ip").args([
                "netns",
                "exec",
                hosts.switch.namespace(number)?,
                "sh",
                "-ec",
                &script,
            ]))?;
            fs::write(hosts.path(number, "/etc/hosts"), &names)?;
            fs::write(
                hosts.path(number, "/etc/apt/apt.conf.d/90yes"),
                "APT::Get::Assume-Yes true;\n",
            )?;
            hosts.run(
                number,
                "root",
                "install -d -m 1777 /dev/shm; install -d -o postgres /run/postgresql",
            )?;
        }
        Ok(hosts)
    }

    fn mount(&mut self, number: usize) -> Result<()> {
        let [root, upper, work] =
            ["", ".upper", ".work"].map(|part| self.directory.join(format!("db{number}{part}")));
        for directory in [&root, &upper, &work] {
            fs::create_dir_all(directory)?;
        }
        let lower = self.material.join("root").canonicalize()?;
        let options = format!(
            "lowerdir={},upperdir={},workdir={}",
            lower.display(),
            upper.display(),
            work.display()
        );
        run(Command::new("mount")
            .args(["-t", "overlay", "-o", &options, "overlay"])
            .arg(&root))?;
        self.guards.push(cleanup::guard(Resource::Mount(root.clone())));
        self.guards.insert(
            0,
            cleanup::guard(Resource::Server(self.path(number, &self.layout.data))),
        );
        run(Command::new("mount")
            .args(["-t", "proc", "proc"])
            .arg(root.join("proc")))
        .map(drop)
    }

    /// Replaces the package files in root's home with `packages` or `newer`.
    pub(super) fn offer(&self, number: usize, which: &str) -> Result<()> {
        let mut copy = Command::new("sh");
        copy.args(["-ec", "rm -f \"$1\"/*.deb; cp \"$0\"/*.deb \"$1\""]);
        run(copy
            .arg(self.material.join(which))
            .arg(self.path(number, "/root")))
        .map(drop)
    }

    /// A host's file as we see it.
    pub(super) fn path(&self, number: usize, path: &str) -> PathBuf {
        self.directory.join(format!("db{number}{path}"))
    }
}

impl Machines for PackageHosts {
    fn count(&self) -> usize {
        self.switch.members()
    }

    fn password_file(&self) -> PathBuf {
        self.path(1, self.layout.home).join(".pgpass")
    }

    fn shell(&self, number: usize, user: &str, script: &str) -> Result<Command> {
        let home = if user == "root" { "/root" } else { self.layout.home };
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", self.switch.namespace(number)?, "chroot"])
            .arg(self.path(number, ""));
        command.args(["setpriv", "--reuid", user, "--regid", user, "--init-groups"]);
        command.args(["env", "--chdir", home, "bash", "-ec", script]);
        command
            .env_clear()
            .env("HOME", home)
            .env("LANG", "C.UTF-8")
            .stdin(Stdio::null());
        command.env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        Ok(command)
    }
}

impl Drop for PackageHosts {
    fn drop(&mut self) {
        self.guards
            .drain(..self.switch.members().min(self.guards.len() / 2));
        for namespace in (1..=self.count()).filter_map(|number| self.switch.namespace(number).ok()) {
            cleanup::release(&Resource::ProcessesIn(namespace.to_owned()), false);
        }
    }
}
