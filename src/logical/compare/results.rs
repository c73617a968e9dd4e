//! The last result for each table and other group: `ha.comparisons`, and its summaries for people.

use pg_ha_join::checks::some_of;
use pg_ha_model::sql::quote_literal;
use pg_ha_model::text::count;

use super::cluster::{Cluster, LOCAL};
use crate::node::release::has_catalog;
use crate::pg::error::SqlResult;
use crate::pg::spi;

/// What the comparison of one table has found.
#[derive(Debug, Default, Clone)]
pub(super) struct Outcome {
    pub(super) differences: u64,
    pub(super) undecided: u64,
    /// Why it failed. Roles that may not read the table see this, so it quotes no row.
    pub(super) error: Option<String>,
}

/// Stores outcomes. It commits on a connection of its own, because the caller's transaction may be read-only, or go on
/// for hours.
pub(super) fn record<'a>(
    cluster: &mut Cluster,
    other: usize,
    outcomes: impl IntoIterator<Item = (&'a String, &'a Outcome)>,
) -> SqlResult<()> {
    let call = |(table, outcome): (&String, &Outcome)| {
        format!(
            "SELECT ha.compare_record({}, {}, {}, {}, {});",
            cluster.origin(other),
            quote_literal(table),
            outcome.differences,
            outcome.undecided,
            outcome.error.as_deref().map_or("NULL".to_owned(), quote_literal)
        )
    };
    let calls: String = outcomes.into_iter().map(call).collect();
    if !calls.is_empty() {
        cluster.query(LOCAL, &format!("SET LOCAL synchronous_commit = off; {calls}"))?;
    }
    Ok(())
}

/// The results of the comparisons with one group.
pub(crate) struct Summary {
    pub(crate) node_name: String,
    /// No row is known to differ, and no comparison has failed.
    pub(crate) is_ok: bool,
    pub(crate) text: String,
}

pub(crate) const ADVICE: &str = "See ha.comparisons. List the rows with ha.table_diff(), and make them equal with \
                                 ha.table_repair(). The next comparison of a table replaces its result.";

/// One summary for each group that has results.
pub(crate) fn summaries() -> SqlResult<Vec<Summary>> {
    if !has_catalog() {
        return Ok(Vec::new());
    }
    const QUERY: &str = "\
        SELECT node_name::text, count(*) FILTER (WHERE state <> 'failed'), sum(differences)::bigint, sum(undecided)::bigint, \
               coalesce(array_agg(relation::text ORDER BY differences DESC) FILTER (WHERE state = 'different'), '{}'), \
               coalesce(array_agg(coalesce(relation::text, 'the nodes') ORDER BY error) FILTER (WHERE state = 'failed'), '{}'), \
               min(error) FILTER (WHERE state = 'failed') \
          FROM ha.comparisons GROUP BY 1 ORDER BY 1";
    Ok(spi::read(QUERY, &[], |row| {
        let (tables, differences, undecided): (i64, i64, i64) = (row.get(2)?, row.get(3)?, row.get(4)?);
        let (different, failed): (Vec<String>, Vec<String>) = (row.get(5)?, row.get(6)?);
        let mut parts = Vec::new();
        if differences > 0 {
            let rows = count(differences, "row differs", "rows differ");
            parts.push(format!("{rows} in {}", some_of(&different)));
        } else if tables > 0 {
            parts.push(format!("no differences in {}", count(tables, "table", "tables")));
        }
        if undecided > 0 {
            parts.push(count(undecided, "row is undecided", "rows are undecided"));
        }
        if let Some(error) = row.maybe::<String>(7)? {
            parts.push(format!("could not compare {}: {error}", some_of(&failed)));
        }
        Ok(Summary {
            node_name: row.get(1)?,
            is_ok: different.is_empty() && failed.is_empty(),
            text: parts.join("; "),
        })
    })?)
}
