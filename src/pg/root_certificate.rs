//! The root certificate for connection strings that verify their server and name no `sslrootcert`.
//!
//! All nodes share their connection strings, but each has the file in a place of its own. `PGSSLROOTCERT` would also
//! change the connections of other extensions.

use std::path::PathBuf;
use std::sync::OnceLock;

use pg_ha_model::conninfo::{Conninfo, ConninfoError};
use pg_ha_model::raw_text;

use super::server;

/// Set in the postmaster and inherited by its children.
static FILE: OnceLock<PathBuf> = OnceLock::new();

/// Says where the file is or will be. Called once, in `_PG_init`.
pub(crate) fn register(file: PathBuf) {
    FILE.get_or_init(|| file);
}

/// The file's path, if it exists.
pub(crate) fn path() -> Option<String> {
    let file = FILE.get().filter(|file| file.exists())?;
    Some(raw_text::decode(file.as_os_str().as_encoded_bytes()))
}

/// Whether the administrator has given this server a certificate in place of pg_ha's. The other nodes then get such
/// certificates too, which the root cannot verify.
fn is_superseded() -> bool {
    server::setting("ssl_cert_file").is_some_and(|file| file != pg_ha_tls::SERVER_FILE)
        && server::setting("ssl").is_some_and(|value| value == "on")
}

/// Adds the file to the parameters of a connection that this server is about to make.
pub(crate) fn add_to(conninfo: &mut Conninfo) -> Result<(), ConninfoError> {
    match (conninfo.verifies() && conninfo.get("sslrootcert").is_none())
        .then(path)
        .flatten()
    {
        Some(_) if is_superseded() => {
            conninfo.stop_verifying();
            Ok(())
        }
        Some(file) => conninfo.set("sslrootcert", &file),
        None => Ok(()),
    }
}

/// The parameters as [`add_to`] leaves them.
pub(crate) fn completed(conninfo: &Conninfo) -> Conninfo {
    let mut completed = conninfo.clone();
    // Only a zero byte is an error, and no path has one.
    _ = add_to(&mut completed);
    completed
}
