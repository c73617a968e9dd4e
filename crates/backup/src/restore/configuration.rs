//! The configuration of a restored server: that of the backup, without what ties it to the original server, its group
//! and its archive. Such lines become comments.

use std::path::{Component, Path};

use fs_err as fs;
use nix::unistd::{AccessFlags, access};
use pg_ha_backup_policy::config::NO_WORKERS;
use pg_ha_model::include::{Include, MAX_DEPTH};
use pg_ha_model::{auto_conf, raw_text};
use pg_ha_tls::SERVER_FILE;

use crate::config_files::{DISABLED, SAVED};
use crate::error::Result;
use crate::files;
use crate::progress::Progress;
use crate::recovery::server;

/// The settings whose names begin with one of these are turned off.
const ORIGINAL_ONLY: &[&str] = &[
    "archive_",
    "cluster_name",
    "data_directory",
    "external_pid_file",
    "ha.http",
    "ha.node_name",
    "ha.restart_command",
    "ha.role_change_command",
    "ha.router",
    "ha.state_directory",
    "hba_file",
    "hosts_file",
    "ident_file",
    "listen_addresses",
    "port",
    "primary_",
    "promote_trigger_file",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "recovery_target",
    "restore_command",
    "synchronized_standby_slots",
    "synchronous_standby_names",
    pg_ha_model::preload::START_FENCE_SETTING,
];

/// For a backup without configuration files: one of another tool's, or of release 0.2.0 on Debian.
pub(super) const MINIMAL: &str = "shared_preload_libraries = 'pg_ha'\nwal_level = logical\ntrack_commit_timestamp = on\n\
                       max_prepared_transactions = 200\n";
const MINIMAL_HBA: &str = "local all all peer\nhost all all samehost scram-sha-256\n";

/// The settings that name TLS files. A certificate fits only its own key, so those two are replaced together.
const TLS_FILES: [&[&str]; 4] = [
    &["ssl_cert_file", "ssl_key_file"],
    &["ssl_ca_file"],
    &["ssl_crl_file"],
    &["ssl_dh_params_file"],
];

fn is_usable_socket_directory(directory: &str) -> bool {
    let directory = directory.trim().trim_matches('"');
    directory.is_empty() || directory.starts_with('@') || access(directory, AccessFlags::W_OK).is_ok()
}

/// Whether this host has the file that a setting names. A relative path may have led out of the original's data directory.
fn is_here(data: &Path, name: &str) -> bool {
    server::configured(data, name).is_some_and(|path| access(&data.join(path), AccessFlags::R_OK).is_ok())
}

/// Whether the server would have the owner's certificate, but not its key.
fn lacks_own_key(data: &Path) -> bool {
    let has = |name| data.join(SAVED).join(name).exists() || is_here(data, name);
    server::configured(data, "ssl").as_deref() == Some("on")
        && server::configured(data, "ssl_cert_file").as_deref() != Some(SERVER_FILE)
        && has("ssl_cert_file")
        && !has("ssl_key_file")
}

/// Whether a path stays within the directory that it is relative to.
fn is_below(path: &str) -> bool {
    let mut parts = Path::new(path).components();
    parts.all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// Takes the backup's copies of the TLS files that this host lacks. Returns their settings with the new values.
fn restore_tls_files(data: &Path, progress: &Progress) -> Result<Vec<(&'static str, String)>> {
    let mut changed = Vec::new();
    for settings in TLS_FILES {
        if settings.contains(&"ssl_key_file") && lacks_own_key(data) {
            let file = server::configured(data, "ssl_key_file").unwrap_or_default();
            progress.step(&format!(
                "warning: this host lacks the TLS key \"{file}\"; the server gets a certificate that no client can verify"
            ));
            // The library makes the files when the server starts.
            changed.extend(settings.iter().map(|name| (*name, SERVER_FILE.to_owned())));
            continue;
        }
        let saved = settings
            .iter()
            .filter(|name| data.join(SAVED).join(name).exists());
        if saved.clone().all(|name| is_here(data, name)) {
            continue;
        }
        for name in saved.collect::<Vec<_>>() {
            let file = format!("restored_{name}");
            progress.step(&format!("taking {name} from the backup, as \"{file}\""));
            files::write_durably(&data.join(&file), &fs::read(data.join(SAVED).join(name))?)?;
            changed.push((*name, file));
        }
    }
    Ok(changed)
}

pub(super) fn rewrite(data: &Path, port: u16, progress: &Progress) -> Result<()> {
    for (name, content) in [
        ("postgresql.conf", MINIMAL),
        ("pg_hba.conf", MINIMAL_HBA),
        ("pg_ident.conf", ""),
    ] {
        if !data.join(name).exists() {
            progress.step(&format!("the backup has no {name}; writing a minimal one"));
            files::write_durably(&data.join(name), content.as_bytes())?;
        }
    }
    let main = data.join("postgresql.conf");
    let tls = restore_tls_files(data, progress)?;
    let replaced: Vec<&str> = tls.iter().map(|(name, _)| *name).collect();
    clean(&main, 0, &replaced, progress)?;
    let last = data.join("postgresql.auto.conf");
    clean(&last, 0, &replaced, progress)?;
    // The original's value stays in front of it, for "pg_ha init".
    let no_workers = auto_conf::change("", &[(NO_WORKERS.0, Some(NO_WORKERS.1))]);
    let settings = files::if_exists(fs::read(&last))?.unwrap_or_default();
    files::write_durably(&last, &[&settings, no_workers.as_bytes()].concat())?;
    // At the top, so that whatever is configured later takes precedence.
    let mut own = format!("# Set by pg_ha restore.\nport = {port}\n");
    own.extend(tls.iter().map(|(name, file)| format!("{name} = '{file}'\n")));
    let sockets = server::configured(data, "unix_socket_directories").unwrap_or_default();
    if !sockets.split(',').all(is_usable_socket_directory) {
        own.push_str("unix_socket_directories = '/tmp'\n");
    }
    files::write_durably(&main, &[own.as_bytes(), b"\n", &fs::read(&main)?].concat())
}

/// Rewrites a file and those that it includes. The `replaced` settings are turned off too.
fn clean(path: &Path, depth: usize, replaced: &[&str], progress: &Progress) -> Result<()> {
    let Some(content) = files::if_exists(fs::read(path))?.filter(|_| depth <= MAX_DEPTH) else {
        return Ok(());
    };
    let mut cleaned = String::new();
    for line in raw_text::decode(&content).lines() {
        let (name, value) = auto_conf::assignment(line);
        let keep = match Include::new(&name, &value) {
            Some(included) => include(path, &included, depth, replaced, progress)?,
            None if name == "unix_socket_directories" => value.split(',').all(is_usable_socket_directory),
            None if name == "log_directory" || name == "log_filename" => is_below(&value),
            None => !ORIGINAL_ONLY
                .iter()
                .chain(replaced)
                .any(|prefix| name.starts_with(prefix)),
        };
        cleaned.extend([if keep { "" } else { DISABLED }, line, "\n"]);
    }
    files::write_durably(path, &raw_text::encode(&cleaned))
}

/// Rewrites an included file or directory. False if it is not part of the backup: it may then be another server's.
fn include(
    from: &Path,
    included: &Include,
    depth: usize,
    replaced: &[&str],
    progress: &Progress,
) -> Result<bool> {
    let name = &included.name;
    let path = included.path(from);
    if !is_below(name) || !path.exists() || path.is_symlink() {
        progress.step(&format!(
            "\"{name}\" is not in the backup; the configuration no longer includes it"
        ));
        return Ok(false);
    }
    for file in included.files(from, files::names)? {
        clean(&file, depth + 1, replaced, progress)?;
    }
    Ok(true)
}
