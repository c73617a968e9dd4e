//! Settings of the local node and its connections.

use std::ffi::CString;
use std::time::Duration;

use pg_ha_model::raw_text;
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::{milliseconds, text};
use crate::pg::encoding;

static NODE_NAME: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static DATABASE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static STATE_DIRECTORY: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static CONNECT_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(5_000);
static MAX_NODES: GucSetting<i32> = GucSetting::<i32>::new(64);
static EVENTS_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(1024);

pub(super) fn define() {
    GucRegistry::define_string_guc(
        c"ha.node_name",
        c"The name of the node that this server is.",
        c"On a member of a group it says which one; elsewhere it is optional, and ha.node_create checks against it.",
        &NODE_NAME,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_string_guc(
        c"ha.database",
        c"The database that replicates.",
        c"Empty: the one in which the node was created.",
        &DATABASE,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_string_guc(
        c"ha.state_directory",
        c"Where the node's identity and events are kept.",
        c"Must lie outside the data directory, so that copying or rewinding that does not carry them along. \
          Empty: the data directory's path with .ha appended.",
        &STATE_DIRECTORY,
        GucContext::Postmaster,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_int_guc(
        c"ha.connect_timeout",
        c"How long to wait for another node to connect or to answer.",
        c"",
        &CONNECT_TIMEOUT,
        100,
        600_000,
        GucContext::Suset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.max_nodes",
        c"How many nodes this one can know, itself included.",
        c"",
        &MAX_NODES,
        1,
        1023,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.events_max_size",
        c"How large the file behind ha.events may grow before it is rotated.",
        c"One older file is kept beside it.",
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
