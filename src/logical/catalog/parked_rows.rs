//! `ha.waiting_row_entries`: bulk operations on parked rows. Single rows are written and read by
//! [`crate::logical::conflict::parked_rows`].

use data_encoding::HEXLOWER;
use pgrx::pg_sys::Oid;

use super::tombstones::{LaterGenerations, time};
use crate::pg::spi::{Error, execute, read, read_one};

/// A table with parked rows, and the columns of its key.
pub(crate) struct ParkedTable {
    pub(crate) relation: Oid,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) columns: Vec<KeyColumn>,
}

/// A column of a key.
pub(crate) struct KeyColumn {
    pub(crate) name: String,
    pub(crate) type_oid: Oid,
    pub(crate) typmod: i32,
}

/// The table itself.
pub(crate) fn table() -> Result<Oid, Error> {
    read_one("SELECT 'ha.waiting_row_entries'::regclass::oid", &[], |row| {
        row.get(1)
    })?
    .ok_or(Error::Null { column: 1 })
}

/// Whether any row is parked.
pub(crate) fn any() -> Result<bool, Error> {
    Ok(
        read_one("SELECT EXISTS (SELECT FROM ha.waiting_row_entries)", &[], |row| {
            row.get(1)
        })?
        .unwrap_or_default(),
    )
}

/// Whether a row of this table or partition is parked.
pub(crate) fn any_of(table: Oid) -> Result<bool, Error> {
    let sql = "SELECT FROM ha.waiting_row_entries WHERE $1 IN (relation, held_by) LIMIT 1";
    Ok(read_one(sql, &[table.into()], |_| Ok(()))?.is_some())
}

/// The tables with parked rows, except those that no longer have a key.
pub(crate) fn tables() -> Result<Vec<ParkedTable>, Error> {
    let mut tables = read(
        "SELECT c.oid, n.nspname::text, c.relname::text \
           FROM (SELECT DISTINCT relation FROM ha.waiting_row_entries) w \
           JOIN pg_catalog.pg_class c ON c.oid = w.relation \
           JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace",
        &[],
        |row| {
            Ok(ParkedTable {
                relation: row.get(1)?,
                namespace: row.get(2)?,
                name: row.get(3)?,
                columns: Vec::new(),
            })
        },
    )?;
    for table in &mut tables {
        table.columns = read(
            "SELECT a.attname::text, a.atttypid, a.atttypmod \
               FROM pg_catalog.unnest($2::int2[]) WITH ORDINALITY k (attnum, place) \
               JOIN pg_catalog.pg_attribute a ON a.attrelid = $1 AND a.attnum = k.attnum ORDER BY k.place",
            &[
                table.relation.into(),
                super::row_identity::key_numbers(table.relation).into(),
            ],
            columns!(KeyColumn: name, type_oid, typmod),
        )?;
    }
    tables.retain(|table| !table.columns.is_empty());
    Ok(tables)
}

/// The keys of a table's parked rows, from the newest row to the oldest: the values of the columns, as text in the
/// server's encoding.
pub(crate) fn keys(table: &ParkedTable) -> Result<Vec<Vec<Vec<u8>>>, Error> {
    let names: Vec<String> = table.columns.iter().map(|column| column.name.clone()).collect();
    let rows = read(
        "SELECT ARRAY(SELECT pg_catalog.encode(pg_catalog.convert_to( \
                               w.\"values\"[pg_catalog.array_position(w.columns, n.name)], \
                               pg_catalog.getdatabaseencoding()), 'hex') \
                        FROM pg_catalog.unnest($2::text[]) WITH ORDINALITY n (name, place) ORDER BY n.place) \
           FROM ha.waiting_row_entries w WHERE w.relation = $1 \
          ORDER BY w.committed_at DESC, w.origin DESC NULLS FIRST, w.key DESC",
        &[table.relation.into(), names.into()],
        |row| row.get::<Vec<String>>(1),
    )?;
    let bytes = |hex: &String| HEXLOWER.decode(hex.as_bytes()).unwrap_or_default();
    Ok(rows.iter().map(|row| row.iter().map(bytes).collect()).collect())
}

/// Assigns copied parked rows to the partitions whose TRUNCATE removes them, where a partition of that name exists
/// here.
pub(crate) fn assign(relation: Oid, (keys, partitions): (Vec<String>, Vec<String>)) -> Result<(), Error> {
    execute(
        "UPDATE ha.waiting_row_entries w SET held_by = pg_catalog.to_regclass(p.name) \
           FROM ROWS FROM (pg_catalog.unnest($2::text[]), pg_catalog.unnest($3::text[])) p (key, name) \
          WHERE w.relation = $1 AND w.key = p.key::bytea \
            AND pg_catalog.pg_partition_root(pg_catalog.to_regclass(p.name))::oid = $1",
        &[relation.into(), keys.into(), partitions.into()],
    )?;
    Ok(())
}

/// Records the local column numbers in copied parked rows. The provider's numbers would be wrong, and without numbers
/// the rows would not follow a column that is renamed.
pub(crate) fn number_columns(relation: Oid) -> Result<(), Error> {
    execute(
        "UPDATE ha.waiting_row_entries w \
            SET numbers = ARRAY(SELECT a.attnum FROM pg_catalog.unnest(w.columns) WITH ORDINALITY c (name, place) \
                                  LEFT JOIN pg_catalog.pg_attribute a \
                                         ON a.attrelid = w.held_by AND a.attname = c.name AND NOT a.attisdropped \
                                 ORDER BY c.place) \
          WHERE w.relation = $1 AND w.numbers IS NULL",
        &[relation.into()],
    )?;
    Ok(())
}

/// Removes the parked rows of a table or partition that a TRUNCATE deletes: those up to its time (None: all), except
/// for those of later generations.
pub(crate) fn truncated(
    relation: Oid,
    up_to: Option<i64>,
    later: Option<&LaterGenerations>,
) -> Result<(), Error> {
    let (keys, tables) = later.map_or_else(Default::default, |later| {
        (later.keys.clone(), later.tables.clone())
    });
    let older = up_to.map_or_else(|| "true".to_owned(), |at| format!("committed_at <= {}", time(at)));
    execute(
        &format!(
            "DELETE FROM ha.waiting_row_entries \
              WHERE (relation = $1 OR held_by = $1) AND key <> ALL ($2::bytea[]) \
                AND held_by <> ALL ($3::oid[]) AND {older}"
        ),
        &[relation.into(), keys.into(), tables.into()],
    )?;
    Ok(())
}

/// Removes all parked rows of a table.
pub(crate) fn remove_all(relation: Oid) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.waiting_row_entries WHERE relation = $1",
        &[relation.into()],
    )?;
    Ok(())
}
