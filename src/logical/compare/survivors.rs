//! The repair of a survivor that lacks the last changes of a parted group. A table for which it does not end in proven
//! equality is left to be copied.

use super::cluster::{Cluster, Reach};
use super::comparison::Comparison;
use super::progress::Purpose;
use super::repair::{Repair, reject_unsupported};
use crate::pg::error::{Report, SqlResult};

/// Beyond this many differences, a copy is taken to be faster.
const MAX_ROWS: usize = 50_000;
/// The last pass must find nothing.
const MAX_PASSES: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct Repaired {
    /// The tables that are equal now.
    pub(crate) tables: Vec<String>,
    pub(crate) rows: usize,
}

/// Gives group `behind` the rows of group `source`. Errors only end the repair, with a notice.
pub(crate) fn repair_survivor(parted: &str, [source, behind]: [&str; 2], tables: &[String]) -> Repaired {
    let mut repaired = Repaired::default();
    let mut run = || -> SqlResult<()> {
        let mut cluster = Cluster::connect(Reach::AllExcept(parted), Purpose::Part)?;
        let groups = [cluster.number_of(source)?, cluster.number_of(behind)?];
        // A change that is older than the parted group's last ones could make equal rows differ afterwards.
        cluster.barrier(&groups)?;
        for (done, table) in tables.iter().enumerate() {
            cluster.progress.set_tables(done, tables.len());
            match make_equal(&mut cluster, groups, table) {
                Ok(Some(rows)) => {
                    repaired.tables.push(table.clone());
                    repaired.rows += rows;
                }
                Ok(None) => cluster.reset()?,
                Err(error) => {
                    cluster.reset()?;
                    notify(&format!("could not repair table {table}"), &error);
                }
            }
        }
        Ok(())
    };
    if let Err(error) = run() {
        notify(&format!("could not repair node \"{behind}\""), &error);
    }
    repaired
}

fn notify(context: &str, error: &Report) {
    let message = format!("{context}: {}", error.message());
    report!(ERRCODE_SUCCESSFUL_COMPLETION, message).notice();
}

/// Returns the number of repaired rows, or `None` if the table must be copied.
fn make_equal(cluster: &mut Cluster, groups: [usize; 2], table: &str) -> SqlResult<Option<usize>> {
    let mut repaired = 0;
    for _ in 0..MAX_PASSES {
        let mut comparison = Comparison::prepare(cluster, table, groups)?;
        // Its partitions may hold local rows. The copy takes only what is published.
        if comparison.shapes.iter().any(|shape| shape.omits_partitions) {
            return Ok(None);
        }
        // Also if no row differs: a counter that lacks one increment and has another in flight looks equal.
        if comparison
            .reject_filtered()
            .and(reject_unsupported(&comparison))
            .is_err()
        {
            return Ok(None);
        }
        comparison.for_repair = true;
        let (mut repair, mut found) = (Repair::new(true, false), 0);
        while let Some(differences) = comparison.next_batch(cluster)? {
            found += differences.len();
            if found > MAX_ROWS {
                return Ok(None);
            }
            let done = repair.batch(cluster, &comparison, differences)?;
            repaired += done.iter().filter(|row| !row.action.starts_with("skip")).count();
        }
        if found == 0 {
            return Ok(Some(repaired));
        }
    }
    Ok(None)
}
