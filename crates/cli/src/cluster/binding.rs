//! Channel binding: the only login of the command to an unverified server on another host, unless the user waives it.

use pg_ha_model::conninfo::{BINDING, Conninfo, Protection, WAIVER};

use crate::host::machine;
use crate::terminal::error::Error;

/// libpq's words if a server fails these options. They have no code, and the command's libpq always speaks English.
const REFUSALS: [&str; 3] = [
    "channel binding required",
    "channel binding is required",
    "server does not support SSL",
];

/// The options that a connection needs further. `effective` has those of libpq's environment and service file too.
pub(super) fn options(effective: &Conninfo) -> Vec<(&'static str, &'static str)> {
    if effective.protection() != Protection::Missing || is_own_address(effective) {
        return Vec::new();
    }
    required(effective)
}

/// The options that make these parameters require it.
pub(crate) fn required(parameters: &Conninfo) -> Vec<(&'static str, &'static str)> {
    let mut options = BINDING.to_vec();
    // Encryption by GSSAPI would take the place of TLS.
    options.push(("gssencmode", "disable"));
    // With the new `sslmode`, an unrelated root certificate in the home directory would reject the server.
    if parameters.get("sslmode") != Some("require") && parameters.get("sslrootcert").is_none() {
        options.push(("sslrootcert", "/dev/null/none"));
    }
    options
}

/// A name does not count, since it may resolve differently when libpq asks.
fn is_own_address(parameters: &Conninfo) -> bool {
    let address = parameters.get("hostaddr").filter(|address| !address.is_empty());
    let address = address.or(parameters.get("host")).unwrap_or_default().parse();
    address
        .is_ok_and(|address: std::net::IpAddr| machine::interfaces().iter().any(|(own, _)| *own == address))
}

/// The option for a login to a member whose group protects not even the nodes' own password.
pub(crate) fn waiver_of(link: &Conninfo) -> Option<(&'static str, &'static str)> {
    link.protection().is_open().then_some(WAIVER)
}

/// Whether a login that has required channel binding has failed for that reason.
pub(crate) fn is_refusal(error: &Error) -> bool {
    REFUSALS.iter().any(|words| error.message.contains(words))
}

/// Adds what to do to such an error.
pub(super) fn explain(error: Error) -> Error {
    error
        .detail(
            "The server is not verified, so the command logs in only by SCRAM with channel binding. The password was not \
             sent.",
        )
        .hint(
            "Add sslmode=verify-full and sslrootcert to the connection string. If you trust the network, add \
             channel_binding=disable instead, or set PGCHANNELBINDING=disable.",
        )
}
