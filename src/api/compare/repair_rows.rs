//! `ha.repair_rows`: the part of a repair that runs on the node to be repaired. It writes as an applier does: as the
//! table's owner, without ordinary triggers, with each row's true version, and for no subscriber.

use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use pgrx::spi::quote_identifier;
use serde::{Deserialize, Serialize};

use super::shape::{Column, Shape, value_from};
use crate::api::arguments::required;
use crate::logical::apply::conflict::tombstones;
use crate::pg::error::{Report, SqlResult};
use crate::pg::run_as::{self, Operation};
use crate::pg::{origin, server, spi};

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
}

/// A connecting role may repair what other nodes write anyway, and what it may write itself.
const PERMITTED: &str = "SELECT $1::regclass::text, \
        EXISTS (SELECT FROM ha.replication_set_tables WHERE relation IN ($1, pg_partition_root($1))) \
            AND EXISTS (SELECT FROM ha.subscriptions) \
        OR (SELECT bool_and(has_table_privilege(session_user, $1, p)) FROM unnest('{INSERT,UPDATE,DELETE}'::text[]) p)";

/// Makes the changes, and returns `t` or `f` for each: whether the row was as expected.
pub(crate) fn repair_rows(relation: Option<Oid>, changes: Option<String>) -> SqlResult<String> {
    let relation = required("relation", relation)?;
    let invalid = |detail: String| {
        Report::new(Code::ERRCODE_INVALID_PARAMETER_VALUE, "invalid repair request").detail(detail)
    };
    let changes: Vec<Change> =
        serde_json::from_str(&required("changes", changes)?).map_err(|error| invalid(error.to_string()))?;
    let permitted = spi::read_one(PERMITTED, &[relation.into()], |row| {
        Ok((row.get::<String>(1)?, row.maybe::<bool>(2)?))
    })?;
    let Some((name, Some(true))) = permitted else {
        return Err(Report::new(
            Code::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied to repair this table",
        )
        .detail("The node does not both send and receive it, and the connection's role cannot write it.")
        .hint("Grant INSERT, UPDATE and DELETE on it to the role of the node's DSN."));
    };
    let json = spi::read_one(&Shape::query(&name), &[], |row| row.get::<String>(1))?;
    let shape = json.as_deref().map(Shape::parse).transpose()?;
    let shape = shape.filter(|shape| !shape.key.is_empty() && !shape.has_merge_rules);
    let shape = shape.ok_or_else(|| {
        invalid(format!(
            "{name} is no table with a key and without merge columns."
        ))
    })?;
    let [insert, update, delete] = statements(&shape);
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
        let write = || {
            spi::write(statement, &arguments, |row| {
                Ok((row.get::<Oid>(1)?, row.get::<Vec<u8>>(2)?))
            })
        };
        let written = origin::unsent(|| run_as::as_owner_of(relation, &name, operation, write)).map_err(
            |error| {
                Report::new(Code::ERRCODE_INSUFFICIENT_PRIVILEGE, error.to_string())
                    .detail(error.detail().unwrap_or_default())
            },
        )??;
        for (table, digest) in written.iter().filter(|_| change.values.is_some()) {
            // A row of unknown version is older than any change that can still arrive.
            let (time, node) = change
                .version
                .map_or((0, None), |(time, node)| (time, Some(node)));
            tombstones::record_version((Oid::from(shape.root), *table), digest, time, node, Vec::new());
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
