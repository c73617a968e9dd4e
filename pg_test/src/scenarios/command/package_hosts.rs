//! Clean hosts without Rust or the checkout, on which systemd runs. See [`testkit::booted_host`].
//!
//! They are named db1, db2 and so on.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use testkit::account::POSTGRES;
use testkit::booted_host::BootedHost;
use testkit::command::run;
use testkit::network::Switch;

use super::machines::Machines;
use crate::harness::wait::{self, Probe};
use crate::runner::scenario::{Stage, server_17};

/// A condition may need several hosts to boot one after the other. It is less than a member's turn may last.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Each probe costs the host's systemd a unit.
const INTERVAL: Duration = Duration::from_millis(400);

/// One of the systems that xtask prepares.
#[derive(Clone, Copy)]
pub(super) struct System {
    /// The variable that names it.
    variable: &'static str,
    /// The home of the user postgres.
    home: &'static str,
}

pub(super) const DEBIAN: System = System {
    variable: "PG_HA_DEBIAN",
    home: "/var/lib/postgresql",
};
pub(super) const PGDG: System = System {
    variable: "PG_HA_PGDG",
    home: "/var/lib/pgsql",
};

pub(super) struct PackageHosts {
    home: &'static str,
    /// What xtask has prepared.
    material: PathBuf,
    /// Has a directory for each host.
    directory: PathBuf,
    /// The text of `/etc/hosts`.
    names: String,
    /// Dropped before the network.
    hosts: Vec<BootedHost>,
    pub(super) switch: Switch,
}

impl PackageHosts {
    /// Debian hosts that have booted, with Debian's empty server, and with the packages in root's home.
    pub(super) fn start(stage: &Stage, addresses: &[&str]) -> Result<Self> {
        let hosts = Self::boot(stage, DEBIAN, addresses, |_| Ok(()))?;
        (1..=addresses.len()).try_for_each(|number| hosts.offer(number, "packages"))?;
        Ok(hosts)
    }

    /// One host for each address. `shop.example.com` has all addresses. `prepare` sees each before it boots.
    pub(super) fn boot(
        stage: &Stage,
        system: System,
        addresses: &[&str],
        prepare: impl Fn(&mut BootedHost) -> Result<()>,
    ) -> Result<Self> {
        let mut all = Self::unbooted(stage, system, addresses)?;
        for host in &mut all.hosts {
            prepare(host)?;
            host.power_on()?;
        }
        all.hosts.iter().try_for_each(|host| host.await_boot(None))?;
        Ok(all)
    }

    /// Like [`Self::boot`], but all hosts are off.
    pub(super) fn unbooted(stage: &Stage, system: System, addresses: &[&str]) -> Result<Self> {
        let material = std::env::var_os(system.variable);
        let names = (1..).zip(addresses).map(|(number, address)| {
            format!("{address} db{number}.example.com db{number}\n{address} shop.example.com\n")
        });
        let mut all = Self {
            material: material
                .with_context(|| format!("{} is not set", system.variable))?
                .into(),
            home: system.home,
            directory: stage.install.base.join(stage.name),
            names: format!("127.0.0.1 localhost\n{}", names.collect::<String>()),
            hosts: Vec::new(),
            switch: Switch::create(
                &format!("ha{}{}", std::process::id(), stage.name),
                addresses.len(),
            )?,
        };
        for (number, address) in (1..).zip(addresses) {
            let namespace = all.switch.namespace(number)?;
            // Each address is in a /24, and the other networks are on the same link.
            let script = format!(
                "ip addr flush dev eth0; ip addr add {address}/24 dev eth0; ip route add 10.0.0.0/8 dev eth0"
            );
            run(Command::new("ip").args(["netns", "exec", namespace, "sh", "-ec", &script]))?;
            all.hosts.push(all.create(number)?);
        }
        Ok(all)
    }

    fn create(&self, number: usize) -> Result<BootedHost> {
        let root = self.directory.join(format!("db{number}/root"));
        let host = BootedHost::create(&self.material.join("root"), &root, self.switch.namespace(number)?)?;
        fs::write(host.path("/etc/hostname"), format!("db{number}\n"))?;
        fs::write(host.path("/etc/hosts"), &self.names)?;
        fs::write(host.path("/etc/resolv.conf"), "")?;
        fs::write(
            host.path("/etc/apt/apt.conf.d/90yes"),
            "APT::Get::Assume-Yes true;\n",
        )?;
        Ok(host)
    }

    /// Replaces a host by a clean one with the same name and address, which is off.
    pub(super) fn renew(&mut self, number: usize) -> Result<&mut BootedHost> {
        self.host(number)?;
        drop(self.hosts.remove(number - 1));
        fs::remove_dir_all(self.directory.join(format!("db{number}")))?;
        self.hosts.insert(number - 1, self.create(number)?);
        Ok(&mut self.hosts[number - 1])
    }

    pub(super) fn host(&self, number: usize) -> Result<&BootedHost> {
        let host = number.checked_sub(1).and_then(|index| self.hosts.get(index));
        host.with_context(|| format!("there is no host db{number}"))
    }

    /// Replaces the package files in root's home with `packages` or `newer`.
    pub(super) fn offer(&self, number: usize, which: &str) -> Result<()> {
        let mut copy = Command::new("sh");
        copy.args(["-ec", "rm -f \"$1\"/*.deb; cp \"$0\"/*.deb \"$1\""]);
        run(copy
            .arg(self.material.join(which))
            .arg(self.host(number)?.path("/root")))
        .map(drop)
    }

    /// Repeats a script until it succeeds.
    pub(super) fn until_as(&self, number: usize, user: &str, script: &str) -> Result<()> {
        wait::poll(script, TIMEOUT, INTERVAL, || {
            self.run(number, user, script).map(|_| Probe::Ready(()))
        })
    }

    /// Runs a script as root on these hosts at the same moment.
    pub(super) fn run_at_once(&self, numbers: &[usize], script: &str) -> Result<()> {
        std::thread::scope(|scope| {
            let threads = numbers
                .iter()
                .map(|number| scope.spawn(|| self.run(*number, "root", script)));
            for thread in Vec::from_iter(threads) {
                thread.join().map_err(|_| anyhow!("a thread has panicked"))??;
            }
            Ok(())
        })
    }

    /// Reboots these hosts at the same moment, and waits until all are up again.
    pub(super) fn reboot(&self, numbers: &[usize]) -> Result<()> {
        let mut earlier = Vec::new();
        for number in numbers {
            let host = self.host(*number)?;
            earlier.push((host, host.init()));
        }
        self.run_at_once(numbers, &after_logout("reboot"))?;
        earlier
            .into_iter()
            .try_for_each(|(host, init)| host.await_boot(init))
    }

    pub(super) fn power_off(&self, number: usize) -> Result<()> {
        self.run(number, "root", &after_logout("poweroff"))?;
        let host = self.host(number)?;
        wait::poll("the host is off", TIMEOUT, INTERVAL, || {
            Ok(Probe::when(!host.is_on(), "it is on"))
        })?;
        self.switch.set_link(number, false)
    }

    /// The link goes first, so that no peer hears of a closed connection.
    pub(super) fn cut_power(&self, number: usize) -> Result<()> {
        self.switch.set_link(number, false)?;
        self.host(number)?.cut_power()
    }

    pub(super) fn power_on(&self, numbers: &[usize]) -> Result<()> {
        for number in numbers {
            self.switch.set_link(*number, true)?;
            self.host(*number)?.power_on()?;
        }
        numbers
            .iter()
            .try_for_each(|number| self.host(*number)?.await_boot(None))
    }

    /// Adds the end of each host's journal and server log to an error.
    pub(super) fn with_logs<T>(&self, result: Result<T>) -> Result<T> {
        let script = "journalctl -q -n 30 -o short-precise -u 'postgresql*' -u 'pg_ha*' -u apt-daily-upgrade
            tail -n 25 /var/log/postgresql/*.log /var/lib/pgsql/*/data/log/* 2>/dev/null || true";
        result.map_err(|error| {
            let logs = (1..=self.count()).map(|number| {
                let log = self
                    .run(number, "root", script)
                    .unwrap_or_else(|error| format!("{error:#}"));
                format!("\n---- db{number}\n{log}")
            });
            anyhow!("{error:#}{}", logs.collect::<String>())
        })
    }
}

/// Debian has no package of PostgreSQL 17 for this release. The run's copy takes its place.
pub(super) fn share_17(host: &mut BootedHost) -> Result<()> {
    let bin = server_17()?.canonicalize()?;
    let prefix = bin
        .ancestors()
        .nth(4)
        .context("PostgreSQL 17 is not in Debian's layout")?;
    for directory in ["lib/postgresql/17", "share/postgresql/17"] {
        host.share(&prefix.join(directory), &Path::new("/usr").join(directory));
    }
    // Its libraries.
    let servers = testkit::cache_directory().join("servers");
    host.share(&servers, &servers);
    Ok(())
}

/// A shutdown would kill the shell that asks for it. So a unit asks, once that shell has ended.
fn after_logout(verb: &str) -> String {
    format!("systemd-run -q sh -c \"tail -s 0.1 --pid=$$ -f /dev/null; {verb}\"")
}

impl Machines for PackageHosts {
    fn count(&self) -> usize {
        self.switch.members()
    }

    fn password_file(&self) -> PathBuf {
        let first = self.hosts.first();
        first
            .map(|host| host.path(self.home).join(".pgpass"))
            .unwrap_or_default()
    }

    fn shell(&self, number: usize, user: &str, script: &str) -> Result<Command> {
        let home = if user == "root" { "/root" } else { self.home };
        let mut command = self.host(number)?.command(user, home, "bash")?;
        command.args(["-ec", script]);
        Ok(command)
    }

    fn until(&self, number: usize, script: &str) -> Result<()> {
        self.until_as(number, POSTGRES, script)
    }
}
