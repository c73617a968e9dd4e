//! This server's certificates: installing the cluster's authority, renewing, and describing them.

pub(crate) mod key;

use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_tls::{Authority, Certificate, Files};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::{Value, json};

use super::events::{self, Severity};
use super::state_dir;
use crate::guc;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{self, config, encoding, parameter, server};

const LOCK: &str = "tls.lock";
/// The file of the state directory with the postmaster's start time and the certificate that it has loaded.
const LOADED: &str = "loaded-certificate";
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";
/// How long a session waits for another one that writes the files.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn files() -> Files {
    Files::find(server::data_directory(), state_dir::directory())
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
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "invalid name for a certificate: \"{name}\""
        )
        .hint("Pass host names or IP addresses."));
    }
    let _lock = state_dir::lock(LOCK, LOCK_TIMEOUT)?;
    let authority = match authority {
        Some(pem) => Authority::parse(pem).map_err(|error| {
            report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid certificate authority")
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
    if super::release::catalog_release() > Some(pg_ha_model::Release::PREVIOUS) {
        key::prepare_move()?;
    }
    let renewed = files().renew(&authority, &with_configured_names(names), now(), false);
    renewed.map_err(file_error)?;
    name_key().map(drop)
}

/// Makes `ssl_key_file` name this server's key. Returns whether a reload is needed, which also brings the next attempt.
pub(crate) fn name_key() -> SqlResult<bool> {
    let Some(value) = key::due_setting().filter(|_| !config::comes_from_command_line(c"ssl_key_file")) else {
        return Ok(false);
    };
    // The files may have the value already, or the owner's next one. A reload does not help if it has failed on them.
    let configured = config::read_files().values.remove(key::SETTING);
    if configured != server::setting(key::SETTING) {
        return Ok(false);
    }
    parameter::with_auto_conf_lock(|| key::write_setting(&value)).transpose()?;
    Ok(true)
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

/// Gives a postmaster that starts a certificate and a key with which it can. A copy of a data directory has no key.
pub(crate) fn repair_at_start() {
    repair_files().unwrap_or_else(Report::log);
    let Some(value) = key::due_setting() else { return };
    if config::comes_from_command_line(c"ssl_key_file") {
        return server::override_setting(key::SETTING, &value);
    }
    match key::write_setting(&value) {
        Ok(()) => config::reread_at_start(),
        Err(error) => error.log(),
    }
}

fn repair_files() -> SqlResult<()> {
    let mut files = files();
    if files.is_usable() {
        return Ok(());
    }
    let is_needed = key::is_managed() && configured_file(key::SETTING).is_some();
    if let Some(authority) = files.authority().ok().flatten() {
        if is_needed && server::setting(key::SETTING).as_deref() != Some(pg_ha_tls::SERVER_FILE) {
            files = files.with_key_apart().map_err(file_error)?;
        }
        files
            .renew(&authority, &guc::tls_names(), now(), true)
            .map_err(file_error)?;
        pgrx::log!("pg_ha: replaced this server's certificate, which was not usable");
    } else if is_needed && !files.repair(&guc::tls_names(), now()).map_err(file_error)? {
        pgrx::log!(
            "pg_ha: this server has neither its TLS key nor the authority; it has made a certificate that no client can verify"
        );
    }
    Ok(())
}

/// For `ha.tls_renew()`.
pub(crate) fn renew_now() -> SqlResult<()> {
    if renew(&[], true, LOCK_TIMEOUT)? {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this server has no certificate authority"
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

/// The file that a setting such as `ssl_cert_file` names, if `ssl` is on.
pub(crate) fn configured_file(setting: &str) -> Option<PathBuf> {
    let is_on = server::setting("ssl").as_deref() == Some("on");
    let file = server::setting(setting).filter(|file| is_on && !file.is_empty())?;
    Some(server::data_directory().join(encoding::os_string(&file)))
}

/// Keeps a copy of the user's certificate, which the postmaster has just loaded. Its file may change before the next
/// reload, or to one that cannot be loaded.
pub(crate) fn note_loaded() -> Result<(), state_dir::Error> {
    let Some(file) = configured_file("ssl_cert_file").filter(|file| *file != files().server_file()) else {
        return state_dir::remove(&state_dir::directory().join(LOADED));
    };
    let pem = std::fs::read(&file).map_err(state_dir::Error::io("read", &file))?;
    let pem = String::from_utf8_lossy(&pem);
    // The file may have the key too.
    let first = pem.split_once(BEGIN).and_then(|(_, rest)| rest.split_once(END));
    let first = first.map_or("", |(text, _)| text);
    let copy = format!("{}\n{BEGIN}{first}{END}\n", server::started_at());
    state_dir::write_sealed(&state_dir::ensure_directory()?.join(LOADED), copy.as_bytes())
}

/// What [`note_loaded`] has kept during this run of the server.
fn loaded() -> Option<Certificate> {
    let copy = state_dir::read_sealed(&state_dir::directory().join(LOADED)).ok()??;
    Certificate::parse(copy.strip_prefix(format!("{}\n", server::started_at()).as_bytes())?).ok()
}

/// A certificate that this server uses.
pub(crate) struct InUse {
    /// `server` or `root`.
    pub(crate) kind: &'static str,
    pub(crate) file: PathBuf,
    /// pg_ha keeps the file.
    pub(crate) managed: bool,
    /// The one that clients get. The error is a clause for a message.
    pub(crate) certificate: Result<Certificate, String>,
    /// The file no longer has that one.
    pub(crate) is_outdated: bool,
}

/// The server's certificate if `ssl` is on, and the root if there is one.
pub(crate) fn in_use() -> Vec<InUse> {
    let files = files();
    let root = Some(files.root_file()).filter(|file| file.exists());
    let read = |kind, file: PathBuf| {
        let managed = kind == "root" || file == files.server_file();
        let stored = std::fs::read(&file)
            .map_err(pg_ha_tls::Error::Io)
            .and_then(|pem| Certificate::parse(&pem))
            .map_err(|error| error.to_string());
        let loaded = (!managed).then(loaded).flatten();
        InUse {
            kind,
            managed,
            is_outdated: loaded.is_some() && loaded.as_ref() != stored.as_ref().ok(),
            certificate: loaded.map_or(stored, Ok),
            file,
        }
    };
    let own = configured_file("ssl_cert_file").map(|file| read("server", file));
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
