//! Clean Debian hosts without Rust or the checkout: each is a network namespace and an overlay on one small system.
//!
//! They are named db1, db2 and so on. No init system runs on them.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::{run, trimmed_output};
use testkit::network::Switch;

use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

pub(super) const DATA: &str = "/var/lib/postgresql/15/main";

pub(super) struct Hosts {
    /// What xtask has prepared.
    material: PathBuf,
    directory: PathBuf,
    /// Dropped in this order: the servers, the mounts, the network.
    guards: Vec<Guard>,
    pub(super) switch: Switch,
}

impl Hosts {
    /// One host for each address, with the packages in root's home. `shop.example.com` has all addresses.
    pub(super) fn start(stage: &Stage, addresses: &[&str]) -> Result<Self> {
        let mut hosts = Self {
            material: std::env::var_os("PG_HA_DEBIAN")
                .context("PG_HA_DEBIAN is not set")?
                .into(),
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
            hosts.offer(number, "packages")?;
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
        self.guards
            .insert(0, cleanup::guard(Resource::Server(self.path(number, DATA))));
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

    /// A shell of this user, in its home, that stops at the first failure.
    pub(super) fn shell(&self, number: usize, user: &str, script: &str) -> Result<Command> {
        let home = if user == "root" {
            "/root"
        } else {
            "/var/lib/postgresql"
        };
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

    pub(super) fn run(&self, number: usize, user: &str, script: &str) -> Result<String> {
        trimmed_output(&mut self.shell(number, user, script)?).with_context(|| format!("on db{number}"))
    }

    /// Starts a script as postgres, with its output in a file in that user's home.
    pub(super) fn spawn(&self, number: usize, script: &str, log: &str) -> Result<Child> {
        Ok(self
            .shell(number, "postgres", &format!("exec >{log} 2>&1; {script}"))?
            .spawn()?)
    }

    /// Repeats a script as postgres until it succeeds.
    pub(super) fn until(&self, number: usize, script: &str) -> Result<()> {
        wait::until(script, TIMEOUT, || {
            self.run(number, "postgres", script).map(|_| Probe::Ready(()))
        })
    }

    /// The password that `pg_ha init` has generated on db1, once it has.
    pub(super) fn password(&self, role: &str) -> Option<String> {
        let saved = fs::read_to_string(self.path(1, "/var/lib/postgresql/.pgpass")).ok()?;
        let marker = format!(":*:{role}:");
        saved
            .lines()
            .find_map(|line| Some(line.split_once(&marker)?.1.to_owned()))
    }
}

impl Drop for Hosts {
    /// Ends the clients and routers too. Every process in these namespaces was started by the scenario.
    fn drop(&mut self) {
        self.guards
            .drain(..self.switch.members().min(self.guards.len() / 2));
        for namespace in (1..=self.switch.members()).filter_map(|number| self.switch.namespace(number).ok()) {
            let pids = run(Command::new("ip").args(["netns", "pids", namespace])).unwrap_or_default();
            for pid in pids.lines().filter_map(|pid| pid.parse().ok()) {
                testkit::process::kill_tree(pid);
            }
        }
    }
}
