//! Small tables: the command copies them itself, in the snapshot with which the slot begins.
//!
//! The subscription would start a worker and a slot for each, which cost far more than the rows.

use pg_ha_model::sql::quote_literal;

use super::remainder::{self, Copier};
use crate::import::record::Choices;
use crate::import::source::tables::{self, Kind, Relation, Route};
use crate::import::{jobs, sql};
use crate::terminal::error::Result;

const LARGEST_TABLE: i64 = 8 << 20;
/// Unlike the subscription's copy, this one begins again if the command ends.
const MOST_BYTES: i64 = 1 << 30;
/// Fewer are not worth the sessions.
const FEWEST_TABLES: usize = 10;
/// The tables of one transaction, which keeps them locked on the source.
const BATCH: usize = 20;

/// The tables to copy in this way. The others are left to the subscription.
pub(crate) fn choose<'a>(relations: &'a [Relation], choices: &Choices) -> Vec<&'a Relation> {
    let mut small: Vec<&Relation> = tables::of_kind(relations, Kind::Table)
        .filter(|table| table.size.is_some_and(|size| size <= LARGEST_TABLE))
        .filter(|table| !matches!(table.route(choices), Route::CutOver(_)))
        .collect();
    small.sort_by_key(|table| table.size);
    let mut total = 0;
    small.retain(|table| {
        total += table.size.unwrap_or_default();
        total <= MOST_BYTES
    });
    if small.len() < FEWEST_TABLES {
        small.clear();
    }
    small
}

/// Fills empty tables with the rows that they have in an exported snapshot.
pub(crate) fn copy(copiers: &mut [Copier], snapshot: &str, tables: &[&Relation]) -> Result<()> {
    let adoption = [
        "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ".to_owned(),
        format!("SET TRANSACTION SNAPSHOT {}", quote_literal(snapshot)),
    ];
    let batches: Vec<&[&Relation]> = tables.chunks(BATCH).collect();
    jobs::run("small tables", copiers, &batches, |copier, batch| {
        sql::transaction(&copier.reader, || {
            sql::execute_all(&copier.reader, &adoption)?;
            sql::transaction(&copier.writer, || copy_batch(copier, batch))
        })
    })
}

fn copy_batch(Copier { reader, writer }: &Copier, tables: &[&Relation]) -> Result<()> {
    let options = remainder::unconverted(reader)?;
    tables.iter().try_for_each(|table| {
        let into = format!("COPY {} FROM STDIN {options}", table.copy_target());
        reader
            .copy_to(&table.copy_out(&options), writer, &into, drop)
            .map_err(|error| error.within(&format!("table {}", table.name)))
    })
}
