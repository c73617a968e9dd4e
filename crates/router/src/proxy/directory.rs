//! Passwords that a directory keeps (LDAP, RADIUS). The router's own server checks each, by a login of its own.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_router_api::topology::Member;
use pg_ha_routing::authentication::{Credentials, PasswordCheck};
use pg_ha_routing::startup::{self, Startup};
use pg_ha_routing::wire::{self, HEADER, SqlError};

use super::backend::{self, Encryption, closed, unreachable};
use super::connection::Received;
use super::shared::{Address, ClientEvent, Shared};

/// Each check takes one of the server's connections, for a client that is not authenticated yet.
const MAX_CHECKS: usize = 8;
const MAX_MESSAGE: usize = 64 << 10;
static CHECKS: AtomicUsize = AtomicUsize::new(0);

/// The connection to which `pg_hba.conf` applies the same method and options as to the client.
#[derive(Clone, Copy)]
pub(super) struct Way {
    pub(super) address: IpAddr,
    pub(super) uses_tls: bool,
}

/// Starts a check, whose result goes to the client. False means that too many are under way.
pub(super) fn start(
    shared: &Arc<Shared>,
    way: Way,
    startup: &Startup,
    claimed: &Credentials,
    client: Address,
) -> bool {
    if CHECKS
        .fetch_update(Relaxed, Relaxed, |count| {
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

pub(super) fn check(
    way: Way,
    port: u16,
    mut out: Vec<u8>,
    mut password: PasswordCheck,
) -> Result<(), SqlError> {
    let connection = backend::connect(&SocketAddr::new(way.address, port).into()).map_err(unreachable)?;
    let mode = if way.uses_tls {
        Encryption::Required
    } else {
        Encryption::Off
    };
    let mut connection = backend::encrypt(connection, mode, || {
        backend::client_tls(&Member::default(), true, None)
    })?;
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
