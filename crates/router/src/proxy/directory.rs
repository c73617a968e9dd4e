//! Passwords that a directory keeps (LDAP, RADIUS). The router's own server checks each, by a login of its own.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pg_ha_routing::authentication::{Credentials, PasswordCheck};
use pg_ha_routing::startup::{self, Startup};
use pg_ha_routing::wire::{self, HEADER, SqlError};

use super::clear_password::{ClearPassword, Way};
use super::connection::Received;
use super::dial::{self, Encryption, closed, unreachable};
use super::mail::ClientEvent;
use super::peer::Address;
use super::server_tls::ServerTls;
use super::shared::Shared;

/// Each check takes one of the server's connections, for a client that is not authenticated yet.
const MAX_CHECKS: usize = 8;
const MAX_MESSAGE: usize = 64 << 10;
/// How often, and after what pause, a check is tried on a server that takes no connection.
const CHECK_ATTEMPTS: usize = 50;
const CHECK_AGAIN_AFTER: Duration = Duration::from_millis(200);
static CHECKS: AtomicUsize = AtomicUsize::new(0);

/// Starts a check, whose result goes to the client. False means that too many are under way.
pub(super) fn start(
    shared: &Arc<Shared>,
    way: Way,
    startup: &Startup,
    claimed: &Credentials,
    client: Address,
) -> bool {
    if CHECKS
        .try_update(Relaxed, Relaxed, |count| {
            (count < MAX_CHECKS).then_some(count + 1)
        })
        .is_err()
    {
        return false;
    }
    let hello = startup::startup_message(&[("user", &startup.user), ("database", &startup.database)]);
    let password = PasswordCheck::new(claimed);
    shared.spawn(move |shared| {
        let result = check(way, shared.host.config().server_port, hello, password);
        CHECKS.fetch_sub(1, Relaxed);
        shared.send(client, ClientEvent::Checked(result));
    });
    true
}

fn check(way: Way, port: u16, mut out: Vec<u8>, mut password: PasswordCheck) -> Result<(), SqlError> {
    let connection = dial::connect(&SocketAddr::new(way.address, port).into()).map_err(unreachable)?;
    let mode = if way.uses_tls {
        Encryption::Required
    } else {
        Encryption::Off
    };
    let mut connection = dial::encrypt(connection, mode, &ServerTls::default())?;
    loop {
        connection.send(&std::mem::take(&mut out)).map_err(|_| closed())?;
        match wire::message(&connection.input, MAX_MESSAGE)? {
            Some((tag, body)) => {
                if password.respond(tag, body, &mut out)? {
                    // What follows authentication is in the agent's verdict, and the console has no database.
                    _ = connection.send(b"X\0\0\0\x04");
                    while let Received::Bytes(_) = connection.fill_blocking() {}
                    return Ok(());
                }
                connection.consume(HEADER + body.len());
            }
            None => {
                let Received::Bytes(_) = connection.fill_blocking() else {
                    return Err(closed());
                };
            }
        }
    }
}

/// Asks the directory whether a password still holds. The client gets the result of a check that begins after this call.
pub(super) fn recheck(
    shared: &Arc<Shared>,
    password: &Arc<ClearPassword>,
    way: Way,
    database: &[u8],
    client: Address,
) {
    if !password.queue(client, way, database) {
        return;
    }
    let password = Arc::clone(password);
    shared.spawn(move |shared| {
        while let Some((way, database, clients)) = password.next_waiting() {
            let mut result = check_known(shared, &password, way, &database);
            for _ in 1..CHECK_ATTEMPTS {
                if !result
                    .as_ref()
                    .is_err_and(|error| ["53300", "57P03"].contains(&&*error.code))
                {
                    break;
                }
                std::thread::sleep(CHECK_AGAIN_AFTER);
                result = check_known(shared, &password, way, &database);
            }
            for client in clients {
                shared.send(client, ClientEvent::Checked(result.clone()));
            }
        }
    });
}

fn check_known(shared: &Shared, password: &ClearPassword, way: Way, database: &[u8]) -> Result<(), SqlError> {
    let hello = startup::startup_message(&[("user", &password.user), ("database", database)]);
    let port = shared.host.config().server_port;
    let turn = password.take_turn(None)?;
    check(way, port, hello, PasswordCheck::new(&password.credentials)).map_err(|error| turn.fail(None, error))
}
