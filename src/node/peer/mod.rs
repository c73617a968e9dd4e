//! Connections to other nodes over their PostgreSQL port.

pub(crate) mod call;
pub(crate) mod connection;
pub(crate) mod dns;
pub(crate) mod dsn_checks;
mod error;
pub(crate) mod exchange;
pub(crate) mod find_primary;
pub(crate) mod groups;
pub(crate) mod handshake;
pub(crate) mod roll_call;

use pg_ha_model::Conninfo;
use pg_ha_model::conninfo::ConninfoError;

/// Sets TCP keepalives and timeouts, so that the kernel detects a lost peer long before PostgreSQL's own timeouts.
pub(crate) fn set_keepalives(conninfo: &mut Conninfo) -> Result<(), ConninfoError> {
    [
        ("connect_timeout", "3"),
        ("keepalives_idle", "2"),
        ("keepalives_interval", "1"),
        ("keepalives_count", "3"),
        ("tcp_user_timeout", "5000"),
    ]
    .into_iter()
    .try_for_each(|(keyword, value)| conninfo.set_default(keyword, value))
}
