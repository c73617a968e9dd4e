//! pg_ha's environment: the settings of databases and roles, environment variables, encodings, and users' code that
//! ends a worker.

mod awkward_values;
mod encodings;
mod fatal_errors;
mod settings;

use anyhow::{Result, ensure};

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::sql;
use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] =
    &[settings::SCENARIOS, encodings::SCENARIOS, fatal_errors::SCENARIOS];

fn expect(cluster: &Cluster, node: &Node, query: &str, wanted: &str) -> Result<()> {
    let found = sql::show(&node.rows(&cluster.database, query)?);
    ensure!(
        found == wanted,
        "{}: {found:?}, not {wanted:?}, from: {query}",
        node.name
    );
    Ok(())
}
