//! The private server: the founder's data before the group exists, which only this container can reach.

use std::path::Path;
use std::process::Stdio;

use super::children::{self, Child};
use super::member::Member;
use super::{configuration, volume};
use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::host::server::Server;
use crate::terminal::error::{Error, Result};

/// Runs `work` while the server is up. It may restart the server, as an init script does that loads a library.
pub(super) fn run(
    member: &Member,
    server: &Server,
    sockets: &Path,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    server.write_container_settings(&settings(member, sockets))?;
    let mut postgres = server.postgres();
    let mut postmaster = Child::spawn(postgres.args(["-c", "listen_addresses="]).stdin(Stdio::null()))?;
    let result = wait_until_up(server, &mut postmaster).and_then(|()| work());
    let running = match postmaster.status() {
        None => Some(postmaster),
        Some(_) => volume::running_postmaster(server),
    };
    let status = running.map(Child::shut_down);
    result?;
    if status.is_some_and(|status| status != 0) {
        return Err(Error::new("the new server did not shut down cleanly"));
    }
    // Otherwise "pg_ha init" would copy some of them into pg_ha.conf, for good.
    server.write_container_settings("")
}

/// The private server's settings. They load no pg_ha. A coordinator's load no Citus either, since it has no shard
/// groups yet.
fn settings(member: &Member, sockets: &Path) -> String {
    let mut all = configuration::settings(member, sockets);
    if let Some(libraries) = member.settings.get("shared_preload_libraries") {
        let libraries: Vec<&str> = libraries
            .split(',')
            .filter(|name| name.trim() != "pg_ha" && !(member.loads_citus() && name.trim() == "citus"))
            .collect();
        all.set("shared_preload_libraries", &libraries.join(","));
    }
    all.set("listen_addresses", "");
    all.set("archive_mode", "off");
    all.set("wal_level", "logical");
    all.set("port", &member.address.port.to_string());
    all.text()
}

fn wait_until_up(server: &Server, postmaster: &mut Child) -> Result<()> {
    while !server.accepts_connections() {
        if postmaster.status().is_some() || children::stop_requests() > 0 {
            return Err(Error::new("could not start the server").hint("Its log is above."));
        }
        std::thread::sleep(children::TICK);
    }
    Ok(())
}

/// Connects as the superuser, to the database `postgres`.
pub(super) fn connect(member: &Member, server: &Server) -> Result<Connection> {
    let superuser = &member.superuser;
    let login = [
        ("user", superuser.name.as_str()),
        ("password", &superuser.password()?),
    ];
    let connection = Connection::open(&connection::with(&server.parameters("postgres")?, &login)?)?;
    connection.execute("SET log_statement = none", &[])?;
    Ok(connection)
}
