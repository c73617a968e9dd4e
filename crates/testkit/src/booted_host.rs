//! A host on which a real systemd runs: `systemd-nspawn --boot` on an overlay, in a network namespace of a [`Switch`].
//!
//! It can reboot, power off and lose power. A loss of power ends every process at once, but keeps unsynced writes. Its units
//! cannot lower `OOMScoreAdjust`.
//!
//! [`Switch`]: crate::network::Switch

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cleanup::{self, Guard, Resource};
use crate::command::{run, tail, trimmed_output};
use crate::{poll, process, slowed};

const BOOT_TIMEOUT: Duration = Duration::from_secs(300);
const INTERVAL: Duration = Duration::from_millis(200);
const SEARCH_PATH: &str = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Debug)]
pub struct BootedHost {
    root: PathBuf,
    namespace: String,
    /// Where cgroup2 is mounted, and the host's group within that.
    hierarchy: String,
    control_group: String,
    /// Options of `systemd-nspawn`.
    binds: Vec<String>,
    /// The process whose end ends the host.
    power: Mutex<Option<Child>>,
    /// Dropped in this order: the processes, the control group, the mount.
    _guards: [Guard; 3],
}

impl BootedHost {
    /// A host that is off. Its files are in `root`, and begin as those of `system`.
    pub fn create(system: &Path, root: &Path, namespace: &str) -> Result<Self> {
        let [upper, work] = ["upper", "work"].map(|part| root.with_extension(part));
        for directory in [root, &upper, &work] {
            fs::create_dir_all(directory)?;
        }
        // Without `redirect_dir`, a directory of the system could not be renamed.
        let options = format!(
            "lowerdir={},upperdir={},workdir={},redirect_dir=on",
            system.canonicalize()?.display(),
            upper.display(),
            work.display()
        );
        run(Command::new("mount")
            .args(["-t", "overlay", "-o", &options, "overlay"])
            .arg(root))?;
        let mount = cleanup::guard(Resource::Mount(root.to_owned()));

        let mounts = trimmed_output(Command::new("findmnt").args(["-n", "-t", "cgroup2", "-o", "TARGET"]));
        let mounts = mounts.context("cgroup2 is not mounted")?;
        let hierarchy = mounts.lines().next().unwrap_or_default().to_owned();
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = groups.lines().find_map(|line| line.strip_prefix("0::"));
        let control_group = format!(
            "{}/{namespace}",
            own.context("this process has no control group")?
        );
        Ok(Self {
            root: root.to_owned(),
            namespace: namespace.to_owned(),
            _guards: [
                cleanup::guard(Resource::ProcessesIn(namespace.to_owned())),
                cleanup::guard(Resource::ControlGroup(
                    format!("{hierarchy}{control_group}").into(),
                )),
                mount,
            ],
            hierarchy,
            control_group,
            binds: Vec::new(),
            power: Mutex::new(None),
        })
    }

    /// From the next [`Self::power_on`], the host has this directory of ours at `inside`, read-only.
    pub fn share(&mut self, ours: &Path, inside: &Path) {
        self.binds
            .push(format!("--bind-ro={}:{}", ours.display(), inside.display()));
    }

    /// Like [`Self::share`], for storage that several hosts write to.
    pub fn share_writable(&mut self, ours: &Path, inside: &Path) {
        self.binds
            .push(format!("--bind={}:{}", ours.display(), inside.display()));
    }

    fn power(&self) -> MutexGuard<'_, Option<Child>> {
        self.power.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn console(&self) -> PathBuf {
        self.root.with_extension("console")
    }

    /// Begins to boot; see [`Self::await_boot`].
    pub fn power_on(&self) -> Result<()> {
        ensure!(!self.is_on(), "the host is on already");
        let console = File::options().create(true).append(true).open(self.console())?;
        // Linux shares the CPU evenly among sessions.
        let mut command = Command::new("setsid");
        command.args(["nsenter", &format!("--net=/run/netns/{}", self.namespace)]);
        command.args([
            "unshare",
            "--mount",
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child",
        ]);
        command.args(["sh", "-ec", include_str!("booted_host.sh"), "booted_host.sh"]);
        command
            .arg(&self.root)
            .args([&self.hierarchy, &self.control_group])
            .args(&self.binds);
        command.env_clear().env("PATH", SEARCH_PATH);
        command
            .stdin(Stdio::null())
            .stdout(console.try_clone()?)
            .stderr(console);
        *self.power() = Some(command.spawn().context("could not run setsid")?);
        Ok(())
    }

    pub fn is_on(&self) -> bool {
        self.power()
            .as_mut()
            .is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Our id of the host's systemd. It changes with each boot.
    pub fn init(&self) -> Option<u32> {
        let unshare = self.power().as_ref()?.id();
        let shell = *process::children(unshare).first()?;
        let (_nspawn, init) = *process::started_by_children(shell, "systemd").first()?;
        Some(init)
    }

    /// Waits until systemd has started all units. `earlier` is the [`Self::init`] from before a reboot.
    pub fn await_boot(&self, earlier: Option<u32>) -> Result<()> {
        let has_booted = || {
            let Some(init) = self.init().filter(|init| Some(*init) != earlier) else {
                return false;
            };
            let state = enter(init).args(["systemctl", "is-system-running"]).output();
            state.is_ok_and(|state| matches!(state.stdout.trim_ascii(), b"running" | b"degraded"))
        };
        let is_over = || !self.is_on() || cleanup::interrupted() || has_booted();
        ensure!(
            poll(slowed(BOOT_TIMEOUT), INTERVAL, is_over) && self.is_on(),
            "the host has not booted; its console ends with:\n{}",
            tail(&self.console(), 25)
        );
        Ok(())
    }

    pub fn cut_power(&self) -> Result<()> {
        let init = self.init();
        if let Some(mut child) = self.power().take() {
            child.kill()?;
            child.wait()?;
        }
        // The first process of a namespace is the last to go.
        process::wait_until_gone(init.as_slice())
    }

    /// A program of this user's, in `home`. It is outside every service, like one of a login shell.
    pub fn command(&self, user: &str, home: &str, program: impl AsRef<OsStr>) -> Result<Command> {
        let mut command = enter(self.init().context("the host is off")?);
        command.args(["systemd-run", "--scope", "--quiet", "--collect"]);
        Ok(as_user(command, user, home, program.as_ref()))
    }

    /// Like [`Self::command`] at a fraction of its cost, for a program that only asks. The host's systemd does not know of it.
    pub fn probe(&self, user: &str, home: &str, program: impl AsRef<OsStr>) -> Result<Command> {
        let command = enter(self.init().context("the host is off")?);
        Ok(as_user(command, user, home, program.as_ref()))
    }

    /// One of the host's files, as we see it. This does not reach `/run` and `/tmp`.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }
}

fn enter(init: u32) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--all", "--target", &init.to_string()]);
    command.env_clear().env("PATH", SEARCH_PATH).stdin(Stdio::null());
    command
}

fn as_user(mut command: Command, user: &str, home: &str, program: &OsStr) -> Command {
    command.args(["setpriv", "--reuid", user, "--regid", user, "--init-groups"]);
    command.args(["env", "--chdir", home]).arg(program);
    command.envs([("HOME", home), ("LANG", "C.UTF-8")]);
    command
}

impl Drop for BootedHost {
    fn drop(&mut self) {
        _ = self.cut_power();
    }
}
