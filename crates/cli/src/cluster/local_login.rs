//! This user's login to a server on this machine.

use pg_ha_model::Conninfo;

use super::connection::{self, Connection};
use super::session;
use crate::host::server::Server;
use crate::host::{container, machine};
use crate::terminal::error::{Error, Result};

pub(crate) trait LocalLogin {
    /// How this user reaches the running server: through its Unix socket if it has one.
    fn parameters(&self, database: &str) -> Result<Conninfo>;

    /// Connects as the role that is named after this user, or else as PGUSER or postgres.
    fn connect(&self, database: &str) -> Result<Connection>;
}

impl LocalLogin for Server {
    fn parameters(&self, database: &str) -> Result<Conninfo> {
        let listens = self
            .pid_file_line(5)
            .filter(|address| !["*", "0.0.0.0", "::"].contains(&address.as_str()));
        let host = self
            .pid_file_line(4)
            .or(listens)
            .unwrap_or_else(|| "localhost".to_owned());
        let port = self
            .pid_file_line(3)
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
