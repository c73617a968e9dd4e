//! A node of the cluster, and its address.

use pg_ha_model::Conninfo;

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
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}
