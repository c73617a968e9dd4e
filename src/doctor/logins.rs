//! Checks on logins from other hosts: no impostor gets a password, and no client is served in clear text unasked.

use std::collections::BTreeSet;

use pg_ha_model::access::{self, BINDING_CHECK, CONTAINER_FILE, UNBOUND_METHODS};
use pg_ha_model::conninfo::{Conninfo, Protection};
use pg_ha_model::raw_text;
use pg_ha_router_api::config::PoolMode;

use crate::group::sharded;
use crate::logical::catalog::subscriptions::Subscription;
use crate::node::catalog::Node;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{root_certificate, server, spi};
use crate::{guc, shmem};

const VERIFY: &str = "put sslmode=verify-full and sslrootcert into the nodes' connection strings with ha.node_set(), or \
                      change to pg_ha's certificates with \"pg_ha tls enable --force\"";

/// The protection of the connections that this server makes with a stored string.
fn protection(dsn: &str) -> Option<Protection> {
    let mut dsn = Conninfo::parse(dsn).ok()?;
    for (keyword, variable) in [("sslmode", "PGSSLMODE"), ("channel_binding", "PGCHANNELBINDING")] {
        if let Ok(value) = std::env::var(variable) {
            dsn.set_default(keyword, &value).ok()?;
        }
    }
    Some(root_certificate::completed(&dsn).protection())
}

fn has_tls() -> bool {
    server::setting("ssl").is_some_and(|value| value == "on")
}

/// None if there is no other node.
pub(super) fn between_nodes(local: &Node, known: &[Node], subscriptions: &[Subscription]) -> Option<Check> {
    if known.len() < 2 || guc::allows_clear_text() {
        return None;
    }
    // Citus takes `sslmode` from these strings, but has no channel binding.
    let is_sharded = sharded::is_member();
    let is_open =
        |dsn: &str| protection(dsn).is_some_and(|it| it.is_open() || is_sharded && it == Protection::Bound);
    let mut exposed = BTreeSet::new();
    for node in known {
        let is_contacted = node.kind != "former" && (node.has_data() || node.group_name == local.group_name);
        let mut subscribed = subscriptions
            .iter()
            .filter(|it| it.provider_node_id == node.node_id);
        if is_contacted && is_open(&node.dsn) || subscribed.any(|it| is_open(&it.provider_dsn)) {
            exposed.insert(node.node_name.as_str());
        }
    }
    let wanted = "a verified server, or SCRAM with channel binding";
    let found = if exposed.is_empty() {
        wanted.to_owned()
    } else {
        let names = Vec::from_iter(exposed.iter().copied()).join(", ");
        format!("the nodes' password goes to any server at the address of {names}")
    };
    let hint = if is_sharded && has_tls() {
        format!(
            "Citus needs verified servers. Run \"pg_ha tls enable\". With your own certificates, {VERIFY}."
        )
    } else {
        "Run \"pg_ha tls enable\", which keeps certificates of your own. If the network itself is encrypted and \
         authenticated, set ha.allow_clear_text instead."
            .to_owned()
    };
    Some(Check::new(
        "logins between nodes",
        exposed.is_empty(),
        found,
        wanted,
        hint,
    ))
}

/// None on a server without TLS. The owner's own lines of `pg_hba.conf` are the owner's decision.
pub(super) fn of_clients() -> Option<Check> {
    if !has_tls() || guc::allows_clear_text() {
        return None;
    }
    let text = raw_text::decode(&std::fs::read(server::setting("hba_file")?).ok()?);
    let lines = access::host_lines(&text, server::data_directory().join(CONTAINER_FILE).exists());
    let open = lines.iter().filter(|line| !line.is_loopback);
    let numbers = Vec::from_iter(open.map(|line| line.number.to_string()));
    let wanted = "pg_ha's lines in pg_hba.conf require TLS from other hosts";
    let found = if numbers.is_empty() {
        wanted.to_owned()
    } else {
        format!(
            "these lines of pg_hba.conf admit other hosts without TLS: {}",
            numbers.join(", ")
        )
    };
    Some(Check::new(
        "TLS for clients",
        numbers.is_empty(),
        found,
        wanted,
        "Run \"pg_ha tls enable\". For clients that cannot use TLS, first run \"pg_ha allow NETWORK --no-tls\".",
    ))
}

/// None if routers can log in to this server with channel binding, or no other host reaches it. The check fails if the
/// members' routers cannot log in, and is a note if only `pg_ha router` needs an option.
pub(super) fn of_routers(local: &Node) -> SqlResult<Option<Check>> {
    let Some(link) = protection(&local.dsn).filter(|link| *link != Protection::Local) else {
        return Ok(None);
    };
    let methods = spi::read(UNBOUND_METHODS, &[], |row| row.get::<String>(1))?.join(", ");
    let (obstacle, options) = if !has_tls() {
        ("the server has no TLS".to_owned(), "channel_binding=disable")
    } else if methods.is_empty() {
        return Ok(None);
    } else {
        (
            format!("some clients log in by {methods}"),
            "sslmode=verify-full and sslrootcert, or channel_binding=disable,",
        )
    };
    let has_routers =
        guc::router_config(server::port()).mode != PoolMode::Off && shmem::is_group_of_several();
    let is_stuck = link == Protection::Bound && has_routers;
    let stuck = if is_stuck {
        ", which the other members' routers refuse"
    } else {
        ""
    };
    Ok(Some(Check::new(
        BINDING_CHECK,
        !is_stuck,
        format!("{obstacle}{stuck}; \"pg_ha router\" needs {options} in --from"),
        "SCRAM with channel binding",
        format!("Give those clients SCRAM passwords. Or {VERIFY}."),
    )))
}
