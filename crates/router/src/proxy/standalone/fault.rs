//! Faults: what a failed connection says about an address, in words that help to correct it.

use std::time::Duration;

use pg_ha_model::TooOld;
use pg_ha_model::marker::TOO_OLD;
use pg_ha_router_api::backend::MARKER;
use pg_ha_router_api::config::Config;
use pg_ha_router_api::topology::Member;
use pg_ha_routing::authentication;
use pg_ha_routing::discovery::Fault;
use pg_ha_routing::wire::SqlError;

use crate::proxy::connection::Received;
use crate::proxy::dial::{self, Encryption, closed, unreachable};
use crate::proxy::opener;
use crate::proxy::server_tls::ServerTls;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// GSSENCRequest. Each server answers it with one byte, and logs nothing if the connection then ends.
const PROBE: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];
/// OpenSSL's reason, which it never translates.
const UNVERIFIED: &str = "certificate verify failed";
const OWN_PORT_HINT: &str = "Give --from the members' own ports, which are 5432 by default.";

fn unfit(message: &str, hint: &str) -> (Fault, SqlError) {
    (Fault::Unfit, SqlError::new("55000", message).hint(hint))
}

pub(super) fn no_view() -> (Fault, SqlError) {
    (
        Fault::Down,
        SqlError::new("57P03", "the server's controller has not started"),
    )
}

/// For the error of a login.
pub(super) fn classify(member: &Member, is_primary: bool, error: SqlError) -> (Fault, SqlError) {
    let says = |words: &str| error.message.contains(words);
    match &*error.code {
        // The value is out of range, or the library has no such setting.
        "22023" | "42602" | "42704" if says(MARKER) => (
            Fault::Unfit,
            opener::too_old(&TooOld::without_version("the server")),
        ),
        "55000" if says(TOO_OLD) => (Fault::Unfit, error),
        "55P02" | "08P01" if says(MARKER) => unfit("that is a router or pooler, not a server", OWN_PORT_HINT),
        "55000" if error == opener::no_extension() => unfit(
            "the server is a PostgreSQL without pg_ha",
            "Give --from the members of a group. Their \"shared_preload_libraries\" has pg_ha.",
        ),
        // It may be an impostor, so the other addresses are tried. A known primary just has another method for this role.
        "55000" if error == authentication::unbound(true) && !is_primary => (Fault::Unfit, error),
        "08001" if says(UNVERIFIED) || error == dial::wrong_name() => unfit(
            "the server's certificate could not be verified",
            "Check \"sslrootcert\" in --from, and that the certificate names this host.",
        ),
        "08001" if error == dial::no_encryption() => unfit(
            "the server does not support SSL, but \"sslmode\" requires it",
            "Run \"pg_ha tls enable\" on a member.",
        ),
        "08001" if dial::resolve(member, member.port).is_err() => (Fault::Unresolved, error),
        code if code.starts_with("08") || code.starts_with("57") => (Fault::Down, error),
        _ => (Fault::Refused, error),
    }
}

/// Finds out without a login whether a PostgreSQL server answers.
pub(super) fn probe(member: &Member) -> Result<(), (Fault, SqlError)> {
    let addresses = dial::server_addresses(member);
    let mut connected = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for address in addresses.map_err(|error| (Fault::Unresolved, unreachable(error)))? {
        connected = connected.or_else(|_| dial::connect(&address));
    }
    let mut connection = connected.map_err(|error| (Fault::Down, unreachable(error)))?;
    let tls = ServerTls::of(member, &Config::default());
    // A proxy for such connections may understand nothing else.
    if tls.is_direct() {
        let encrypted = dial::encrypt(connection, Encryption::Required, &tls);
        return encrypted
            .map(drop)
            .map_err(|error| classify(member, false, error));
    }
    let is_sent =
        connection.socket().set_read_timeout(Some(PROBE_TIMEOUT)).is_ok() && connection.send(&PROBE).is_ok();
    if !(is_sent && matches!(connection.fill_blocking(), Received::Bytes(_))) {
        return Err((Fault::Down, closed()));
    }
    match connection.input[..] {
        // The error of a server that could not start a process.
        [b'G' | b'N'] | [b'E', ..] => Ok(()),
        _ => Err(unfit("that is not a PostgreSQL server", OWN_PORT_HINT)),
    }
}
