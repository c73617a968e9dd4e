//! A node of the cluster, and its address.

use pg_ha_model::Conninfo;

use super::connection::{self, Connection};
use crate::terminal::error::Result;

/// A row of `ha.nodes`.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) group: String,
    pub(crate) is_witness: bool,
    /// Its password is masked.
    pub(crate) dsn: Conninfo,
}

impl Node {
    pub(crate) fn host(&self) -> &str {
        self.dsn
            .get("host")
            .or(self.dsn.get("hostaddr"))
            .unwrap_or("localhost")
    }

    pub(crate) fn port(&self) -> &str {
        self.dsn.get("port").unwrap_or("5432")
    }

    pub(crate) fn address(&self) -> String {
        address(self.host(), self.port())
    }
}

pub(crate) fn address(host: &str, port: &str) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// The nodes' connection strings with their passwords, as nodes exchange them. The catalog has only masks.
const LINKS: &str = "SELECT dsn FROM jsonb_to_recordset(ha.node_exchange('{\"format\": 1}') -> 'nodes') \
                         AS node (node_name text, dsn text)";

/// The connection string by which the other nodes reach this one, with its password. Empty if there is no such node.
pub(crate) fn link(connection: &Connection, name: &str) -> Result<Conninfo> {
    let sql = format!("{LINKS} WHERE node_name = $1");
    connection::parse(&connection.value(&sql, &[&name])?.unwrap_or_default())
}

/// The [`link`] of every node that a server knows.
pub(crate) fn links(connection: &Connection) -> Result<Vec<Conninfo>> {
    connection
        .column(LINKS, &[])?
        .iter()
        .map(|dsn| connection::parse(dsn))
        .collect()
}
