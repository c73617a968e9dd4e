//! The check for orphans: rows whose parent another node deleted while they were written.
//!
//! `ha.doctor()` must stay cheap, so it reads only the end of a large table, where new rows usually are.

use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::server::Check;
use crate::pg::error::{Report, SqlResult};
use crate::pg::run_as::{self, Operation};
use crate::pg::spi::{read, read_one};
use crate::pg::subxact;

/// The blocks that all foreign keys share, and the least that each gets.
const BLOCKS: i32 = 8192;
const MIN_BLOCKS: i32 = 64;
/// The most foreign keys that the finding names.
const NAMED: usize = 5;

/// Each table or partition with a foreign key, the query for its orphans, and whether that reads all of it. The query is
/// NULL if the table's owner could not run it at once.
const QUERIES: &str = "\
    WITH keys AS MATERIALIZED ( \
        SELECT f.leaf, k.oid, k.conname, k.confrelid, \
               held.oids && ARRAY[f.leaf::oid, k.confrelid] AS locked, \
               greatest($1 / count(*) OVER (), $2) AS blocks \
          FROM ha.foreign_keys() f JOIN pg_constraint k ON k.oid = f.constraint_oid, \
               (SELECT ARRAY(SELECT relation FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND relation IS NOT NULL)) \
               held (oids) \
         WHERE k.convalidated) \
    SELECT k.leaf::oid, format('%I on %s', k.conname, k.leaf), \
           CASE WHEN NOT k.locked AND has_table_privilege(c.relowner, p.oid, 'SELECT') \
                 AND has_schema_privilege(c.relowner, p.relnamespace, 'USAGE') \
                 AND has_schema_privilege(c.relowner, c.relnamespace, 'USAGE') \
                 AND NOT (p.relrowsecurity AND (p.relforcerowsecurity OR p.relowner <> c.relowner)) \
                THEN ha.orphans_query(k.oid, k.leaf, s.first_block) END, \
           s.first_block <= 0 \
      FROM keys k JOIN pg_class c ON c.oid = k.leaf JOIN pg_class p ON p.oid = k.confrelid, \
           LATERAL (SELECT CASE WHEN k.locked THEN 0 ELSE coalesce(pg_relation_size(k.leaf), 0) END \
                           / current_setting('block_size')::bigint - k.blocks) s (first_block) \
     ORDER BY 2";

/// The check, on a node that receives changes and has foreign keys.
pub(super) fn check() -> SqlResult<Option<Check>> {
    let applies = read_one(
        "SELECT to_regprocedure('ha.foreign_keys()') IS NOT NULL \
            AND NOT EXISTS (SELECT FROM ha.subscription_tables WHERE state <> 'ready')",
        &[],
        |row| row.get::<bool>(1),
    )?;
    if applies != Some(true) {
        return Ok(None);
    }
    let keys = read(QUERIES, &[BLOCKS.into(), MIN_BLOCKS.into()], |row| {
        Ok((
            row.get::<Oid>(1)?,
            row.get::<String>(2)?,
            row.maybe::<String>(3)?,
            row.get::<bool>(4)?,
        ))
    })?;
    if keys.is_empty() {
        return Ok(None);
    }
    let (mut violated, mut incomplete) = (Vec::new(), 0);
    for (table, name, query, is_whole) in keys {
        // Planning a query may run code of the table's owner.
        let has_orphans = |query: String| {
            let count = format!("SELECT count(*) > 0 FROM ({query}) orphans");
            let run = || read_one(&count, &[], |row| row.get::<bool>(1));
            // A query that the owner may not run is no reason for the whole doctor to fail.
            match subxact::run(|| run_as::as_owner_of(table, &name, Operation::Read, run))
                .map_err(Report::from)
            {
                Err(report) if report.code() == Code::ERRCODE_QUERY_CANCELED => Err(report),
                outcome => Ok(outcome.ok().and_then(|allowed| allowed.ok()?.ok()?)),
            }
        };
        match query.map(has_orphans).transpose()?.flatten() {
            Some(true) => violated.push(name),
            Some(false) if is_whole => {}
            _ => incomplete += 1,
        }
    }
    let mut found = match violated.as_slice() {
        [] => "no orphans".to_owned(),
        all => format!("orphans violate {}", all[..all.len().min(NAMED)].join(", ")),
    };
    if violated.len() > NAMED {
        found.push_str(&format!(" and {} more", violated.len() - NAMED));
    }
    if incomplete > 0 {
        found.push_str(&format!(
            "; {incomplete} not checked in full, which ha.check_foreign_keys() does"
        ));
    }
    Ok(Some(Check::new(
        "foreign keys",
        violated.is_empty(),
        found,
        "a parent for every row",
        "One node deleted a parent while another wrote its child, and a dump of this database will not restore. List the \
         rows with ha.check_foreign_keys(). Delete them, or insert their parents, on one node.",
    )))
}
