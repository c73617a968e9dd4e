//! The check for orphans: rows whose parent another node deleted while they were written.
//!
//! `ha.doctor()` must stay cheap, so it reads only the end of a large table, where new rows usually are. The
//! compare worker reads such tables in full, and stores where their orphans are. The doctor then looks there too.

use pg_ha_model::sql::quote_literal;
use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use crate::logical::catalog::schema_mode;
use crate::node::prerequisites::Check;
use crate::pg::error::{Report, SqlResult};
use crate::pg::run_as::{self, Operation};
use crate::pg::spi::{self, read, read_one};
use crate::pg::{bgworker, raised, subxact};

/// The blocks that all foreign keys share, and the least that each gets.
const BLOCKS: i32 = 8192;
const MIN_BLOCKS: i32 = 64;
/// The most foreign keys that the finding names.
const NAMED: usize = 5;
/// The most orphans of one foreign key whose places are stored.
const PLACES: usize = 1000;

/// The fields of [`ForeignKey`], in their order.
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
                THEN ha.orphans_query(k.oid, k.leaf) END, \
           greatest(s.first_block, 0), k.oid, \
           (SELECT o.places::text FROM ha.orphan_places o WHERE o.constraint_oid = k.oid AND o.leaf = k.leaf::oid) \
      FROM keys k JOIN pg_class c ON c.oid = k.leaf JOIN pg_class p ON p.oid = k.confrelid, \
           LATERAL (SELECT CASE WHEN k.locked THEN 0 ELSE coalesce(pg_relation_size(k.leaf), 0) END \
                           / current_setting('block_size')::bigint - k.blocks) s (first_block) \
     ORDER BY 2";

/// A foreign key of one table or partition.
struct ForeignKey {
    table: Oid,
    name: String,
    /// The query for its orphans, unless the table's owner could not run it at once.
    query: Option<String>,
    /// Where the doctor starts to read.
    first_block: i64,
    constraint: Oid,
    /// Where the compare worker has found orphans, as an array of `tid`.
    places: Option<String>,
}

fn foreign_keys() -> SqlResult<Vec<ForeignKey>> {
    Ok(read(QUERIES, &[BLOCKS.into(), MIN_BLOCKS.into()], |row| {
        Ok(ForeignKey {
            table: row.get(1)?,
            name: row.get(2)?,
            query: row.maybe(3)?,
            first_block: row.get(4)?,
            constraint: row.get(5)?,
            places: row.maybe(6)?,
        })
    })?)
}

impl ForeignKey {
    /// The places of some of the orphans whose `place` meets a condition. `None` if the query could not run.
    fn orphans(&self, condition: &str) -> SqlResult<Option<Vec<String>>> {
        let Some(query) = &self.query else { return Ok(None) };
        // With LIMIT in the same query, the planner would expect to find orphans soon.
        let query = format!(
            "WITH found AS MATERIALIZED (SELECT place FROM ({query}) orphans WHERE {condition}) \
             SELECT place::text FROM found LIMIT {PLACES}"
        );
        let run = || read(&query, &[], |row| row.get::<String>(1));
        run_as::set_mirrored(schema_mode::covers_keyless_tables());
        // Planning a query may run code of the table's owner. One that the owner may not run must not fail the doctor.
        match subxact::run(|| run_as::as_owner_of(self.table, &self.name, Operation::Read, run))
            .map_err(Report::from)
        {
            Err(report) if report.code() == Code::ERRCODE_QUERY_CANCELED => Err(report),
            outcome => Ok(outcome.ok().and_then(|allowed| allowed.ok()?.ok())),
        }
    }

    /// Whether there is an orphan where the doctor looks.
    fn is_violated(&self) -> SqlResult<Option<bool>> {
        if let Some(places) = &self.places {
            let stored = self.orphans(&format!("place = ANY ({}::tid[])", quote_literal(places)))?;
            if stored.is_some_and(|found| !found.is_empty()) {
                return Ok(Some(true));
            }
        }
        let condition = match self.first_block {
            0 => "true".to_owned(),
            block => format!("place >= '({block},0)'"),
        };
        Ok(self.orphans(&condition)?.map(|found| !found.is_empty()))
    }
}

/// Reads the tables in full that the doctor does not, each in a transaction of its own. In a worker.
pub(super) fn find_orphans() -> SqlResult<()> {
    let started = bgworker::read(spi::now_text)?;
    for key in bgworker::read(foreign_keys)?
        .iter()
        .filter(|key| key.first_block > 0)
    {
        bgworker::handle_interrupts(0);
        bgworker::read(|| -> SqlResult<()> {
            // A key that cannot be checked now keeps its places.
            let found = key.orphans("true")?;
            spi::execute(
                "INSERT INTO ha.orphan_places AS o VALUES ($1, $2, $3::tid[], now()) ON CONFLICT (constraint_oid, leaf) \
                 DO UPDATE SET places = coalesce($3::tid[], o.places), checked_at = now()",
                &[key.constraint.into(), key.table.into(), found.into()],
            )?;
            Ok(())
        })?;
    }
    let prune = "DELETE FROM ha.orphan_places WHERE checked_at < $1::timestamptz";
    bgworker::read(|| spi::execute(prune, &[started.as_str().into()]).map(drop))
}

/// The check, on a node that receives changes and has foreign keys.
pub(crate) fn check() -> SqlResult<Option<Check>> {
    let applies = read_one(
        "SELECT to_regprocedure('ha.foreign_keys()') IS NOT NULL \
            AND NOT EXISTS (SELECT FROM ha.subscription_tables WHERE state <> 'ready')",
        &[],
        |row| row.get::<bool>(1),
    )?;
    if applies != Some(true) {
        return Ok(None);
    }
    let keys = foreign_keys()?;
    if keys.is_empty() {
        return Ok(None);
    }
    let (mut violated, mut incomplete) = (Vec::new(), 0);
    for key in keys {
        match key.is_violated()? {
            Some(true) => violated.push(key.name),
            Some(false) if key.first_block == 0 => {}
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

/// The keys of all orphans of one table or partition, as JSON. They are read with the caller's privileges.
pub(crate) fn orphan_keys(constraint: Oid, leaf: Oid) -> SqlResult<Vec<String>> {
    let arguments = [constraint.into(), leaf.into()];
    let query = read("SELECT ha.orphans_query($1, $2)", &arguments, |row| {
        row.maybe::<String>(1)
    })?;
    let Some(query) = query.into_iter().flatten().next() else {
        return Ok(Vec::new());
    };
    let keys = format!("SELECT key::text FROM ({query}) orphans");
    Ok(raised::as_caller(|| read(&keys, &[], |row| row.get(1)))?)
}
