//! `ha.repair_rows`: the part of a repair that runs on the node to be repaired. It writes as an applier does: as the
//! table's owner, without ordinary triggers, with each row's true version, and for no subscriber.

use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use pgrx::spi::quote_identifier;
use serde::{Deserialize, Serialize};

use super::read_rows::{as_owner, invalid, permitted_shape};
use super::shape::{Column, Shape, value_from};
use crate::guc;
use crate::logical::catalog::{leftovers, trust};
use crate::logical::conflict::tombstones;
use crate::node::local::require_origin;
use crate::pg::error::{Report, SqlResult};
use crate::pg::run_as::Operation;
use crate::pg::{self, origin, server, spi, subxact};

/// One row to repair. Key and values are JSON objects of texts.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) key: String,
    /// The `xmin` that the local row must have. `None`: there must be no row.
    pub(super) replaces: Option<String>,
    /// `None` deletes the row.
    pub(super) values: Option<String>,
    /// Commit time and origin.
    pub(super) version: Option<(i64, u16)>,
    #[serde(default)]
    pub(super) step: Step,
}

/// Why a change is made.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    #[default]
    Write,
    /// To learn whether it conflicts with another row. The transaction will be rolled back.
    Probe,
    /// The row is deleted to free its values, and this transaction will insert it again. It gets no tombstone.
    Vacate,
}

/// Whether the error comes from a unique index or an exclusion constraint.
pub(super) fn is_conflict(error: &Report) -> bool {
    [Code::ERRCODE_UNIQUE_VIOLATION, Code::ERRCODE_EXCLUSION_VIOLATION].contains(&error.code())
}

/// Makes the changes, and returns `t` or `f` for each: whether the row was as expected. A probe that
/// conflicts gives `c`.
pub(crate) fn repair_rows(table: &str, changes: &str) -> SqlResult<String> {
    let changes: Vec<Change> = serde_json::from_str(changes).map_err(|error| invalid(error.to_string()))?;
    // A connecting role may repair what it may write itself, and if it is trusted, what other nodes write anyway.
    let trusted = match trust::untrusted_caller()? {
        Some(_) => "false",
        None => "EXISTS (SELECT FROM ha.subscriptions)",
    };
    let shape = permitted_shape(table, "INSERT, UPDATE, DELETE", trusted)?;
    if shape.key.is_empty() || shape.has_merge_rules {
        return Err(invalid(format!(
            "Table {table} has no key, or has merge columns."
        )));
    }
    leftovers::stop_checking(shape.oid.into())?;
    let [insert, update, delete] = statements(&shape);
    // Not the commit time: an insert that the source commits after its last read, and before this commit, must win.
    let skew = i64::try_from(guc::max_clock_skew().as_micros()).unwrap_or(0);
    let deleted_at = (pg::now() - skew, require_origin()?.node_id as u16);
    let mut flags = String::new();
    for change in changes {
        server::check_for_interrupts();
        let (statement, operation) = match (&change.values, &change.replaces) {
            (None, _) => (&delete, Operation::Delete),
            (_, None) => (&insert, Operation::Insert),
            _ => (&update, Operation::Update),
        };
        let arguments = [
            change.key.as_str().into(),
            change.values.as_deref().into(),
            change.replaces.as_deref().into(),
        ];
        let write = || spi::write(statement, &arguments, columns!(Oid, Vec<u8>));
        let write = || origin::unsent(|| as_owner(&shape, operation, write));
        let written = match change.step {
            Step::Probe => match subxact::run(write).map_err(Report::from).flatten() {
                Err(error) if is_conflict(&error) => {
                    flags.push('c');
                    continue;
                }
                outcome => outcome?,
            },
            Step::Write | Step::Vacate => write()?,
        };
        for (table, digest) in written.iter().filter(|_| change.step == Step::Write) {
            let root = Oid::from(shape.root);
            if change.values.is_none() {
                tombstones::record_tombstone(root, digest, 0, Some(deleted_at));
                continue;
            }
            // A row of unknown version is older than any change that can still arrive.
            let (time, node) = change
                .version
                .map_or((0, None), |(time, node)| (time, Some(node)));
            tombstones::record_version((root, *table), digest, time, node, Vec::new());
        }
        flags.push(if written.is_empty() { 'f' } else { 't' });
    }
    Ok(flags)
}

/// INSERT, UPDATE and DELETE of one row. `$1` is the key, `$2` the values, and `$3` the expected `xmin`.
fn statements(shape: &Shape) -> [String; 3] {
    let joined = |each: &dyn Fn(&Column) -> Option<String>| {
        shape
            .columns
            .iter()
            .filter_map(each)
            .collect::<Vec<_>>()
            .join(", ")
    };
    let value = |column: &Column| value_from("$2::jsonb", &column.name, &column.r#type);
    let names = joined(&|column| Some(quote_identifier(&column.name)));
    let values = joined(&|column| Some(value(column)));
    // An identity column that is GENERATED ALWAYS cannot be assigned.
    let assignments = joined(&|column| {
        (!column.is_identity).then(|| format!("{} = {}", quote_identifier(&column.name), value(column)))
    });
    let (table, only, has_key) = (&shape.name, shape.only(), shape.has_key("$1::jsonb"));
    let returning = format!("RETURNING t.tableoid, {}", shape.digest());
    [
        format!(
            "INSERT INTO {table} AS t ({names}) OVERRIDING SYSTEM VALUE SELECT {values} \
              WHERE NOT EXISTS (SELECT FROM {only} WHERE {has_key}) {returning}"
        ),
        format!("UPDATE {only} SET {assignments} WHERE {has_key} AND t.xmin::text = $3 {returning}"),
        format!("DELETE FROM {only} WHERE {has_key} AND t.xmin::text = $3 {returning}"),
    ]
}
