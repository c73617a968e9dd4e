//! Calls of systemd's programs.

use std::path::Path;

use crate::host::programs;
use crate::terminal::error::Result;

/// Root must not search the caller's path, nor hand on variables such as the home of the server's user.
const PROGRAM_DIRECTORIES: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

fn call(program: &str, arguments: &[&str]) -> Result<String> {
    let mut command = programs::command(Path::new(program));
    programs::run(
        command
            .env_clear()
            .env("PATH", PROGRAM_DIRECTORIES)
            .args(arguments),
    )
}

pub(super) fn run(arguments: &[&str]) -> Result<String> {
    call("systemctl", arguments)
}

pub(super) fn escape_path(path: &str) -> Result<String> {
    call("systemd-escape", &["--path", "--", path])
}

pub(super) fn property(unit: &str, name: &str) -> Result<String> {
    run(&["show", "--value", "--property", name, "--", unit])
}

pub(super) fn exists(unit: &str) -> Result<bool> {
    Ok(property(unit, "LoadState")? != "not-found")
}

/// Whether the host stays up or reboots. Any user but root needs D-Bus for this.
pub(crate) fn host_will_be_back() -> Result<bool> {
    run(&["list-jobs", "--no-legend", "--full"]).map(|jobs| will_be_back(&jobs))
}

fn will_be_back(jobs: &str) -> bool {
    let starts = |target: &str| {
        jobs.lines()
            .any(|line| line.split_whitespace().skip(1).take(2).eq([target, "start"]))
    };
    let reboots = ["reboot.target", "kexec.target", "soft-reboot.target"];
    !starts("shutdown.target") || reboots.into_iter().any(starts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shutdown_without_a_reboot_is_final() {
        let stop = "210 postgresql@15-main.service stop  running\n";
        let shutdown =
            |target: &str| format!("{stop}98  {target} start waiting\n101 shutdown.target start waiting");
        assert!(will_be_back(stop));
        assert!(will_be_back(&shutdown("reboot.target")));
        assert!(will_be_back(&shutdown("kexec.target")));
        for target in ["poweroff.target", "halt.target", "exit.target"] {
            assert!(!will_be_back(&shutdown(target)), "{target}");
        }
    }
}
