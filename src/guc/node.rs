//! Settings of the local node and its connections.

use std::ffi::CString;
use std::time::Duration;

use pg_ha_model::raw_text;
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::{milliseconds, text};
use crate::pg::encoding;

static NODE_NAME: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static DATABASE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static LOCAL_DATABASES: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static STATE_DIRECTORY: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static TLS_NAMES: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static ALLOW_CLEAR_TEXT: GucSetting<bool> = GucSetting::<bool>::new(false);
static CONNECT_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(5_000);
static MAX_NODES: GucSetting<i32> = GucSetting::<i32>::new(64);
static EVENTS_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(1024);

pub(super) fn define() {
    GucRegistry::define_string_guc(
        c"ha.node_name",
        c"Sets the node name of this server.",
        c"Members of a group need it. Otherwise it is optional, and ha.node_create() checks its argument against it.",
        &NODE_NAME,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_string_guc(
        c"ha.database",
        c"Sets the first database to replicate, in which the members of a group connect to each other.",
        c"An empty string means the database in which the node was created.",
        &DATABASE,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    // Only ha.status_databases reads it.
    GucRegistry::define_string_guc(
        c"ha.local_databases",
        c"Lists the databases that are meant to exist on this group alone.",
        c"ha.doctor() reports any other database that is not replicated and that another group lacks.",
        &LOCAL_DATABASES,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_string_guc(
        c"ha.state_directory",
        c"Sets the directory for the node's identity and events.",
        c"It must be outside the data directory, so that base backups and pg_rewind do not copy it. An empty string \
          means the data directory's path with .ha appended.",
        &STATE_DIRECTORY,
        GucContext::Postmaster,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_string_guc(
        c"ha.tls_names",
        c"Lists further host names and addresses for the certificate that pg_ha makes for this server.",
        c"The certificate always has the host of the node's connection string, and loopback.",
        &TLS_NAMES,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.allow_clear_text",
        c"Keeps ha.doctor() from reporting nodes that connect from other hosts without encryption.",
        c"",
        &ALLOW_CLEAR_TEXT,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.connect_timeout",
        c"Sets the maximum time to wait for a connection to another node or for its response.",
        c"",
        &CONNECT_TIMEOUT,
        100,
        600_000,
        GucContext::Suset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.max_nodes",
        c"Sets the maximum number of known nodes, including this one.",
        c"",
        &MAX_NODES,
        1,
        1023,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.events_max_size",
        c"Sets the size at which the file behind ha.events is rotated.",
        c"One older file is kept.",
        &EVENTS_MAX_SIZE,
        16,
        1_048_576,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
}

/// `ha.node_name`, if set.
pub(crate) fn node_name() -> Option<String> {
    text(&NODE_NAME).map(|name| encoding::decode_either(&raw_text::encode(&name)))
}

/// `ha.database`, if set.
pub(crate) fn database() -> Option<String> {
    text(&DATABASE).map(|name| encoding::decode(&raw_text::encode(&name)))
}

/// `ha.state_directory`, if set.
pub(crate) fn state_directory() -> Option<String> {
    text(&STATE_DIRECTORY)
}

/// The entries of `ha.tls_names`.
pub(crate) fn tls_names() -> Vec<String> {
    super::split_list(&text(&TLS_NAMES).unwrap_or_default())
}

/// `ha.allow_clear_text`.
pub(crate) fn allows_clear_text() -> bool {
    ALLOW_CLEAR_TEXT.get()
}

/// `ha.connect_timeout`.
pub(crate) fn connect_timeout() -> Duration {
    milliseconds(&CONNECT_TIMEOUT)
}

/// `ha.max_nodes`.
pub(crate) fn max_nodes() -> i32 {
    MAX_NODES.get()
}

/// `ha.events_max_size` in bytes.
pub(crate) fn events_max_bytes() -> u64 {
    u64::from(EVENTS_MAX_SIZE.get().unsigned_abs()) * 1024
}
