//! Settings of the local node and its connections.

use std::time::Duration;

use pg_ha_model::raw_text;

use super::text;
use crate::pg::encoding;

settings! {
    NODE_NAME: text = Some(c""), c"ha.node_name", Postmaster,
        c"Sets the node name of this server.",
        c"Members of a group need it. Otherwise it is optional, and ha.node_create() checks its argument against it.";

    DATABASE: text = Some(c""), c"ha.database", Postmaster,
        c"Sets the first database to replicate, in which the members of a group connect to each other.",
        c"An empty string means the database in which the node was created.";

    // Only ha.status_databases reads it.
    LOCAL_DATABASES: text = Some(c""), c"ha.local_databases", Sighup,
        c"Lists the databases that are meant to exist on this group alone.",
        c"ha.doctor() reports any other database that is not replicated and that another group lacks.";

    STATE_DIRECTORY: text = Some(c""), c"ha.state_directory", Postmaster | SUPERUSER_ONLY,
        c"Sets the directory for the node's identity and events.",
        c"It must be outside the data directory, so that base backups and pg_rewind do not copy it. An empty string \
          means the data directory's path with .ha appended."
        => state_directory: Option<String>;

    TLS_NAMES: text = Some(c""), c"ha.tls_names", Sighup,
        c"Lists further host names and addresses for the certificate that pg_ha makes for this server.",
        c"The certificate always has the host of the node's connection string, and loopback.";

    ALLOW_CLEAR_TEXT: bool = false, c"ha.allow_clear_text", Sighup,
        c"Keeps ha.doctor() from reporting nodes that connect from other hosts without encryption.",
        c""
        => allows_clear_text: bool;

    CONNECT_TIMEOUT: int(100, 600_000) = 5_000, c"ha.connect_timeout", Suset | UNIT_MS,
        c"Sets the maximum time to wait for a connection to another node or for its response.",
        c""
        => connect_timeout: Duration;

    MAX_NODES: int(1, 1023) = 64, c"ha.max_nodes", Postmaster,
        c"Sets the maximum number of known nodes, including this one.",
        c""
        => max_nodes: i32;

    EVENTS_MAX_SIZE: int(16, 1_048_576) = 1024, c"ha.events_max_size", Sighup | UNIT_KB,
        c"Sets the size at which the file behind ha.events is rotated.",
        c"One older file is kept."
        => events_max_bytes: u64;
}

/// `ha.node_name`, if set.
pub(crate) fn node_name() -> Option<String> {
    text(&NODE_NAME).map(|name| encoding::decode_either(&raw_text::encode(&name)))
}

/// `ha.database`, if set.
pub(crate) fn database() -> Option<String> {
    text(&DATABASE).map(|name| encoding::decode(&raw_text::encode(&name)))
}

/// The entries of `ha.tls_names`.
pub(crate) fn tls_names() -> Vec<String> {
    super::split_list(&text(&TLS_NAMES).unwrap_or_default())
}
