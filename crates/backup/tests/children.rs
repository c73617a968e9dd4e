//! The programs that `pg_ha_backup` starts end with it.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;

/// A driver whose own child hangs, and takes no signal that it could catch.
const DRIVER: &str = "#!/bin/sh
sh -c 'trap \"\" TERM; echo $$ >pid.new; mv pid.new pid; exec sleep 120' &
wait
";

fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> Result<T, String> {
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(60) {
        if let Some(found) = probe() {
            return Ok(found);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Err(format!("timed out before {what}"))
}

#[test]
fn a_hanging_driver_ends_with_the_program() {
    for signal in [Signal::SIGKILL, Signal::SIGTERM] {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().to_owned();
        let driver = directory.join("driver");
        std::fs::write(&driver, DRIVER).unwrap();
        std::fs::set_permissions(&driver, std::fs::Permissions::from_mode(0o755)).unwrap();
        let mut program = Command::new(env!("CARGO_BIN_EXE_pg_ha_backup"))
            .args(["wal-fetch", "command"])
            .arg(&driver)
            .args(["000000010000000000000001", "segment"])
            .current_dir(&directory)
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let pid = eventually("the driver ran", || {
            std::fs::read_to_string(directory.join("pid")).ok()
        });

        signal::kill(Pid::from_raw(program.id().cast_signed()), signal).unwrap();
        program.wait().unwrap();
        // A zombie has no command line.
        let line = format!("/proc/{}/cmdline", pid.unwrap().trim());
        eventually("its child ended", || {
            std::fs::read(&line).unwrap_or_default().is_empty().then_some(())
        })
        .unwrap();
    }
}
