//! Indexes that are built after the rows of a copy have come: sorting all keys once is faster than finding a place for
//! each of them, several times so where they come in no order.
//!
//! Within the copy's transaction the indexes are marked in `pg_index` as neither valid nor ready: this transaction's
//! inserts pass them over and its plans do not use them. Nobody else sees the mark, which is gone before the commit:
//! REINDEX builds each index into a file of its own and sets both marks again; an abort leaves all as it was.

use pgrx::pg_sys::Oid;

use crate::logical::apply::exec::truncate::delete_rows::EmptyError;
use crate::pg::bgworker::with_latest_snapshot;
use crate::pg::relation::with_partitions;
use crate::pg::run_as::{self, Operation};
use crate::pg::server;
use crate::pg::spi::{Error, execute, read, read_one};

/// Takes the indexes of an empty table, and of its partitions, out of use for this transaction; returns them, for
/// [`build`]. Empty where that cannot be or is not worth it: rows are there, or triggers of the table run and may
/// look rows up. Others can read the table until its indexes are built, and write to it after the commit.
pub(crate) fn defer(table: Oid) -> Result<Vec<Oid>, Error> {
    let parts = read(
        &format!(
            "SELECT c.oid, c.oid::regclass::text, \
                    EXISTS (SELECT FROM pg_catalog.pg_trigger g \
                             WHERE g.tgrelid = c.oid AND NOT g.tgisinternal AND g.tgenabled IN ('A', 'R')) \
               FROM pg_catalog.pg_class c WHERE c.oid = ANY ({}) AND c.relkind = 'r' ORDER BY 1",
            with_partitions("$1")
        ),
        &[table.into()],
        |row| Ok((row.get::<Oid>(1)?, row.get::<String>(2)?, row.get::<bool>(3)?)),
    )?;
    if parts.is_empty() || parts.iter().any(|(_, _, triggers)| *triggers) {
        return Ok(Vec::new());
    }
    let mut indexes = Vec::new();
    for (oid, name, _) in parts {
        // What is not in the indexes must not be found through them: the rows that others wrote before this lock.
        execute(
            &format!("LOCK TABLE ONLY {name} IN SHARE ROW EXCLUSIVE MODE"),
            &[],
        )?;
        if with_latest_snapshot(|| server::holds_rows(oid)) {
            continue;
        }
        // Not those with functions that may need a search_path: REINDEX and its parallel workers give them none.
        indexes.extend(crate::pg::spi::write(
            "UPDATE pg_catalog.pg_index SET indisready = false, indisvalid = false \
              WHERE indrelid = $1 AND indisready AND indisvalid AND indislive \
                AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_proc p ON p.oid = d.refobjid \
                                  JOIN pg_catalog.pg_language l ON l.oid = p.prolang \
                                 WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = indexrelid \
                                   AND d.refclassid = 'pg_catalog.pg_proc'::regclass \
                                   AND l.lanname NOT IN ('c', 'internal')) \
          RETURNING indexrelid",
            &[oid.into()],
            |row| row.get::<Oid>(1),
        )?);
    }
    Ok(indexes)
}

/// Unique indexes and exclusion constraints of a table and its partitions that the server checks by triggers, at the end of a
/// statement or transaction: not for the rows of a copy, where those do not run. [`build`] does. With each, whether
/// [`duplicate`] can tell as well.
pub(crate) fn unchecked(table: Oid) -> Result<Vec<(Oid, bool)>, Error> {
    read(
        &format!(
            "SELECT i.indexrelid, NOT i.indisexclusion \
               FROM pg_catalog.pg_index i JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid AND c.relkind = 'i' \
              WHERE i.indrelid = ANY ({}) AND NOT i.indimmediate AND i.indislive ORDER BY 1",
            with_partitions("$1")
        ),
        &[table.into()],
        |row| Ok((row.get(1)?, row.get(2)?)),
    )
}

/// What several rows have in the columns of a deferrable unique constraint, by its name; None: nothing. Others may read the
/// table meanwhile, as they may not while its index is built.
pub(crate) fn duplicate(index: Oid) -> Result<Option<(String, String)>, EmptyError> {
    let found = read_one(
        // Such a constraint has plain columns alone, and their types' own ways to compare.
        "SELECT i.indrelid, pg_catalog.format('%I.%I', n.nspname, t.relname), c.relname::text, i.indnullsnotdistinct, \
                (SELECT pg_catalog.string_agg(pg_catalog.quote_ident(a.attname), ', ' ORDER BY k.place) \
                   FROM pg_catalog.unnest(i.indkey::int2[]) WITH ORDINALITY k (attnum, place) \
                   JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum \
                  WHERE k.place <= i.indnkeyatts) \
           FROM pg_catalog.pg_index i JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid \
           JOIN pg_catalog.pg_class t ON t.oid = i.indrelid JOIN pg_catalog.pg_namespace n ON n.oid = t.relnamespace \
          WHERE i.indexrelid = $1",
        &[index.into()],
        |row| {
            let (table, name): (Oid, String) = (row.get(1)?, row.get(2)?);
            let (constraint, nulls_count): (String, bool) = (row.get(3)?, row.get(4)?);
            Ok((table, name, constraint, nulls_count, row.get::<String>(5)?))
        },
    )?;
    let Some((table, name, constraint, nulls_count, columns)) = found else {
        return Ok(None);
    };
    let compared = match nulls_count {
        true => "true".to_owned(),
        false => format!("pg_catalog.num_nulls({columns}) = 0"),
    };
    let question = format!(
        "SELECT pg_catalog.format('%s', ROW({columns})) FROM ONLY {name} WHERE {compared} \
          GROUP BY {columns} HAVING pg_catalog.count(*) > 1 LIMIT 1"
    );
    let values = run_as::as_owner_of(table, &name, Operation::Read, || {
        read_one(&question, &[], |row| row.get(1))
    })??;
    Ok(values.map(|values| (constraint, values)))
}

/// Builds one of them; it is in use again. (By what it is called now: somebody may have given it another name, and this
/// one to another index.)
pub(crate) fn build(index: Oid) -> Result<(), Error> {
    let name = read_one(
        "SELECT $1::oid::pg_catalog.regclass::text",
        &[index.into()],
        |row| row.get::<String>(1),
    )?
    .ok_or(Error::Null { column: 1 })?;
    execute(&format!("REINDEX INDEX {name}"), &[])?;
    let built = with_latest_snapshot(|| {
        read_one(
            "SELECT indisready AND indisvalid FROM pg_catalog.pg_index WHERE indexrelid = $1",
            &[index.into()],
            |row| row.get::<bool>(1),
        )
    })?;
    match built {
        Some(true) => Ok(()),
        _ => Err(Error::Content {
            table: "pg_index",
            reason: format!("index {name} was not built"),
        }),
    }
}
