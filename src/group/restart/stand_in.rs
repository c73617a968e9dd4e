//! The stand-in: a process that answers on the Unix sockets while a restart in place or a rejoin has them closed.
//!
//! Debian's `pg_ctlcluster` reports a failed start if its last attempt finds no socket. So clients get "the database
//! system is starting up" without a gap, until the next postmaster replaces the sockets. The TCP port stays closed.

use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::pg::libpq::nonblocking::SocketInterest;
use crate::pg::{fork, server};

/// How long a client may take to send its startup packet, and the time between two looks at the sockets' files.
const INTERVAL: Duration = Duration::from_millis(100);

struct Socket {
    path: PathBuf,
    /// The inode of its file.
    inode: u64,
    listener: UnixListener,
}

impl Socket {
    fn listen(path: PathBuf) -> io::Result<Socket> {
        // The socket of a crashed server is removed; one that another process listens on is not.
        if UnixStream::connect(&path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            fs::remove_file(&path)?;
        }
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        // All that a client can get here is an error message.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777))?;
        let inode = fs::metadata(&path)?.ino();
        Ok(Socket {
            path,
            inode,
            listener,
        })
    }

    fn is_replaced(&self) -> bool {
        !fs::metadata(&self.path).is_ok_and(|found| found.ino() == self.inode)
    }
}

/// Starts it, unless the last one still answers. Called in the postmaster, while that has no sockets.
pub(crate) fn start() {
    let port = server::setting("port").unwrap_or_default();
    let directories = server::setting("unix_socket_directories").unwrap_or_default();
    let sockets: Vec<Socket> = directories
        .split(',')
        .map(|directory| Path::new(directory.trim().trim_matches('"')))
        .filter(|directory| directory.is_absolute())
        // The postmaster reports a socket that cannot be opened.
        .filter_map(|directory| Socket::listen(directory.join(format!(".s.PGSQL.{port}"))).ok())
        .collect();
    if !sockets.is_empty() {
        let kept: Vec<i32> = sockets.iter().map(|socket| socket.listener.as_raw_fd()).collect();
        let postmaster = std::process::id();
        fork::start_orphan(&kept, || serve(sockets, postmaster));
    }
}

fn serve(mut sockets: Vec<Socket>, postmaster: u32) {
    // One that has exited has no program, also before it is reaped.
    let program = format!("/proc/{postmaster}/exe");
    let is_gone = || fs::read_link(&program).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    while !sockets.is_empty() && !is_gone() {
        let interests = sockets
            .iter()
            .map(|it| (it.listener.as_raw_fd(), SocketInterest::Read));
        fork::wait_for_sockets(&interests.collect::<Vec<_>>(), INTERVAL);
        sockets.retain(|socket| {
            let is_replaced = socket.is_replaced();
            let waiting = std::iter::from_fn(|| socket.listener.accept().ok());
            for (client, _) in waiting.take(64) {
                let _client_is_gone = reject(client);
            }
            !is_replaced
        });
    }
    for socket in sockets.iter().filter(|socket| !socket.is_replaced()) {
        let _removed_by_the_next_postmaster = fs::remove_file(&socket.path);
    }
}

/// Sends an ErrorResponse with SQLSTATE 57P03, as the postmaster does while it starts.
fn reject(mut client: UnixStream) -> io::Result<()> {
    const FIELDS: &[u8] = b"SFATAL\0VFATAL\0C57P03\0Mthe database system is starting up\0\
        Dpg_ha is restarting, rewinding or re-cloning this server so that it can rejoin its group.\0\0";
    client.set_read_timeout(Some(INTERVAL))?;
    let _startup_packet = client.read(&mut [0; 10_000])?;
    let length = (FIELDS.len() as u32 + 4).to_be_bytes();
    client.write_all(&[b"E", &length[..], FIELDS].concat())
}
