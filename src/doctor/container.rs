//! The findings of `pg_ha run`: variables of a container that are not in effect. It writes them beside the data directory.

use serde::Deserialize;

use crate::node::prerequisites::Check;
use crate::pg::server;

#[derive(Deserialize)]
struct Finding {
    variable: String,
    found: String,
    hint: String,
}

pub(super) fn checks() -> Vec<Check> {
    let mut path = server::data_directory().into_os_string();
    path.push(".run/findings");
    let findings: Vec<Finding> =
        serde_json::from_slice(&std::fs::read(path).unwrap_or_default()).unwrap_or_default();
    let check = |finding: Finding| {
        let name = format!("container: {}", finding.variable);
        Check::new(name, false, finding.found, "in effect", finding.hint)
    };
    findings.into_iter().map(check).collect()
}
