//! This server's certificates: installing the cluster's authority, renewing, and describing them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_tls::{Authority, Certificate, Files};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::{Value, json};

use super::events::{self, Severity};
use super::state_dir;
use crate::guc;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{self, encoding, server};

const LOCK: &str = "tls.lock";
/// How long a session waits for another one that writes the files.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn files() -> Files {
    Files {
        data_directory: server::data_directory(),
        state_directory: state_dir::directory(),
    }
}

/// The Unix time in seconds.
pub(crate) fn now() -> i64 {
    pg::unix_time(pg::now()) / 1_000_000
}

fn file_error(error: pg_ha_tls::Error) -> Report {
    let (code, hint) = match error {
        pg_ha_tls::Error::Io(_) => (
            Code::ERRCODE_IO_ERROR,
            "Check the free space and the permissions of the state directory.",
        ),
        _ => (
            Code::ERRCODE_DATA_CORRUPTED,
            "Run \"pg_ha tls enable\", which takes the authority from another member.",
        ),
    };
    Report::new(code, error.to_string()).hint(hint)
}

fn with_configured_names(names: &[String]) -> Vec<String> {
    [names, &guc::tls_names()].concat()
}

/// Stores an authority, or a new one, and issues this server's certificate.
pub(crate) fn install(names: &[String], authority: Option<&str>) -> SqlResult<()> {
    if let Some(name) = names.iter().find(|name| !pg_ha_tls::is_valid_name(name)) {
        return Err(Report::new(
            Code::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("invalid name for a certificate: \"{name}\""),
        )
        .hint("Pass host names or IP addresses."));
    }
    let _lock = state_dir::lock(LOCK, LOCK_TIMEOUT)?;
    let authority = match authority {
        Some(pem) => Authority::parse(pem).map_err(|error| {
            Report::new(
                Code::ERRCODE_INVALID_PARAMETER_VALUE,
                "invalid certificate authority",
            )
            .detail(sentence(&error.to_string()))
            .hint("Pass the text of authority.pem in another member's state directory.")
        })?,
        // A repeated call must not replace the authority that the other nodes trust.
        None => match files().authority() {
            Ok(Some(present)) => present,
            Ok(None) | Err(pg_ha_tls::Error::Damaged { .. }) => {
                Authority::generate(now()).map_err(file_error)?
            }
            Err(error) => return Err(file_error(error)),
        },
    };
    files().store(&authority).map_err(file_error)?;
    let renewed = files().renew(&authority, &with_configured_names(names), now(), false);
    renewed.map(drop).map_err(file_error)
}

/// Renews this server's certificate if that is due, or `at_once`. Returns whether it did, and a reload is needed.
pub(crate) fn renew(names: &[String], at_once: bool, lock_timeout: Duration) -> SqlResult<bool> {
    let files = files();
    if !files.authority_file().exists() {
        return Ok(false);
    }
    let _lock = state_dir::lock(LOCK, lock_timeout)?;
    let Some(authority) = files.authority().map_err(file_error)? else {
        return Ok(false);
    };
    let renewed = files.renew(&authority, &with_configured_names(names), now(), at_once);
    let Some(reason) = renewed.map_err(file_error)? else {
        return Ok(false);
    };
    let message = format!("this server's certificate was renewed, because {reason}");
    events::record("certificate_renewed", Severity::Info, &message, json!({}));
    Ok(true)
}

/// Replaces a certificate with which the postmaster could not start. Without the authority that error follows.
pub(crate) fn repair_at_start() {
    let files = files();
    if let Some(authority) = files.authority().ok().flatten().filter(|_| !files.is_usable()) {
        match files.renew(&authority, &guc::tls_names(), now(), true) {
            Ok(_) => pgrx::log!("pg_ha: replaced this server's certificate, which was not usable"),
            Err(error) => file_error(error).log(),
        }
    }
}

/// For `ha.tls_renew()`.
pub(crate) fn renew_now() -> SqlResult<()> {
    if renew(&[], true, LOCK_TIMEOUT)? {
        return Ok(());
    }
    Err(Report::new(
        Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this server has no certificate authority",
    )
    .detail(format!(
        "File \"{}\" does not exist.",
        shown(&files().authority_file())
    ))
    .hint("pg_ha renews only the certificates that it has made. \"pg_ha tls enable\" makes them."))
}

fn shown(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// A certificate that this server uses.
pub(crate) struct InUse {
    /// `server` or `root`.
    pub(crate) kind: &'static str,
    pub(crate) file: PathBuf,
    /// pg_ha keeps the file.
    pub(crate) managed: bool,
    /// The error is a clause for a message.
    pub(crate) certificate: Result<Certificate, String>,
}

/// The server's certificate if `ssl` is on, and the root if there is one.
pub(crate) fn in_use() -> Vec<InUse> {
    let files = files();
    let configured =
        server::setting("ssl_cert_file").filter(|_| server::setting("ssl").as_deref() == Some("on"));
    let own = configured.map(|file| server::data_directory().join(encoding::os_string(&file)));
    let root = Some(files.root_file()).filter(|file| file.exists());
    let read = |kind, file: PathBuf| InUse {
        kind,
        managed: kind == "root" || file == files.server_file(),
        certificate: std::fs::read(&file)
            .map_err(pg_ha_tls::Error::Io)
            .and_then(|pem| Certificate::parse(&pem))
            .map_err(|error| error.to_string()),
        file,
    };
    let own = own.map(|file| read("server", file));
    own.into_iter()
        .chain(root.map(|file| read("root", file)))
        .collect()
}

/// The rows of `ha.status_tls`.
pub(crate) fn rows() -> Vec<Value> {
    let row = |used: InUse| {
        let certificate = used.certificate.as_ref().ok();
        let is_public = used.kind == "root" && certificate.is_some();
        json!({
            "kind": used.kind,
            "file": shown(&used.file),
            "authority_file": is_public.then(|| shown(&files().authority_file())),
            "managed": used.managed,
            "issuer": certificate.map(|certificate| &certificate.issuer),
            "names": certificate.map(|certificate| &certificate.names),
            "not_before": certificate.map(|certificate| certificate.not_before),
            "not_after": certificate.map(|certificate| certificate.not_after),
            "pem": is_public.then(|| std::fs::read_to_string(&used.file).ok()).flatten(),
        })
    };
    in_use().into_iter().map(row).collect()
}
