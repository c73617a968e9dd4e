//! What the set-up commands and `pg_ha tls` share: a server's TLS settings, and the way of the authority's key.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use pg_ha_tls::{Authority, SERVER_FILE};

use super::connection::Connection;
use super::superuser;
use crate::host::machine;
use crate::terminal::error::{Context, Result};

/// The settings with which a server uses its certificate, in the order in which to set them. A server whose key has
/// a directory of its own needs that file's path as the second.
pub(crate) const SETTINGS: [(&str, &str); 3] = [
    ("ssl_cert_file", SERVER_FILE),
    ("ssl_key_file", SERVER_FILE),
    ("ssl", "on"),
];

/// The certificate of a running server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertificateKind {
    /// `ssl` is off, or the extension is too old to tell.
    None,
    /// One that the user has supplied.
    Custom,
    Managed,
}

/// The Unix time in seconds.
pub(crate) fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs().cast_signed())
}

pub(crate) fn new_authority() -> Result<Authority> {
    Authority::generate(now()).context(|| "could not make a certificate authority".to_owned())
}

pub(crate) fn kind(connection: &Connection) -> Result<CertificateKind> {
    // A standby or witness can join a group whose catalog is outdated.
    if !super::release::stored_catalog_has(connection, "status_tls")? {
        return Ok(CertificateKind::None);
    }
    let managed = connection.value("SELECT managed FROM ha.status_tls WHERE kind = 'server'", &[])?;
    Ok(match managed.as_deref() {
        None => CertificateKind::None,
        Some("t") => CertificateKind::Managed,
        Some(_) => CertificateKind::Custom,
    })
}

/// Whether a member keeps its key in its data directory, as it does until the catalog of `Release::PREVIOUS` is updated.
pub(crate) fn has_key_in_data(connection: &Connection) -> Result<bool> {
    let sql = "SELECT WHERE encode(pg_read_binary_file($1, 0, 65536, true), 'escape') LIKE '%PRIVATE KEY%'";
    connection.exists(sql, &[&SERVER_FILE])
}

/// [`SETTINGS`] for a running member that has been given its certificate, with the place of its key.
pub(crate) fn settings_of(connection: &Connection) -> Result<[(&'static str, String); 3]> {
    let sql = "SELECT current_setting('data_directory') AS data, authority_file FROM ha.status_tls WHERE kind = 'root'";
    let mut key = SERVER_FILE.to_owned();
    for row in connection.query(sql, &[])?.iter() {
        let state = Path::new(row.text("authority_file")).with_file_name("");
        for directory in pg_ha_tls::key_directories(Path::new(row.text("data")), &state)
            .iter()
            .rev()
        {
            let file = directory.join(pg_ha_tls::KEY_NAME).display().to_string();
            if connection.exists("SELECT FROM pg_stat_file($1, true) WHERE size > 0", &[&file])? {
                key = file;
            }
        }
    }
    Ok(SETTINGS.map(|(name, value)| (name, if name == "ssl_key_file" { &key } else { value }.to_owned())))
}

/// A superuser's connection to the same server that nobody can read or sit in the middle of. None if this one stays on
/// the machine.
pub(crate) fn protect(connection: &Connection) -> Result<Option<Connection>> {
    let host = connection.host();
    if host.starts_with(['/', '@']) || machine::is_loopback(&host) {
        return Ok(None);
    }
    // Channel binding proves that the other end of the TLS connection knows the password. It needs no root
    // certificate, and libpq must not take an unrelated one from the home directory.
    let bound = [
        ("sslmode", "require"),
        ("channel_binding", "require"),
        ("sslrootcert", "/dev/null/none"),
    ];
    let verifies = connection
        .parameter("sslmode")
        .is_some_and(|mode| mode.starts_with("verify"));
    let protected = connection
        .again_with(if verifies { &[] } else { &bound })
        .map_err(|error| {
            error.hint(
                "The authority's key travels only to a verified server. Log in with a SCRAM password, or add \
             sslmode=verify-full and sslrootcert to the connection string.",
            )
        })?;
    superuser::require(&protected)?;
    Ok(Some(protected))
}

/// The member's authority, unless it is missing or damaged. The connection must be [protected](protect).
pub(crate) fn read_authority(connection: &Connection) -> Result<Option<Authority>> {
    let sql = "SELECT encode(pg_read_binary_file(authority_file, 0, 65536, true), 'escape') FROM ha.status_tls \
                WHERE kind = 'root'";
    Ok(connection
        .value(sql, &[])?
        .and_then(|pem| Authority::parse(&pem).ok()))
}
