//! Small tables are compared in batches, with two round trips for each batch. Only those that are not found equal in that
//! way need a comparison of their own.

use std::collections::BTreeMap;

use super::cluster::Cluster;
use super::comparison::Comparison;
use super::read_rows::Request;
use crate::pg::error::SqlResult;

/// The most tables in a batch. One statement keeps them all locked.
pub(super) const BATCH: usize = 100;
const SMALL_BYTES: u64 = 256 * 1024;

/// The finished comparisons of the tables that are small and equal, by name.
pub(super) fn equal_among(
    cluster: &mut Cluster,
    tables: &[String],
    groups: [usize; 2],
) -> SqlResult<BTreeMap<String, Comparison>> {
    // A batch of so few saves nothing worth a second scan.
    if tables.len() < 8 {
        return Ok(BTreeMap::new());
    }
    // An error comes back in the comparison of the table that causes it.
    compare(cluster, tables, groups).or_else(|_| cluster.reset().map(|()| BTreeMap::new()))
}

fn compare(
    cluster: &mut Cluster,
    tables: &[String],
    groups: [usize; 2],
) -> SqlResult<BTreeMap<String, Comparison>> {
    let queries = groups.map(|_| {
        tables
            .iter()
            .map(|table| Request::Shape.query(table, 1))
            .collect()
    });
    let mut small = BTreeMap::new();
    for (table, shapes) in tables.iter().zip(values(cluster, groups, queries)?) {
        if let Ok(comparison) = Comparison::of_shapes(cluster, table, groups, shapes)
            && comparison.reject_filtered().is_ok()
            && comparison.shapes.iter().all(|shape| shape.bytes <= SMALL_BYTES)
        {
            small.insert(table.clone(), comparison);
        }
    }
    let queries = [0, 1].map(|side| {
        small
            .values()
            .map(|found| found.sums_query(cluster, side))
            .collect()
    });
    let mut sums = values(cluster, groups, queries)?.into_iter();
    small.retain(|_, _| sums.next().is_some_and(|[one, other]| one == other));
    small.values_mut().for_each(Comparison::set_equal);
    Ok(small)
}

/// Runs each group's queries as one statement. Returns both groups' values for each place in the lists.
fn values(
    cluster: &mut Cluster,
    groups: [usize; 2],
    queries: [Vec<String>; 2],
) -> SqlResult<Vec<[Option<String>; 2]>> {
    let statements = queries.map(|queries| {
        let columns: Vec<String> = queries.iter().map(|query| format!("({query})")).collect();
        format!("SELECT {}", columns.join(", "))
    });
    let [one, other] = cluster.query_both(groups, statements)?.map(|rows| rows.concat());
    Ok(one.into_iter().zip(other).map(<[_; 2]>::from).collect())
}
