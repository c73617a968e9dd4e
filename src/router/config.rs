//! The router's configuration, from the settings of this process.

use std::ffi::CStr;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_router_api::config::{Config, TlsConfig};

use crate::guc;
use crate::pg::{access_changes, bgworker, config, root_certificate, server};
use crate::shmem::fence;

pub(super) fn current() -> Config {
    let port = server::port();
    let mut config = guc::router_config(port);
    if let Some(http) = &mut config.http {
        http.auth_file = absolute(&http.auth_file);
    }
    // A name that begins with "@" is in the abstract namespace.
    let directories = guc::split_list(&text("unix_socket_directories"));
    let directory = directories.iter().find(|directory| !directory.starts_with('@'));
    let files = config::read_files();
    Config {
        log_connections: is_on_for_new_sessions(c"log_connections", &files),
        log_disconnections: is_on_for_new_sessions(c"log_disconnections", &files),
        reload: server::reloaded_at()
            .cast_unsigned()
            .wrapping_add(bgworker::reloads()),
        late_rules: crate::shmem::area().map_or(0, |area| area.late_rules.load(Relaxed)),
        listen_addresses: guc::split_list(&text("listen_addresses")),
        authentication_timeout_ms: u64::from(number("authentication_timeout")) * 1000,
        max_connections: number("max_connections"),
        reserved_connections: number("superuser_reserved_connections") + number("reserved_connections"),
        server_version: text("server_version"),
        server_socket: directory.map(|directory| format!("{}/.s.PGSQL.{port}", absolute(directory))),
        data_directory: server::data_directory().to_string_lossy().into_owned(),
        tls: (text("ssl") == "on").then(tls),
        root_certificate: root_certificate::path(),
        changes_file: access_changes::path(),
        lease_file: fence::path(),
        ..config
    }
}

/// A running process ignores a reload of such a setting, so the files are asked. `log_connections` can be a list.
fn is_on_for_new_sessions(name: &CStr, files: &config::Files) -> bool {
    let value = if config::comes_from_command_line(name) || !files.errors.is_empty() {
        Some(text(&name.to_string_lossy()))
    } else {
        files.values.get(&*name.to_string_lossy()).cloned()
    };
    let value = value.unwrap_or_default().to_ascii_lowercase();
    !(matches!(&*value, "0" | "of" | "off") || "false".starts_with(&value) || "no".starts_with(&value))
}

fn tls() -> TlsConfig {
    let path = |name: &str| absolute(&text(name));
    TlsConfig {
        cert_file: path("ssl_cert_file"),
        key_file: path("ssl_key_file"),
        ca_file: path("ssl_ca_file"),
        crl_file: path("ssl_crl_file"),
        crl_dir: path("ssl_crl_dir"),
        ciphers: text("ssl_ciphers"),
        min_protocol_version: text("ssl_min_protocol_version"),
        max_protocol_version: text("ssl_max_protocol_version"),
        passphrase_command: text("ssl_passphrase_command"),
    }
}

fn text(name: &str) -> String {
    server::setting(name).unwrap_or_default()
}

fn number(name: &str) -> u32 {
    text(name).parse().unwrap_or(0)
}

/// Makes a path absolute. The router does not run in the data directory, because a re-clone replaces that.
fn absolute(path: &str) -> String {
    match path {
        "" => String::new(),
        path => server::data_directory().join(path).to_string_lossy().into_owned(),
    }
}
