//! The configuration of a restored server: that of the backup, without what ties it to the original server, its group
//! and its archive. Such lines become comments.

use std::path::{Component, Path};

use fs_err as fs;
use nix::unistd::{AccessFlags, access};
use pg_ha_model::{auto_conf, raw_text};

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
];

/// For a backup of a server whose configuration is outside its data directory, as on Debian.
const MINIMAL: &str = "shared_preload_libraries = 'pg_ha'\nwal_level = logical\ntrack_commit_timestamp = on\n\
                       max_prepared_transactions = 200\n";
const MINIMAL_HBA: &str = "local all all peer\nhost all all samehost scram-sha-256\n";

/// PostgreSQL's own limit for nested includes.
const MAX_DEPTH: usize = 10;

fn is_usable_socket_directory(directory: &str) -> bool {
    let directory = directory.trim().trim_matches('"');
    directory.is_empty() || directory.starts_with('@') || access(directory, AccessFlags::W_OK).is_ok()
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
    clean(&main, 0, progress)?;
    clean(&data.join("postgresql.auto.conf"), 0, progress)?;
    // At the top, so that whatever is configured later takes precedence.
    let mut own = format!("# Set by pg_ha restore.\nport = {port}\n");
    let sockets = server::configured(data, "unix_socket_directories").unwrap_or_default();
    if !sockets.split(',').all(is_usable_socket_directory) {
        own.push_str("unix_socket_directories = '/tmp'\n");
    }
    files::write_durably(&main, &[own.as_bytes(), b"\n", &fs::read(&main)?].concat())
}

/// Rewrites a file and those that it includes.
fn clean(path: &Path, depth: usize, progress: &Progress) -> Result<()> {
    let Some(content) = files::if_exists(fs::read(path))?.filter(|_| depth <= MAX_DEPTH) else {
        return Ok(());
    };
    let mut cleaned = String::new();
    for line in raw_text::decode(&content).lines() {
        let name = line
            .trim_start()
            .split([' ', '\t', '='])
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase();
        let value = auto_conf::value(line, &name).unwrap_or_default();
        let keep = match name.as_str() {
            "include" | "include_if_exists" | "include_dir" => include(path, &value, depth, progress)?,
            "unix_socket_directories" => value.split(',').all(is_usable_socket_directory),
            "log_directory" => !value.starts_with('/'),
            name => !ORIGINAL_ONLY.iter().any(|prefix| name.starts_with(prefix)),
        };
        cleaned.extend([if keep { "" } else { "# pg_ha restore: " }, line, "\n"]);
    }
    files::write_durably(path, &raw_text::encode(&cleaned))
}

/// Rewrites an included file or directory. False if it is not part of the backup: it may then be another server's.
fn include(from: &Path, name: &str, depth: usize, progress: &Progress) -> Result<bool> {
    let is_below = Path::new(name)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    let path = from.with_file_name(name);
    if !is_below || !path.exists() || path.is_symlink() {
        progress.step(&format!(
            "\"{name}\" is not in the backup; the configuration no longer includes it"
        ));
        return Ok(false);
    }
    if !path.is_dir() {
        return clean(&path, depth + 1, progress).map(|()| true);
    }
    for name in files::names(&path)?.iter().filter(|name| name.ends_with(".conf")) {
        clean(&path.join(name), depth + 1, progress)?;
    }
    Ok(true)
}
