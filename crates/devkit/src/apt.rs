//! Installing Debian packages: as root or through sudo, after a question on a terminal, and without leaving a server or
//! a service behind.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::console::{self, Step};
use crate::{layout, process};

/// Packages that would start a service, with its name. The tests run their programs themselves.
const SERVICES: &[(&str, &str)] = &[
    ("prometheus", "prometheus"),
    ("haproxy", "haproxy"),
    ("pgbouncer", "pgbouncer"),
    ("pgpool2", "pgpool2"),
    ("apache2", "apache2"),
    ("mediawiki", "mediawiki-jobrunner"),
    ("prometheus-pgbouncer-exporter", "prometheus-pgbouncer-exporter"),
    ("postgresql-common", "postgresql"),
    ("etcd-server", "etcd"),
    ("sysstat", "sysstat"),
];

/// Runs its arguments with a setting under which Debian's PostgreSQL packages create no cluster.
const WITHOUT_CLUSTER: &str = r#"
file=/etc/postgresql-common/createcluster.d/pg_ha.conf
trap 'rm -f $file' EXIT
trap 'exit 1' HUP INT TERM
mkdir -p ${file%/*}
echo 'create_main_cluster = false' > $file
"$@"
"#;

struct State {
    refreshed: bool,
    /// The packages that the user does not want. Nobody is asked twice.
    declined: BTreeSet<String>,
}

/// One thread at a time uses apt, since `apt-get update` does not wait for its lock.
fn state() -> MutexGuard<'static, State> {
    static STATE: Mutex<State> = Mutex::new(State {
        refreshed: false,
        declined: BTreeSet::new(),
    });
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether this is Debian or one of its derivatives.
pub fn is_available() -> bool {
    ["dpkg-query", "apt-get"]
        .iter()
        .all(|program| process::succeeds(Command::new(program).arg("--version")))
}

/// The name of the host's release, such as `bookworm`.
pub fn codename() -> Result<String> {
    let release = std::fs::read_to_string("/etc/os-release")?;
    let codename = release
        .lines()
        .find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    codename
        .map(str::to_owned)
        .context("/etc/os-release names no release")
}

/// Whether the host's archives have this package.
pub fn offers(package: &str) -> bool {
    ensure_lists();
    let policy = process::trimmed_output(query("apt-cache").args(["policy", package]));
    let candidate = |line: &str| {
        line.trim_start()
            .strip_prefix("Candidate: ")
            .is_some_and(|v| v != "(none)")
    };
    policy.is_ok_and(|text| text.lines().any(candidate))
}

/// The Debian mirror that the host itself uses, so that its proxies and local mirrors are respected.
pub fn mirror() -> Result<String> {
    if let Ok(chosen) = std::env::var("PG_HA_DEBIAN_MIRROR") {
        return Ok(chosen);
    }
    ensure_lists();
    let lists = lists();
    let mirror = lists.lines().find_map(|line| line.strip_prefix("Debian Debian "));
    mirror
        .map(str::to_owned)
        .context("apt knows no Debian mirror on this machine; name one in PG_HA_DEBIAN_MIRROR")
}

/// The mirror of Debian's security updates, if the host uses one.
pub fn security_mirror() -> Option<String> {
    let lists = lists();
    let mirror = lists
        .lines()
        .find_map(|line| line.strip_prefix("Debian Debian-Security "));
    mirror.map(str::to_owned)
}

/// The package lists that apt has fetched, one a line.
fn lists() -> String {
    let format = "$(ORIGIN) $(LABEL) $(REPO_URI)";
    let words = ["indextargets", "--format", format, "Created-By: Packages"];
    process::trimmed_output(query("apt-get").args(words)).unwrap_or_default()
}

/// Fetches the package lists if there are none, as in a fresh container. Without the privilege they stay empty.
fn ensure_lists() {
    let mut state = state();
    if !state.refreshed && is_available() && lists().is_empty() {
        match Root::find() {
            Some(root) => root.refresh(&mut state),
            None => state.refreshed = true,
        }
    }
}

/// A program whose output is parsed.
fn query(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("LC_ALL", "C");
    command
}

fn is_installed(package: &str) -> bool {
    process::trimmed_output(query("dpkg-query").args(["-W", "-f", "${db:Status-Status}\\n", package]))
        .is_ok_and(|states| states.lines().any(|state| state == "installed"))
}

/// Installs those of the packages that are missing. On other systems the step that needs one reports it.
pub fn install(wanted: &[impl AsRef<str>]) -> Result<()> {
    let mut state = state();
    if wanted.is_empty() || !is_available() {
        return Ok(());
    }
    let wanted: BTreeSet<&str> = wanted.iter().map(AsRef::as_ref).collect();
    let missing: Vec<&str> = wanted.into_iter().filter(|name| !is_installed(name)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let packages = missing.join(" ");
    let is_new = missing.iter().any(|name| !state.declined.contains(*name));
    let Some(root) = (is_new && is_wanted(&missing)).then(Root::find).flatten() else {
        state
            .declined
            .extend(missing.iter().map(|name| (*name).to_owned()));
        bail!(
            "packages are missing; run this line or have an administrator do so, then try again:\n\n  \
             sudo apt-get update && sudo apt-get install -y {packages}\n"
        );
    };
    // The lists may be too old for the archive to have their packages.
    root.refresh(&mut state);
    let absent: Vec<_> = SERVICES
        .iter()
        .filter(|(package, _)| !is_installed(package))
        .collect();
    let mut command = root.command("env");
    // With these, systemctl and invoke-rc.d start nothing. They would also not restart a server that is upgraded.
    if absent.iter().any(|(package, _)| missing.contains(package)) {
        command.args(["SYSTEMD_OFFLINE=1", "RUNLEVEL=1"]);
    }
    command
        .args(["sh", "-ec", WITHOUT_CLUSTER, "-", "apt-get"])
        .args(APT_OPTIONS);
    command
        .args(["install", "--no-install-recommends"])
        .args(&missing);
    run(command, &format!("installing {packages}"))?;
    for (_, service) in absent.iter().filter(|(package, _)| is_installed(package)) {
        // A container may have no service manager.
        process::succeeds(root.command("systemctl").args(["stop", service]));
        if process::succeeds(root.command("systemctl").args(["disable", service])) {
            say!("  The service {service} is disabled. To use it later: sudo systemctl enable {service}");
        }
    }
    Ok(())
}

/// Asks on a terminal. Elsewhere nobody could answer, and running the command counts as consent.
fn is_wanted(packages: &[&str]) -> bool {
    if !is_interactive() {
        return true;
    }
    console::say_above_progress(&format!("These packages are missing: {}", packages.join(" ")));
    let simulated = ["--simulate", "install", "--no-install-recommends"];
    let plan = process::trimmed_output(query("apt-get").args(simulated).args(packages));
    for server in upgraded_servers(&plan.unwrap_or_default()) {
        say!("Installing them upgrades {server}, which restarts its servers.");
    }
    eprint!("Install them with apt-get? [Y/n] ");
    let mut answer = String::new();
    std::io::stdin()
        .read_line(&mut answer)
        .is_ok_and(|length| length > 0)
        && ["", "y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

/// The server packages that the output of `apt-get --simulate` replaces. Their present version stands in brackets.
fn upgraded_servers(plan: &str) -> Vec<&str> {
    let upgrades = plan
        .lines()
        .filter_map(|line| line.strip_prefix("Inst ")?.split_once(" ["));
    let is_server = |name: &&str| {
        name.strip_prefix("postgresql-")
            .is_some_and(|rest| rest.parse::<u16>().is_ok())
    };
    upgrades.map(|(name, _)| name).filter(is_server).collect()
}

fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

const APT_OPTIONS: [&str; 4] = ["-q", "-y", "-o", "DPkg::Lock::Timeout=600"];

/// The way to run programs as root.
#[derive(Clone, Copy)]
struct Root {
    sudo: bool,
}

impl Root {
    /// On a terminal, sudo may ask for the password here. It remembers that for the commands that follow.
    fn find() -> Option<Root> {
        if process::is_root() {
            return Some(Root { sudo: false });
        }
        let asks = || {
            let mut sudo = Command::new("sudo");
            sudo.args([
                "--validate",
                "--prompt",
                "[sudo] password for %p, to run apt-get: ",
            ]);
            is_interactive() && sudo.status().is_ok_and(|status| status.success())
        };
        (process::succeeds(Command::new("sudo").args(["-n", "true"])) || asks())
            .then_some(Root { sudo: true })
    }

    fn command(self, program: &str) -> Command {
        let mut command = Command::new(if self.sudo { "sudo" } else { "env" });
        if self.sudo {
            command.args(["-n", "env"]);
        }
        command.args(["DEBIAN_FRONTEND=noninteractive", program]);
        command
    }

    /// Once per run. One archive that fails need not matter, so what is there is tried anyway.
    fn refresh(self, state: &mut State) {
        if !std::mem::replace(&mut state.refreshed, true) {
            let mut command = self.command("apt-get");
            command.args(APT_OPTIONS).arg("update");
            if let Err(error) = run(command, "refreshing apt's package lists") {
                say!("{error:#}");
            }
        }
    }
}

fn run(command: Command, title: &str) -> Result<()> {
    let log = layout::cache()?.join("prerequisites.log");
    let mut step = Step::begin(title);
    let succeeded = process::logged(command, &log, Duration::from_secs(1800), &mut |line| {
        step.progress(line.unwrap_or_default());
    })?;
    ensure!(succeeded, "{title} failed:\n{}", process::tail(&log, 15));
    step.done("");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_is_replaced_counts_as_upgraded() {
        let plan = "Inst postgresql-client-15 [15.18-0] (15.20-0 Debian [amd64])\n\
                    Inst postgresql-15 [15.18-0] (15.20-0 Debian [amd64]) []\n\
                    Inst postgresql-17 (17.6-0 Debian [amd64])\n\
                    Inst postgresql-15-repack [1.4.7] (1.4.8 Debian [amd64])";
        assert_eq!(upgraded_servers(plan), ["postgresql-15"]);
    }
}
