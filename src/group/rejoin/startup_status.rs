//! The status that a rejoining server shows to the programs that started it, before the postmaster opens its sockets.
//!
//! Debian's `pg_ctlcluster` reports a failure when the Unix socket is gone for five seconds, and `pg_ctl` when the server
//! is not up after a minute. So a rejoin answers on the Unix sockets with "the database system is starting up", and a long
//! one sets the status in `postmaster.pid` of a standby that accepts no connections yet. The TCP port stays closed.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::pg::{postmaster, server};

/// Half of the default timeout of `pg_ctl`.
const REPORT_STARTED_AFTER: Duration = Duration::from_secs(30);
/// How long a client may take to send its startup packet.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(100);

/// Listens until it is dropped.
pub(super) struct Listening {
    sockets: Vec<(PathBuf, UnixListener)>,
    /// None once the status has been set.
    report_started_at: Option<Instant>,
}

impl Listening {
    pub(super) fn start() -> Self {
        let port = server::setting("port").unwrap_or_default();
        let directories = server::setting("unix_socket_directories").unwrap_or_default();
        let sockets = directories
            .split(',')
            .map(|directory| Path::new(directory.trim().trim_matches('"')))
            .filter(|directory| directory.is_absolute())
            // A socket that cannot be opened does not stop the rejoin; the postmaster reports it later.
            .filter_map(|directory| listen(directory.join(format!(".s.PGSQL.{port}"))).ok())
            .collect();
        Listening {
            sockets,
            report_started_at: Some(Instant::now() + REPORT_STARTED_AFTER),
        }
    }

    /// Answers the clients that are waiting.
    pub(super) fn serve(&mut self) {
        for (_, listener) in &self.sockets {
            if let Ok((client, _)) = listener.accept() {
                let _client_is_gone = reject(client);
            }
        }
        if self
            .report_started_at
            .take_if(|at| *at <= Instant::now())
            .is_some()
        {
            postmaster::report_started_as_standby();
        }
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        for (path, _) in &self.sockets {
            let _replaced_by_the_postmaster = fs::remove_file(path);
        }
    }
}

fn listen(path: PathBuf) -> io::Result<(PathBuf, UnixListener)> {
    // The socket of a crashed server is removed; one that another server listens on is not.
    if UnixStream::connect(&path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
        fs::remove_file(&path)?;
    }
    let listener = UnixListener::bind(&path)?;
    listener.set_nonblocking(true)?;
    // All that a client can get here is an error message.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o777))?;
    Ok((path, listener))
}

/// Sends an ErrorResponse with SQLSTATE 57P03, as the postmaster does while it starts.
fn reject(mut client: UnixStream) -> io::Result<()> {
    const FIELDS: &[u8] = b"SFATAL\0VFATAL\0C57P03\0Mthe database system is starting up\0\
        Dpg_ha is rewinding or re-cloning this server so that it can rejoin its group.\0\0";
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    let _startup_packet = client.read(&mut [0; 10_000])?;
    let length = (FIELDS.len() as u32 + 4).to_be_bytes();
    client.write_all(&[b"E", &length[..], FIELDS].concat())
}
