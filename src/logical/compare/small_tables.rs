//! Small tables are compared in batches, mostly with one round trip for each batch. Only those that are not found equal in that
//! way need a comparison of their own.

use std::collections::BTreeMap;

use super::cluster::Cluster;
use super::comparison::Comparison;
use super::read_rows::Request;
use super::shape::Shape;
use crate::guc;
use crate::pg::error::SqlResult;

/// The most tables in a batch. One statement keeps them all locked.
pub(super) const BATCH: usize = 100;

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
    let request = Request::ShapeWithSums {
        max_rate: guc::compare_max_rate(),
    };
    let queries = groups.map(|_| tables.iter().map(|table| request.query(table, 1)).collect());
    let mut equal = BTreeMap::new();
    let mut unread = BTreeMap::new();
    for (table, shapes) in tables.iter().zip(values(cluster, groups, queries)?) {
        if let Ok(comparison) = Comparison::of_shapes(cluster, table, groups, shapes)
            && comparison.reject_filtered().is_ok()
            && comparison.shapes.iter().all(Shape::is_small)
        {
            let [one, other] = comparison
                .shapes
                .each_ref()
                .map(|shape| shape.known_sums.as_ref());
            // Each node has left out only the columns that it does not send itself.
            if one.is_none() || other.is_none() || comparison.is_partial {
                unread.insert(table.clone(), comparison);
            } else if one == other {
                equal.insert(table.clone(), comparison);
            }
        }
    }
    if !unread.is_empty() {
        let queries = [0, 1].map(|side| {
            unread
                .values()
                .map(|found| found.sums_query(cluster, side))
                .collect()
        });
        let mut sums = values(cluster, groups, queries)?.into_iter();
        unread.retain(|_, _| sums.next().is_some_and(|[one, other]| one == other));
        equal.append(&mut unread);
    }
    equal.values_mut().for_each(Comparison::set_equal);
    Ok(equal)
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
