//! Deferred index builds: indexes are built after the rows are copied. Sorting all keys once is faster than inserting
//! each, several times so for unordered keys.
//!
//! The copy's transaction marks the indexes in `pg_index` as neither valid nor ready, so its inserts skip them and its
//! plans do not use them. No other transaction sees this: REINDEX builds each index into a new file and sets both flags
//! again before the commit, and an abort undoes everything.

use pgrx::pg_sys::Oid;

use crate::logical::apply::exec::truncate::delete_rows::DeleteRowsError;
use crate::pg::bgworker::with_latest_snapshot;
use crate::pg::relation::with_partitions;
use crate::pg::run_as::{self, Operation};
use crate::pg::scope::Scope;
use crate::pg::server;
use crate::pg::spi::{Error, execute, execute_for_user, read, read_one};

/// Disables the indexes of an empty table and its partitions for this transaction, and returns them for [`build`].
/// Tables that have rows are skipped, and nothing is deferred if triggers fire, since they may look up rows. Other
/// sessions can read the table until its indexes are built, and write to it after the commit.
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
        columns!(Oid, String, bool),
    )?;
    if parts.is_empty() || parts.iter().any(|(_, _, triggers)| *triggers) {
        return Ok(Vec::new());
    }
    let mut indexes = Vec::new();
    for (oid, name, _) in parts {
        // Lock before checking for rows: rows that other sessions wrote earlier must stay reachable through the
        // indexes.
        execute(
            &format!("LOCK TABLE ONLY {name} IN SHARE ROW EXCLUSIVE MODE"),
            &[],
        )?;
        if with_latest_snapshot(|| server::holds_rows(oid)) {
            continue;
        }
        // Not those that may call a user's function, also in a domain's check: the parallel workers of REINDEX would give it
        // neither its search_path nor its session user.
        indexes.extend(crate::pg::spi::write(
            "UPDATE pg_catalog.pg_index SET indisready = false, indisvalid = false \
              WHERE indrelid = $1 AND indisready AND indisvalid AND indislive \
                AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_proc p ON p.oid = d.refobjid \
                                  JOIN pg_catalog.pg_language l ON l.oid = p.prolang \
                                 WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = indexrelid \
                                   AND d.refclassid = 'pg_catalog.pg_proc'::regclass \
                                   AND l.lanname NOT IN ('c', 'internal')) \
                AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_type t ON t.oid = d.refobjid \
                                 WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = indexrelid \
                                   AND d.refclassid = 'pg_catalog.pg_type'::regclass AND t.typtype = 'd') \
          RETURNING indexrelid",
            &[oid.into()],
            |row| row.get::<Oid>(1),
        )?);
    }
    Ok(indexes)
}

/// The deferrable unique and exclusion constraints of a table and its partitions, each with whether [`duplicate`] can
/// check it. The server checks them with triggers, which do not fire for copied rows. [`build`] checks all of them.
pub(crate) fn unchecked(table: Oid) -> Result<Vec<(Oid, bool)>, Error> {
    if server::has_only_immediate_indexes(table) {
        return Ok(Vec::new());
    }
    read(
        &format!(
            "SELECT i.indexrelid, NOT i.indisexclusion \
               FROM pg_catalog.pg_index i JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid AND c.relkind = 'i' \
              WHERE i.indrelid = ANY ({}) AND NOT i.indimmediate AND i.indislive ORDER BY 1",
            with_partitions("$1")
        ),
        &[table.into()],
        columns!(_, _),
    )
}

/// Finds a violation of a deferrable unique constraint, and returns the constraint's name and the duplicate values.
/// Unlike an index build, this does not block readers.
pub(crate) fn duplicate(index: Oid) -> Result<Option<(String, String)>, DeleteRowsError> {
    let found = read_one(
        // Such a constraint has only plain columns with their types' default operator classes.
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
    let compared = if nulls_count {
        "true".to_owned()
    } else {
        format!("pg_catalog.num_nulls({columns}) = 0")
    };
    let query = format!(
        "SELECT pg_catalog.format('%s', ROW({columns})) FROM ONLY {name} WHERE {compared} \
          GROUP BY {columns} HAVING pg_catalog.count(*) > 1 LIMIT 1"
    );
    let values = run_as::as_owner_of(table, &name, Operation::Read, || {
        read_one(&query, &[], |row| row.get(1))
    })??;
    Ok(values.map(|values| (constraint, values)))
}

/// Builds one index and enables it again. Its name is looked up now, since another session may have renamed it and
/// given the old name to another index.
pub(crate) fn build(index: Oid) -> Result<(), Error> {
    let (name, table, has_code): (String, Oid, bool) = read_one(
        "SELECT indexrelid::pg_catalog.regclass::text, indrelid, indexprs IS NOT NULL OR indpred IS NOT NULL \
           FROM pg_catalog.pg_index WHERE indexrelid = $1",
        &[index.into()],
        columns!(_, _, _),
    )?
    .ok_or(Error::Null { column: 1 })?;
    let statement = format!("REINDEX INDEX {name}");
    // Outside a scope the build can have parallel workers.
    if has_code {
        Scope::of_maintenance(table).run(|| execute_for_user(&statement, &[]))?
    } else {
        execute(&statement, &[])?
    };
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
            reason: format!("index \"{name}\" is not valid after REINDEX"),
        }),
    }
}
