//! A server as other programs see it: its lock file, and the settings that make it private.

use std::path::Path;

/// The port of a private server. It only names the socket.
pub const PRIVATE_PORT: &str = "5432";

/// The settings of a server that is reached only through a socket in `directory`, and in which no extension runs its jobs.
pub fn private_settings(directory: &Path) -> [(&'static str, String); 5] {
    let sockets = pg_ha_model::sql::quote_identifier(&directory.to_string_lossy());
    [
        ("listen_addresses", String::new()),
        ("port", PRIVATE_PORT.to_owned()),
        ("unix_socket_directories", sockets),
        ("max_worker_processes", "0".to_owned()),
        ("autovacuum", "off".to_owned()),
    ]
}

/// A line of `postmaster.pid`, by its number.
#[derive(Debug, Clone, Copy)]
pub enum LockLine {
    /// The postmaster's process id.
    Process = 0,
    /// The data directory.
    DataDirectory = 1,
    /// The port.
    Port = 3,
    /// The first directory with a socket.
    SocketDirectory = 4,
    /// The first address on which it listens.
    Address = 5,
    /// Such as "starting", "ready" or "standby".
    Status = 7,
}

impl LockLine {
    /// None if the data directory has no lock file, or the line is empty.
    pub fn read(self, data: &Path) -> Option<String> {
        let bytes = std::fs::read(data.join("postmaster.pid")).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        Some(text.lines().nth(self as usize)?.trim().to_owned()).filter(|line| !line.is_empty())
    }
}

/// Whether a data directory's server accepts connections, according to its lock file.
pub fn is_ready(data: &Path) -> bool {
    LockLine::Status
        .read(data)
        .is_some_and(|status| status == "ready")
}
