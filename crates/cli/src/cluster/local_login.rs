//! This user's login to a server on this machine.

use pg_ha_host::server::LockLine;
use pg_ha_model::Conninfo;

use super::connection::{self, Connection};
use super::session;
use crate::host::server::Server;
use crate::host::{container, machine};
use crate::terminal::error::{Error, Result};

/// The longest directory that leaves room for a socket's name in the 107 bytes of its address.
const MAX_SOCKET_DIRECTORY: usize = 107 - "/.s.PGSQL.65535".len();

pub(crate) trait LocalLogin {
    /// How this user reaches the running server: through its Unix socket if it has one.
    fn parameters(&self, database: &str) -> Result<Conninfo>;

    /// Connects as the role that is named after this user, or else as PGUSER or postgres.
    fn connect(&self, database: &str) -> Result<Connection>;
}

impl LocalLogin for Server {
    fn parameters(&self, database: &str) -> Result<Conninfo> {
        let listens = self
            .lock_line(LockLine::Address)
            .filter(|address| !["*", "0.0.0.0", "::"].contains(&address.as_str()));
        let host = self
            .lock_line(LockLine::SocketDirectory)
            .map(|directory| socket_host(self, directory))
            .or(listens)
            .unwrap_or_else(|| "localhost".to_owned());
        let port = self
            .lock_line(LockLine::Port)
            .ok_or_else(|| Error::new("the server is not running"))?;
        let user = std::env::var(container::SUPERUSER_VARIABLE).unwrap_or_else(|_| machine::account().name);
        let settings = [
            ("host", host.as_str()),
            ("hostaddr", ""),
            ("port", port.as_str()),
            ("dbname", database),
            ("user", &user),
            ("target_session_attrs", "any"),
        ];
        connection::with(&Conninfo::default(), &settings)
    }

    fn connect(&self, database: &str) -> Result<Connection> {
        let parameters = self.parameters(database)?;
        Connection::open(&parameters).or_else(|_| {
            let user = std::env::var("PGUSER").unwrap_or_else(|_| "postgres".to_owned());
            session::connect_or_ask(&mut connection::with(&parameters, &[("user", &user)])?)
        })
    }
}

/// The `host` for one of the server's `unix_socket_directories`. libpq takes a relative path for the name of a host.
fn socket_host(server: &Server, directory: String) -> String {
    if directory.starts_with(['/', '@']) {
        return directory;
    }
    let path = server.data_directory.join(&directory).display().to_string();
    if path.len() <= MAX_SOCKET_DIRECTORY && !path.contains(',') {
        return path;
    }
    // The server works in its data directory.
    format!(
        "/proc/{}/cwd/{directory}",
        server.process_id().unwrap_or_default()
    )
}
