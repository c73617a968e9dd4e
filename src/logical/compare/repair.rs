//! `ha.table_repair`: turns confirmed differences into changes on the node that loses.

use std::collections::VecDeque;

use pg_ha_replication::compare;
use pgrx::pg_sys::Oid;

use super::cluster::{Cluster, LOCAL, Reach};
use super::comparison::{Comparison, Difference};
use super::progress::Purpose;
use super::repair_writes::{Outcome, Postponed, Writer};
use super::{Run, readable_table, require_privileges};
use crate::pg::error::SqlResult;

const CHANGED: &str = "skip: changed meanwhile";
/// What the caller needs on each node, also for a dry run.
const PRIVILEGES: &[&str] = &["SELECT", "INSERT", "UPDATE", "DELETE"];

/// A row of `ha.table_repair`.
pub(crate) struct RepairRow {
    pub(crate) node_name: String,
    pub(crate) key: Option<String>,
    pub(crate) action: &'static str,
}

/// Checks everything, and returns the batches of repairs. Each is made when it is taken.
pub(crate) fn table_repair(
    relation: Oid,
    source: Option<String>,
    dry_run: bool,
) -> SqlResult<impl Iterator<Item = SqlResult<Vec<RepairRow>>>> {
    let table = readable_table(relation, PRIVILEGES)?;
    let mut cluster = Cluster::connect(Reach::All, Purpose::Repair)?;
    let source = source.map(|name| cluster.group_of(&name)).transpose()?;
    let first = source.unwrap_or(LOCAL);
    let mut others = cluster.all_except(first);
    if source.is_none() && !dry_run {
        // A newer row of a later group must reach the earlier ones too.
        others.extend_from_within(..others.len().saturating_sub(1));
    }
    let mut comparisons = VecDeque::new();
    for other in others {
        let mut comparison = Comparison::prepare(&mut cluster, &table, [first, other])?;
        require_privileges(&mut cluster, &comparison, PRIVILEGES)?;
        comparison.require_same_filters()?;
        reject_unsupported(&comparison)?;
        comparison.for_repair = true;
        comparisons.push_back(comparison);
    }
    let mut run = Run::new(cluster, comparisons);
    let mut repair = Repair::new(source.is_some(), dry_run);
    Ok(std::iter::from_fn(move || {
        let batch =
            run.next(|cluster, comparison, differences| repair.batch(cluster, comparison, differences));
        batch.transpose()
    }))
}

pub(super) fn reject_unsupported(comparison: &Comparison) -> SqlResult<()> {
    let detail = if comparison.shapes[0].key.is_empty() {
        "It has neither a primary key nor a replica identity index."
    } else if comparison.shapes.iter().any(|shape| shape.has_merge_rules) {
        "It has merge columns."
    } else if comparison.is_partial {
        "It is replicated with a column list."
    } else {
        return Ok(());
    };
    let message = format!("cannot repair table {}", comparison.shapes[0].name);
    Err(report!(ERRCODE_FEATURE_NOT_SUPPORTED, message)
        .detail(detail)
        .hint("Copy it again with ha.sub_resync_table()."))
}

/// The repair of the differences that comparisons find, one comparison after the other.
pub(super) struct Repair {
    /// The rows of the comparison's first group win.
    has_source: bool,
    dry_run: bool,
    /// By the side that wins: the rows that wait for the end of the comparison.
    postponed: [Vec<Postponed>; 2],
}

impl Repair {
    pub(super) fn new(has_source: bool, dry_run: bool) -> Repair {
        Repair {
            has_source,
            dry_run,
            postponed: Default::default(),
        }
    }

    pub(super) fn batch(
        &mut self,
        cluster: &mut Cluster,
        comparison: &Comparison,
        differences: Vec<Difference>,
    ) -> SqlResult<Vec<RepairRow>> {
        let mut done = Vec::new();
        let mut won = [Vec::new(), Vec::new()];
        let names = comparison.groups.map(|group| cluster.name(group).to_owned());
        let row = |target: usize, difference: &Difference, action| RepairRow {
            node_name: names[target].clone(),
            key: difference.shown_key(),
            action,
        };
        for difference in differences {
            let versions = difference.rows.each_ref().map(|row| row.as_ref()?.version);
            match if self.has_source {
                Some(0)
            } else {
                compare::newer(versions)
            } {
                _ if !difference.is_confirmed => done.push(row(1, &difference, "skip: undecided")),
                None => {
                    let lacking = usize::from(difference.rows[0].is_some());
                    done.push(row(lacking, &difference, "skip: needs a source"));
                }
                Some(winner) => won[winner].push(difference),
            }
        }
        for (source, differences) in won.into_iter().enumerate() {
            let (target, postponed) = (1 - source, &mut self.postponed[source]);
            let mut report = |difference: &Difference, is_written: bool| {
                let action = match (&difference.rows[source], &difference.rows[target]) {
                    _ if !is_written => CHANGED,
                    (None, _) => "delete",
                    (_, None) => "insert",
                    _ => "update",
                };
                done.push(row(target, difference, action));
            };
            let mut writer = Writer {
                cluster,
                comparison,
                source,
            };
            let outcomes = if self.dry_run {
                vec![Outcome::Written; differences.len()]
            } else {
                writer.write(&differences)?
            };
            for (difference, outcome) in differences.into_iter().zip(outcomes) {
                match outcome {
                    Outcome::Conflicts => postponed.push(Postponed::new(difference, source)),
                    _ => report(&difference, outcome == Outcome::Written),
                }
            }
            if comparison.is_at_end {
                let postponed = std::mem::take(postponed);
                for (row, is_written) in postponed.iter().zip(writer.exchange(&postponed)?) {
                    report(&row.difference, is_written);
                }
            }
        }
        Ok(done)
    }
}
