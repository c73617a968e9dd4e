//! Other extensions on several groups.

mod packaged;
mod stand_ins;

use anyhow::Result;

use crate::harness::cluster::Cluster;
use crate::harness::contents::{self, differing};
use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[packaged::SCENARIOS, stand_ins::SCENARIOS];

/// Waits for the streams among the first nodes. They must then have equal dumps and rows, except in the tables of pg_cron,
/// and nothing to report.
fn require_equal(cluster: &Cluster, count: usize) -> Result<()> {
    for (from, to) in (1..=count).flat_map(|from| (1..=count).map(move |to| (from, to))) {
        if from != to {
            cluster.sync(from, to)?;
        }
    }
    let mut first = None;
    for node in cluster.nodes.iter().take(count) {
        let trouble = "SELECT relation::text, message FROM ha.exceptions
                        UNION ALL SELECT relation::text, conflict_type FROM ha.conflicts WHERE conflict_type ~ 'exists|missing'
                        UNION ALL SELECT check_name, found FROM ha.doctor() WHERE NOT ok";
        // Tombstones count as a finding until a new node has reported its watermark.
        node.eventually(trouble, "(no rows)")?;
        let mut all = contents::definitions(node, &cluster.database)?;
        let tables = contents::change_marks(node)?;
        let shared = tables.keys().filter(|table| !table.starts_with("cron."));
        all.extend(contents::checksums(node, shared)?);
        let path = node.session()?.text("SHOW search_path")?;
        all.insert("search_path".to_owned(), path);
        let expected = first.get_or_insert_with(|| all.clone());
        let different = differing(expected, &all);
        ensure_rows!(
            different.is_empty(),
            "n1 and {} differ in {different:?}",
            node.name
        );
    }
    Ok(())
}
