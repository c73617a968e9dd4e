//! Row fetch (`ha.asked_row`): reads a row for a subscriber that lacks an unchanged TOAST value.
//!
//! The table is read as its owner, like everything that runs code of the table's types and indexes. The replication
//! role therefore needs no privileges on it.

use pgrx::pg_sys::Oid;

use crate::logical::catalog::membership;
use crate::logical::catalog::residency;
use crate::logical::catalog::schema_mode;
use crate::pg::run_as::{self, Operation};
use crate::pg::spi::{Error, read_one};

/// A row fetched by its key. All fields are empty if there is no such row.
#[derive(Debug, Clone, Default)]
pub(crate) struct FetchedRow {
    /// Its columns as text, in the database's encoding.
    pub(crate) values: Vec<Option<Vec<u8>>>,
    /// The transaction that wrote it.
    pub(crate) writer: Option<String>,
    /// When that committed (TimestampTz), and its origin's number, as far as they are known.
    pub(crate) committed_at: Option<pgrx::datum::TimestampWithTimeZone>,
    pub(crate) origin: Option<Oid>,
}

/// The table to fetch from.
pub(crate) struct FetchTable {
    relation: Oid,
    /// The topmost partitioned table above it, or itself.
    pub(crate) root: Oid,
    /// The table is in a replication set, or the caller may read it anyway.
    pub(crate) may_be_read: bool,
    name: String,
}

/// The table of this (quoted) name; raises if there is none.
pub(crate) fn table(name: &str) -> Result<Option<FetchTable>, Error> {
    read_one(
        "SELECT t.oid, coalesce(pg_catalog.pg_partition_root(t.oid)::oid, t.oid), \
                EXISTS (SELECT FROM ha.replication_set_tables m WHERE m.relation = t.oid) \
                  OR (SELECT pg_catalog.bool_and(pg_catalog.has_table_privilege(caller, t.oid, 'SELECT')) \
                        FROM pg_catalog.unnest($2) caller) \
           FROM (SELECT $1::pg_catalog.regclass::oid) t (oid)",
        &[name.into(), crate::pg::scope::callers().into()],
        |row| {
            Ok(FetchTable {
                relation: row.get(1)?,
                root: row.get(2)?,
                may_be_read: row.get(3)?,
                name: name.to_owned(),
            })
        },
    )
}

/// Compares the key by the operators of the index that keeps it unique, so that this is searched and not the table; the
/// type is the one that they compare, or the column's own, without its domains, where they compare types of any name.
const CONDITIONS: &str = "SELECT pg_catalog.string_agg(CASE WHEN o.oid IS NULL \
              THEN pg_catalog.format('pg_catalog.format(''%%s'', %I) OPERATOR(pg_catalog.=) %L', k.name, k.value) \
              ELSE pg_catalog.format('%1$I::%2$s OPERATOR(%3$I.%4$s) %5$L::%2$s', k.name, pg_catalog.format_type( \
                     CASE WHEN i.typtype <> 'p' THEN i.oid ELSE ( \
                        WITH RECURSIVE b (oid, below) AS ( \
                            SELECT y.oid, y.typbasetype FROM pg_catalog.pg_type y WHERE y.oid = a.atttypid \
                             UNION ALL \
                            SELECT y.oid, y.typbasetype FROM b JOIN pg_catalog.pg_type y ON y.oid = b.below) \
                        SELECT b.oid FROM b WHERE b.below = 0) END, -1), n.nspname, o.oprname, k.value) END, ' AND ') \
       FROM ROWS FROM (pg_catalog.unnest($2::text[]), pg_catalog.unnest($3::text[])) k (name, value) \
       LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = $1 AND a.attname = k.name AND NOT a.attisdropped \
       LEFT JOIN LATERAL ( \
            SELECT c.opcfamily, c.opcintype FROM pg_catalog.pg_index x \
             CROSS JOIN LATERAL ROWS FROM (pg_catalog.unnest(x.indkey::int2[]), pg_catalog.unnest(x.indclass::oid[])) \
                        u (attnum, opclass) \
              JOIN pg_catalog.pg_opclass c ON c.oid = u.opclass \
             WHERE x.indrelid = a.attrelid AND x.indisunique AND u.attnum = a.attnum \
             ORDER BY x.indisreplident DESC, x.indisprimary DESC LIMIT 1) c ON true \
       LEFT JOIN pg_catalog.pg_type i ON i.oid = c.opcintype \
       LEFT JOIN pg_catalog.pg_amop p ON p.amopfamily = c.opcfamily AND p.amoplefttype = c.opcintype \
                                     AND p.amoprighttype = c.opcintype AND p.amopstrategy = 3 AND p.amopmethod = 403 \
       LEFT JOIN pg_catalog.pg_operator o ON o.oid = p.amopopr \
       LEFT JOIN pg_catalog.pg_namespace n ON n.oid = o.oprnamespace";

/// Looks for the row with this key, not among those of tables that inherit from its table. `columns` and `key` are names,
/// not quoted.
///
/// # Errors
/// The table's owner may not read it. What PostgreSQL raises is raised.
pub(crate) fn find(
    source: &FetchTable,
    columns: &[String],
    key: Vec<String>,
    values: Vec<String>,
) -> Result<FetchedRow, FetchRowError> {
    let conditions: Option<String> = read_one(
        CONDITIONS,
        &[source.relation.into(), key.into(), values.into()],
        |row| row.maybe(1),
    )?
    .flatten();
    let Some(conditions) = conditions else {
        return Ok(FetchedRow::default());
    };
    let wanted: String = columns
        .iter()
        .map(|column| {
            let name = pgrx::spi::quote_identifier(column);
            format!(
                "CASE WHEN {name} IS DISTINCT FROM NULL THEN pg_catalog.convert_to(pg_catalog.format('%s', {name}), \
                      pg_catalog.getdatabaseencoding()) END, "
            )
        })
        .collect();
    // The row may have become private since the change. The caller is unknown, and may be the partner of an upgrade.
    let shared = residency::condition(&residency::parts(source.relation, residency::effective));
    let conditions = match shared
        .filter(|_| residency::partner().is_none() && membership::of(source.relation).is_some())
    {
        Some(shared) => format!("{conditions} AND {shared}"),
        None => conditions,
    };
    let (table, oid) = (&source.name, source.relation.to_u32());
    let statement = format!(
        "SELECT {wanted} xmin::text, pg_catalog.pg_xact_commit_timestamp(xmin), \
                (pg_catalog.pg_xact_commit_timestamp_origin(xmin)).roident \
           FROM {table} WHERE {conditions} \
            AND (tableoid = {oid} OR tableoid IN (SELECT relid FROM pg_catalog.pg_partition_tree({oid})))"
    );
    let after = columns.len();
    run_as::set_mirrored(schema_mode::covers_keyless_tables());
    let found = run_as::as_owner_of(source.relation, table, Operation::Read, || {
        read_one(&statement, &[], |row| {
            Ok(FetchedRow {
                values: (1..=after)
                    .map(|column| row.maybe(column))
                    .collect::<Result<_, _>>()?,
                writer: row.maybe(after + 1)?,
                committed_at: row.maybe(after + 2)?,
                origin: row.maybe(after + 3)?,
            })
        })
    })??;
    let mut found: FetchedRow = found.unwrap_or_default();
    // The commit of a rewrite is not the row's version. The subscriber looks up entries of single rows itself.
    let rewritten = read_one(
        "SELECT 1 FROM ha.row_versions WHERE key = '' AND holds_for::text = $2 \
            AND relation IN (SELECT $1 UNION ALL SELECT relid::oid FROM pg_catalog.pg_partition_tree($1))",
        &[source.relation.into(), found.writer.as_deref().into()],
        |row| row.get::<i32>(1),
    )?;
    if rewritten.is_some() {
        found.committed_at = None;
    }
    Ok(found)
}

/// Why a row could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchRowError {
    #[error(transparent)]
    Table(#[from] run_as::Error),
    #[error(transparent)]
    Catalog(#[from] Error),
}
