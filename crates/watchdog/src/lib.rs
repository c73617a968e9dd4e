//! The watchdog: a shell that kills a program and its children when this process dies, by whatever signal.
//!
//! It leads their process group, and reads a pipe that only this process has open. The kernel's own signal on a parent's
//! death would miss a child's children, such as the WAL streamer of `pg_basebackup`. A server that `pg_ctl` starts
//! leaves the group.
#![forbid(unsafe_code)]

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// A postmaster that is a container's first process inherits orphans, and takes a killed one for a crashed backend. There
/// the programs end with the container.
const SCRIPT: &str =
    r#"trap '' QUIT; read -r line; read -r first </proc/1/comm; [ "$first" = postgres ] || kill -s "$0" 0"#;

/// The watchdog of one program. Dropping it ends the watch, and leaves the program alone.
#[derive(Debug)]
pub struct Watchdog(Child);

impl Watchdog {
    /// Watches over `command`, which must be started and waited for before the result is dropped.
    ///
    /// # Errors
    /// If the shell cannot be started.
    pub fn over(command: &mut Command) -> io::Result<Watchdog> {
        Watchdog::with_signal(command, "KILL")
    }

    /// Like [`Watchdog::over`], but asks for an immediate shutdown. A postmaster's children have process groups of their
    /// own, and one that waits for a `restore_command` would outlive a killed postmaster.
    ///
    /// # Errors
    /// If the shell cannot be started.
    pub fn over_postmaster(command: &mut Command) -> io::Result<Watchdog> {
        Watchdog::with_signal(command, "QUIT")
    }

    fn with_signal(command: &mut Command, signal: &str) -> io::Result<Watchdog> {
        let shell = Command::new("/bin/sh")
            .args(["-c", SCRIPT, signal])
            .env_clear()
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let watchdog = Watchdog(shell);
        command.process_group(watchdog.group());
        Ok(watchdog)
    }

    /// The program's process group. Its number is not reused while this value lives.
    pub fn group(&self) -> i32 {
        self.0.id().cast_signed()
    }

    /// Kills what is left of the program, as if this process had died.
    pub fn fire(&mut self) {
        // This closes the pipe first.
        let _gone = self.0.wait();
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if self.0.kill().is_ok() {
            let _reaped = self.0.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Read};

    #[test]
    fn a_closed_pipe_kills_the_children_of_a_program() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "(trap '' TERM; echo ready; sleep 60; echo survived) & wait"]);
        let mut watchdog = Watchdog::over(&mut command).unwrap();
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut text = String::new();
        output.read_line(&mut text).unwrap();
        watchdog.fire();
        output.read_to_string(&mut text).unwrap();
        assert_eq!(text, "ready\n");
        assert!(!child.wait().unwrap().success());
    }
}
