//! Inheritance: the listening sockets of `pg_ha router` outlast its process, so that a restart refuses no connection.
//!
//! systemd keeps them in the unit's file descriptor store. Without it, the process keeps them while it runs its program again.

use std::io::{self, IoSlice};
use std::net::TcpListener;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use socket2::SockRef;

use crate::listeners::Listener;
use crate::system;

/// The process for which descriptors are meant, and how many systemd has passed, from [`FIRST_OF_SYSTEMD`] on.
const PROCESS: &str = "LISTEN_PID";
const COUNT: &str = "LISTEN_FDS";
const FIRST_OF_SYSTEMD: RawFd = 3;
/// The numbers of the descriptors that [`run_again`] has left open.
const NUMBERS: &str = "PG_HA_LISTEN_FDS";

/// The descriptors that these variables give to this process.
fn descriptors(pid: u32, variable: impl Fn(&str) -> Option<String>) -> Vec<RawFd> {
    if variable(PROCESS) != Some(pid.to_string()) {
        return Vec::new();
    }
    let count: u8 = variable(COUNT).and_then(|text| text.parse().ok()).unwrap_or(0);
    let mut all: Vec<RawFd> = (FIRST_OF_SYSTEMD..).take(count.into()).collect();
    for number in variable(NUMBERS)
        .unwrap_or_default()
        .split(',')
        .flat_map(str::parse)
    {
        if number >= FIRST_OF_SYSTEMD && !all.contains(&number) {
            all.push(number);
        }
    }
    all
}

/// The sockets of the last router. Called once, before the process listens itself.
pub(crate) fn take() -> Vec<Listener> {
    let numbers = descriptors(std::process::id(), |name| std::env::var(name).ok());
    let sockets = numbers.into_iter().filter_map(system::inherited_listener);
    sockets
        .map(|socket| Listener::from(TcpListener::from(socket)))
        .collect()
}

/// Whether systemd has passed sockets, and so has them too.
pub(crate) fn is_of_systemd() -> bool {
    std::env::var_os(COUNT).is_some()
}

/// Gives the sockets to systemd for the next router, and says that this one is ready. Returns whether there is a systemd
/// that listens.
pub(crate) fn store(listeners: &[Listener]) -> io::Result<bool> {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(false);
    };
    let address = match path.as_bytes() {
        [b'@', name @ ..] => UnixAddr::new_abstract(name)?,
        path => UnixAddr::new(path)?,
    };
    let sockets: Vec<RawFd> = listeners.iter().map(|it| it.socket().as_raw_fd()).collect();
    let sender = UnixDatagram::unbound()?;
    let text = [IoSlice::new(b"FDSTORE=1\nREADY=1")];
    let rights = [ControlMessage::ScmRights(&sockets)];
    sendmsg(
        sender.as_raw_fd(),
        &text,
        &rights,
        MsgFlags::empty(),
        Some(&address),
    )?;
    Ok(true)
}

/// The program that is now installed under the name with which this one was started.
fn program() -> Command {
    Command::new(std::env::args_os().next().unwrap_or_default())
}

/// Fails if [`run_again`] would leave the host without a router.
pub(crate) fn check_program() -> io::Result<()> {
    let status = program()
        .arg("--version")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(status.to_string()))
    }
}

/// Replaces this process with the installed program, which inherits the sockets. Returns only if that fails.
pub(crate) fn run_again(listeners: &[Listener]) -> io::Error {
    let mut numbers = Vec::new();
    for socket in listeners.iter().map(Listener::socket) {
        if let Err(error) = SockRef::from(&*socket).set_cloexec(false) {
            return error;
        }
        numbers.push(socket.as_raw_fd().to_string());
    }
    program()
        .args(std::env::args_os().skip(1))
        .env(PROCESS, std::process::id().to_string())
        .env(NUMBERS, numbers.join(","))
        .envs(is_of_systemd().then_some((COUNT, "0")))
        .exec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_process_takes_descriptors_and_each_once() {
        for (pid, count, numbers, wanted) in [
            ("7", "2", "", vec![3, 4]),
            ("7", "", "9,12", vec![9, 12]),
            ("7", "1", "3,2,x,9,9", vec![3, 9]),
            ("8", "2", "9", vec![]),
        ] {
            let variable = |name: &str| {
                Some(
                    match name {
                        PROCESS => pid,
                        COUNT => count,
                        _ => numbers,
                    }
                    .to_owned(),
                )
            };
            assert_eq!(descriptors(7, variable), wanted);
        }
    }
}
