//! `ha.compare_rows`: the part of a comparison that runs on each node.
//!
//! A table is read as its owner, because planning a query and converting its values can run the owner's functions. The
//! connecting role sends a request and never SQL, or it would gain the owner's privileges.

use pg_ha_model::sql::quote_literal;
use pgrx::pg_sys::Oid;
use serde::{Deserialize, Serialize};

use super::pace::Pace;
use super::shape::Shape;
use crate::logical::catalog::schema_mode;
use crate::pg::error::{Report, SqlResult};
use crate::pg::run_as::{self, Operation};
use crate::pg::{scope, server, spi};

const FETCH_ROWS: i64 = 1000;

/// A row of the answer.
type Texts = Vec<Option<String>>;

/// How a node reads its table.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Scan {
    /// The columns to compare.
    pub(super) columns: Vec<String>,
    /// In bytes per second; 0 is no limit.
    #[serde(default)]
    pub(super) max_rate: u64,
    /// The comparison's entry in the shared memory of the node that is asked.
    pub(super) progress: Option<usize>,
}

/// What a node is asked.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// [`Shape::query`]
    Shape,
    /// The same, with [`Shape::known_sums`] if the table is small and all its rows are replicated.
    ShapeWithSums { max_rate: u64 },
    /// [`Shape::sums`]
    Sums(Scan),
    /// [`Shape::listing`] of these buckets. Each row of the answer has many lines.
    Listing(Scan, Vec<u32>),
    /// [`Shape::read`] of this JSON array of keys, and whether it is for a repair.
    Read(Scan, String, bool),
}

impl Request {
    /// The query that makes this request, and returns the first `width` texts of each row `r` as columns.
    pub(super) fn query(&self, table: &str, width: usize) -> String {
        let columns: Vec<String> = (1..=width).map(|position| format!("r[{position}]")).collect();
        format!("SELECT {} FROM {}", columns.join(", "), self.call(table))
    }

    /// The FROM item that makes this request.
    pub(super) fn call(&self, table: &str) -> String {
        let request = serde_json::to_string(self).unwrap_or_default();
        format!(
            "ha.compare_rows({}, {}) r",
            quote_literal(table),
            quote_literal(&request)
        )
    }
}

pub(super) fn invalid(detail: String) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid request of a comparison").detail(detail)
}

/// The shape of a local table, if there is such a table.
fn shape_of(table: &str) -> SqlResult<Option<Shape>> {
    let Some(json) = spi::look_up(&Shape::query(), &[table.into()], |row| row.get::<String>(1))?.pop() else {
        return Ok(None);
    };
    let mut shape = Shape::parse(&json)?;
    shape.restrict();
    Ok(Some(shape))
}

fn json_of(shape: &Shape) -> Option<String> {
    serde_json::to_string(shape).ok()
}

fn with_sums(mut shape: Shape, max_rate: u64) -> SqlResult<Shape> {
    if shape.is_small()
        && shape.is_replicated
        && !shape.has_row_filter
        && is_permitted(&shape, "SELECT", "true")?
    {
        let mut sent = shape.clone();
        sent.columns.retain(|column| column.is_sent);
        let _pace = Pace::begin(max_rate, None);
        shape.known_sums = Some(sums(&sent)?.unwrap_or_default());
    }
    Ok(shape)
}

fn sums(shape: &Shape) -> SqlResult<Option<String>> {
    // The planner expects a group for each row. It would sort the table, or allocate a large hash table.
    let settings = [(c"enable_sort", c"off"), (c"work_mem", c"4MB")];
    let read = || spi::read_one(&shape.sums(), &[], |row| row.maybe::<String>(1));
    Ok(server::with_settings(&settings, || as_owner(shape, Operation::Read, read))?.flatten())
}

/// The shape of a local table. The connecting role must have all of `privileges` on it, unless the table is in a
/// replication set and `trusted`, an SQL condition, holds.
pub(super) fn permitted_shape(table: &str, privileges: &str, trusted: &str) -> SqlResult<Shape> {
    let shape = shape_of(table)?.ok_or_else(|| invalid(format!("Table {table} does not exist.")))?;
    if !is_permitted(&shape, privileges, trusted)? {
        return Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for table {table}"
        )
        .detail("The connection's role needs privileges of its own on this table.")
        .hint(format!("Grant {privileges} on it to the role of the node's DSN.")));
    }
    Ok(shape)
}

fn is_permitted(shape: &Shape, privileges: &str, trusted: &str) -> SqlResult<bool> {
    let query = format!(
        "SELECT EXISTS (SELECT FROM ha.replication_set_tables \
                         WHERE relation = ANY ($1::regclass || ARRAY(SELECT pg_partition_ancestors($1))) \
                           AND (relation = $1 OR include_partitions)) \
                AND {trusted} \
             OR (SELECT bool_and(has_table_privilege(caller, $1, p)) \
                   FROM unnest(string_to_array($2, ', ')) p, unnest($3) caller)"
    );
    let arguments = [
        Oid::from(shape.oid).into(),
        privileges.into(),
        scope::callers().into(),
    ];
    Ok(spi::look_up(&query, &arguments, |row| row.get::<bool>(1))? == [true])
}

/// Runs `work` as the table's owner.
pub(super) fn as_owner<T>(
    shape: &Shape,
    operation: Operation,
    work: impl FnOnce() -> Result<T, spi::Error>,
) -> SqlResult<T> {
    run_as::set_mirrored(schema_mode::covers_keyless_tables());
    require_schema_usage(shape, operation)?;
    let outcome =
        run_as::as_owner_of(Oid::from(shape.oid), &shape.name, operation, work).map_err(|error| {
            report!(ERRCODE_INSUFFICIENT_PRIVILEGE, error.to_string())
                .detail(error.detail().unwrap_or_default())
                .hint("Tables are compared and repaired as their owners, who must have access to all rows.")
        })?;
    Ok(outcome?)
}

/// A superuser can give a table to a role that may not use its schema. The server's own error would name neither.
fn require_schema_usage(shape: &Shape, operation: Operation) -> SqlResult<()> {
    let sql = "SELECT relnamespace::regnamespace::text, coalesce((SELECT quote_ident(rolname) FROM pg_roles WHERE oid = $2), 'PUBLIC') \
                 FROM pg_class WHERE oid = $1 AND NOT has_schema_privilege($2, relnamespace, 'USAGE')";
    let table = Oid::from(shape.oid);
    let arguments = [table.into(), run_as::user_for(table, operation).role().into()];
    let found = spi::look_up(sql, &arguments, columns!(String, String))?;
    found.first().map_or(Ok(()), |(schema, role)| {
        Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for schema {schema}"
        )
        .detail(format!(
            "Table {} is compared and repaired as {role}.",
            shape.name
        ))
        .hint(format!("Run GRANT USAGE ON SCHEMA {schema} TO {role}.")))
    })
}

/// The batches of an answer's rows.
type Answer = Box<dyn Iterator<Item = SqlResult<Vec<Texts>>>>;

/// Answers a request.
pub(crate) fn compare_rows(table: String, request: &str) -> SqlResult<Answer> {
    let request: Request = serde_json::from_str(request).map_err(|error| invalid(error.to_string()))?;
    let one_text = |text| -> Answer { Box::new(std::iter::once(Ok(vec![vec![text]]))) };
    let begin = |scan: Scan| -> SqlResult<(Shape, Pace)> {
        let mut shape = permitted_shape(&table, "SELECT", "true")?;
        shape
            .columns
            .retain(|column| column.is_sent && scan.columns.contains(&column.name));
        Ok((shape, Pace::begin(scan.max_rate, scan.progress)))
    };
    match request {
        Request::Shape => Ok(one_text(shape_of(&table)?.as_ref().and_then(json_of))),
        Request::ShapeWithSums { max_rate } => {
            let shape = shape_of(&table)?.map(|shape| with_sums(shape, max_rate));
            Ok(one_text(shape.transpose()?.as_ref().and_then(json_of)))
        }
        Request::Sums(scan) => {
            let (shape, _pace) = begin(scan)?;
            Ok(one_text(sums(&shape)?))
        }
        Request::Listing(scan, buckets) => {
            let (shape, pace) = begin(scan)?;
            let lines = batches::<String>(shape.listing(&buckets), shape, pace)?;
            Ok(Box::new(
                lines.map(|lines| Ok(vec![vec![Some(lines?.join("\n"))]])),
            ))
        }
        Request::Read(scan, keys, for_repair) => {
            let (shape, pace) = begin(scan)?;
            Ok(Box::new(batches::<Texts>(
                shape.read(&keys, for_repair),
                shape,
                pace,
            )?))
        }
    }
}

/// The first column of a query, in batches of rows.
fn batches<T: pgrx::FromDatum + pgrx::IntoDatum + 'static>(
    query: String,
    shape: Shape,
    pace: Pace,
) -> SqlResult<impl Iterator<Item = SqlResult<Vec<T>>>> {
    let cursor = as_owner(&shape, Operation::Read, || spi::Cursor::open(&query))?;
    Ok(std::iter::from_fn(move || {
        let _until_done = &pace;
        let rows = as_owner(&shape, Operation::Read, || {
            cursor.fetch(FETCH_ROWS, |row| row.get::<T>(1))
        });
        Some(rows).filter(|rows| !rows.as_ref().is_ok_and(Vec::is_empty))
    }))
}
