//! `ha.table_diff` and `ha.table_repair`. The calling backend connects to every group, its own included, and works
//! through one table and one pair of groups at a time. It returns rows batch by batch, so its memory is bounded.

pub(crate) mod background;
mod cluster;
mod comparison;
pub(crate) mod foreign_keys;
pub(crate) mod pace;
pub(crate) mod progress;
pub(crate) mod read_rows;
pub(crate) mod repair;
pub(crate) mod repair_rows;
mod repair_writes;
pub(crate) mod results;
mod shape;
mod small_tables;
pub(crate) mod survivors;

use std::collections::{BTreeMap, VecDeque};

use pg_ha_model::sql::quote_literal;
use pgrx::pg_sys::Oid;

use self::cluster::{Cluster, LOCAL, Reach};
use self::comparison::{Comparison, Difference};
use self::progress::Purpose;
use crate::pg::error::SqlResult;
use crate::pg::{scope, session, spi};

/// The condition that role `r` has these privileges on table `c`, and that row security hides no row from it.
fn has_on_all_rows(privileges: &[&str]) -> String {
    let has = |privilege: &&str| format!("has_table_privilege(r.oid, c.oid, '{privilege}') AND ");
    privileges.iter().map(has).collect::<String>()
        + "(NOT c.relrowsecurity OR r.rolsuper OR r.rolbypassrls \
            OR pg_has_role(r.oid, c.relowner, 'USAGE') AND NOT c.relforcerowsecurity)"
}

/// Comparisons that are still to be finished.
struct Run {
    cluster: Cluster,
    comparisons: VecDeque<Comparison>,
    total: usize,
}

impl Run {
    fn new(cluster: Cluster, comparisons: VecDeque<Comparison>) -> Run {
        let total = comparisons.len();
        cluster.progress.set_tables(0, total);
        Run {
            cluster,
            comparisons,
            total,
        }
    }

    /// Passes the next batch of differences to `each`. `None`: all comparisons are finished.
    fn next<T>(
        &mut self,
        each: impl FnOnce(&mut Cluster, &Comparison, Vec<Difference>) -> SqlResult<T>,
    ) -> SqlResult<Option<T>> {
        while let Some(comparison) = self.comparisons.front_mut() {
            if let Some(differences) = comparison.next_batch(&mut self.cluster)? {
                return each(&mut self.cluster, comparison, differences).map(Some);
            }
            if !comparison.for_repair && comparison.shapes.iter().any(|shape| shape.is_replicated) {
                let (other, table) = (comparison.groups[1], &comparison.shapes[0].name);
                results::record(&mut self.cluster, other, [(table, &comparison.outcome)])?;
            }
            self.comparisons.pop_front();
            self.cluster
                .progress
                .set_tables(self.total - self.comparisons.len(), self.total);
        }
        Ok(None)
    }
}

/// A row of `ha.table_diff`. Key and rows are JSON.
pub(crate) struct DiffRow {
    pub(crate) relation: Oid,
    pub(crate) node_name: String,
    pub(crate) kind: &'static str,
    pub(crate) key: Option<String>,
    pub(crate) rows: [Option<String>; 2],
}

/// Checks everything, and returns the batches of differences.
pub(crate) fn table_diff(
    relation: Option<Oid>,
    node_name: Option<String>,
) -> SqlResult<impl Iterator<Item = SqlResult<Vec<DiffRow>>>> {
    let named = relation
        .map(|relation| readable_table(relation, &["SELECT"]))
        .transpose()?;
    let group = node_name.as_deref().map(cluster::group_name).transpose()?;
    let mut cluster = Cluster::connect(group.as_deref().map_or(Reach::All, Reach::Group), Purpose::Diff)?;
    let others = match &node_name {
        Some(name) => vec![cluster.other_group(name)?],
        None => cluster.all_except(LOCAL),
    };
    let mut comparisons = VecDeque::new();
    for other in others {
        let tables = match &named {
            Some(name) => vec![name.clone()],
            None => Vec::from_iter(cluster.replicated_tables([LOCAL, other])?),
        };
        let mut equal = BTreeMap::new();
        for batch in tables.chunks(small_tables::BATCH) {
            equal.append(&mut small_tables::equal_among(
                &mut cluster,
                batch,
                [LOCAL, other],
            )?);
        }
        for table in tables {
            let prepare = || Comparison::prepare(&mut cluster, &table, [LOCAL, other]);
            let comparison = equal.remove(&table).map_or_else(prepare, Ok)?;
            require_privileges(&mut cluster, &comparison, &["SELECT"])?;
            let verdict = if named.is_some() {
                comparison.require_same_filters()
            } else {
                comparison.reject_filtered()
            };
            match verdict {
                Ok(()) => comparisons.push_back(comparison),
                Err(report) if named.is_none() => report.warn(),
                Err(report) => return Err(report),
            }
        }
    }
    let mut run = Run::new(cluster, comparisons);
    Ok(std::iter::from_fn(move || {
        let batch = run.next(|cluster, comparison, differences| {
            let row = |difference: Difference| DiffRow {
                relation: comparison.relation(),
                node_name: cluster.name(comparison.groups[1]).to_owned(),
                kind: difference.kind(comparison),
                key: difference.shown_key(),
                rows: difference.rows.map(|row| row.map(|row| row.shown)),
            };
            Ok(differences.into_iter().map(row).collect())
        });
        batch.transpose()
    }))
}

/// Fails unless the role of the caller's name has these privileges on the table of both groups. Otherwise a caller could
/// reach any table there by creating one of the same name here.
fn require_privileges(cluster: &mut Cluster, comparison: &Comparison, privileges: &[&str]) -> SqlResult<()> {
    let mut ordinary = scope::callers()
        .into_iter()
        .filter(|role| !session::is_superuser(*role));
    ordinary.try_for_each(|role| {
        require_privileges_of(&session::role_name(role), cluster, comparison, privileges)
    })
}

fn require_privileges_of(
    caller: &str,
    cluster: &mut Cluster,
    comparison: &Comparison,
    privileges: &[&str],
) -> SqlResult<()> {
    for (group, shape) in comparison.groups.into_iter().zip(&comparison.shapes) {
        let query = format!(
            "SELECT 1 FROM pg_class c, pg_roles r WHERE c.oid = {} AND r.rolname = {} AND {}",
            shape.oid,
            quote_literal(caller),
            has_on_all_rows(privileges)
        );
        if cluster.query(group, &query)?.is_empty() {
            let message = format!(
                "permission denied for table {} on \"{}\"",
                shape.name,
                cluster.name(group)
            );
            return Err(report!(ERRCODE_INSUFFICIENT_PRIVILEGE, message)
                .detail(format!(
                    "Role \"{caller}\" needs {} on all rows of the table on each node.",
                    privileges.join(", ")
                ))
                .hint("Grant it there, or call it as a superuser."));
        }
    }
    Ok(())
}

/// The qualified name of a table on all of whose rows the caller has these privileges.
fn readable_table(relation: Oid, privileges: &[&str]) -> SqlResult<String> {
    let query = format!(
        "SELECT c.oid::regclass::text, c.relkind IN ('r', 'p'), \
                (SELECT count(*) = cardinality($2) FROM pg_roles r WHERE r.oid = ANY ($2) AND {}) \
           FROM pg_class c WHERE c.oid = $1",
        has_on_all_rows(privileges)
    );
    let found = spi::read_one(
        &query,
        &[relation.into(), scope::callers().into()],
        columns!(String, bool, bool),
    )?;
    match found {
        Some((name, true, true)) => Ok(name),
        Some((name, true, false)) => Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for table {name}"
        )
        .detail(format!(
            "The caller needs {} on all rows of the table.",
            privileges.join(", ")
        ))
        .hint("Call it as the table's owner, or name another table.")),
        _ => {
            let name = found.map_or_else(|| relation.to_u32().to_string(), |(name, ..)| name);
            Err(report!(ERRCODE_WRONG_OBJECT_TYPE, "{name} is not a table")
                .detail("Only tables are replicated.")
                .hint("See ha.tables."))
        }
    }
}
