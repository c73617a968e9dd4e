//! The check for orphans: rows whose parent another node deleted while they were written.
//!
//! `ha.doctor()` must stay cheap, so it reads only the end of a large table, where new rows usually are. The
//! compare worker reads such tables in full, and stores where their orphans are. The doctor then looks there too.
//!
//! Tables are read as their owners. That happens in a separate session unless the caller could act as those roles.

mod search;

use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde::{Deserialize, Serialize};

use self::search::{Rows, Search};
use crate::node::prerequisites::Check;
use crate::pg::error::{Report, SqlResult};
use crate::pg::spi::{self, read, read_one};
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, permissions, relation, scope, separate_session, subxact};

/// The blocks that all foreign keys share, and the least that each gets.
const BLOCKS: i32 = 8192;
const MIN_BLOCKS: i32 = 64;
/// The most foreign keys that the finding names.
const NAMED: usize = 5;
/// The most orphans of one foreign key whose places are stored.
const PLACES: usize = 1000;

/// The fields of [`ForeignKey`], in their order.
const KEYS: &str = "\
    WITH keys AS MATERIALIZED ( \
        SELECT f.leaf, k.oid, k.conname, k.confrelid, \
               held.oids && ARRAY[f.leaf::oid, k.confrelid] AS locked, \
               greatest($1 / count(*) OVER (), $2) AS blocks \
          FROM ha.foreign_keys() f JOIN pg_constraint k ON k.oid = f.constraint_oid, \
               (SELECT ARRAY(SELECT relation FROM pg_locks l JOIN pg_database d ON d.oid = l.database \
                              WHERE datname = current_database() AND mode = 'AccessExclusiveLock' AND relation IS NOT NULL)) \
               held (oids) \
         WHERE k.convalidated) \
    SELECT k.leaf::oid, format('%I on %s', k.conname, k.leaf), k.locked, \
           greatest(s.first_block, 0), k.oid, \
           (SELECT o.places::text FROM ha.orphan_places o WHERE o.constraint_oid = k.oid AND o.leaf = k.leaf::oid) \
      FROM keys k, \
           LATERAL (SELECT CASE WHEN k.locked THEN 0 ELSE coalesce(pg_relation_size(k.leaf), 0) END \
                           / current_setting('block_size')::bigint - k.blocks) s (first_block) \
     ORDER BY 2";

/// A foreign key of one table or partition.
#[derive(Clone, Serialize, Deserialize)]
struct ForeignKey {
    table: u32,
    name: String,
    /// One of its tables cannot be read at once.
    is_locked: bool,
    /// Where the doctor starts to read.
    first_block: i64,
    constraint: u32,
    /// Where the compare worker has found orphans, as an array of `tid`.
    places: Option<String>,
}

fn foreign_keys() -> SqlResult<Vec<ForeignKey>> {
    Ok(read(KEYS, &[BLOCKS.into(), MIN_BLOCKS.into()], |row| {
        Ok(ForeignKey {
            table: row.get::<Oid>(1)?.to_u32(),
            name: row.get(2)?,
            is_locked: row.get(3)?,
            first_block: row.get(4)?,
            constraint: row.get::<Oid>(5)?.to_u32(),
            places: row.maybe(6)?,
        })
    })?)
}

impl ForeignKey {
    /// The places of some of the orphans among these rows. `None` if they could not be read.
    fn orphans(&self, rows: Rows<'_>) -> SqlResult<Option<Vec<String>>> {
        let find = || match Search::of(self.constraint.into(), self.table.into())? {
            Some(search) => search.places(rows, PLACES),
            None => Ok(Vec::new()),
        };
        if self.is_locked {
            return Ok(None);
        }
        // An error in the code of a table's owner must not fail the doctor.
        match subxact::run(find).map_err(Report::from).flatten() {
            Err(report) if report.code() == Code::ERRCODE_QUERY_CANCELED => Err(report),
            outcome => Ok(outcome.ok()),
        }
    }

    /// Whether there is an orphan where the doctor looks.
    fn is_violated(&self) -> SqlResult<Option<bool>> {
        if let Some(places) = &self.places
            && self
                .orphans(Rows::At(places))?
                .is_some_and(|found| !found.is_empty())
        {
            return Ok(Some(true));
        }
        let first_block = u32::try_from(self.first_block).unwrap_or(0);
        Ok(self
            .orphans(Rows::FromBlock(first_block))?
            .map(|found| !found.is_empty()))
    }
}

/// The entry point that calls [`run_worker`].
const WORKER: &str = "pg_ha_foreign_key_check_main";

/// What a session asks of its worker.
#[derive(Serialize, Deserialize)]
enum Request {
    /// [`ForeignKey::is_violated`] for each.
    Verdicts(Vec<ForeignKey>),
    /// [`Search::keys`] of a constraint and a table.
    Keys(u32, u32),
}

/// The main function of that worker.
pub(crate) fn run_worker(queue: u32) {
    separate_session::serve(queue, |request| match request {
        Request::Verdicts(keys) => Ok(serde_json::json!(verdicts(&keys)?)),
        Request::Keys(constraint, leaf) => {
            let search = Search::of(constraint.into(), leaf.into())?;
            Ok(serde_json::json!(
                search.map_or(Ok(Vec::new()), |search| search.keys())?
            ))
        }
    });
}

fn verdicts(keys: &[ForeignKey]) -> SqlResult<Vec<Option<bool>>> {
    keys.iter().map(ForeignKey::is_violated).collect()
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
            let found = key.orphans(Rows::FromBlock(0))?;
            spi::execute(
                "INSERT INTO ha.orphan_places AS o VALUES ($1, $2, $3::tid[], now()) ON CONFLICT (constraint_oid, leaf) \
                 DO UPDATE SET places = coalesce($3::tid[], o.places), checked_at = now()",
                &[
                    Oid::from(key.constraint).into(),
                    Oid::from(key.table).into(),
                    found.into(),
                ],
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
        "SELECT NOT EXISTS (SELECT FROM ha.subscription_tables WHERE state <> 'ready')",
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
    let verdicts = if !separate_session::is_needed() {
        verdicts(&keys)?
    } else {
        separate_session::ask(WORKER, &Request::Verdicts(keys.clone()))
            .unwrap_or_else(|_| vec![None; keys.len()])
    };
    let (mut violated, mut incomplete) = (Vec::new(), 0);
    for (key, verdict) in keys.into_iter().zip(verdicts) {
        match verdict {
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

/// The keys of all orphans of one table or partition, as JSON. The current user must be allowed to read both tables.
pub(crate) fn orphan_keys(constraint: Oid, leaf: Oid) -> SqlResult<Vec<String>> {
    let allowed = "SELECT WHERE has_function_privilege('ha.check_foreign_keys(regclass)', 'EXECUTE')";
    if read_one(allowed, &[], |_| Ok(()))?.is_none() {
        return Err(denied(
            "permission denied for function check_foreign_keys".to_owned(),
        ));
    }
    let Some(search) = as_extension_owner(|| Search::of(constraint, leaf))? else {
        return Ok(Vec::new());
    };
    require_readable(leaf, &search.shown)?;
    require_readable(search.parent, &search.referenced)?;
    let mut tables = relation::inheritors(search.parent, pgrx::pg_sys::NoLock as i32);
    tables.push(leaf);
    let owners: Vec<Oid> = tables.into_iter().filter_map(relation::owner).collect();
    let may_act = |caller| {
        owners
            .iter()
            .all(|owner| permissions::has_privileges_of(caller, *owner))
    };
    if scope::callers().into_iter().all(may_act) {
        as_extension_owner(|| search.keys())
    } else {
        separate_session::ask(WORKER, &Request::Keys(constraint.to_u32(), leaf.to_u32()))
    }
}

/// Fails as a query of these columns would that must see all rows.
fn require_readable(table: Oid, columns: &[String]) -> SqlResult<()> {
    let query = "SELECT CASE WHEN NOT has_schema_privilege(relnamespace, 'USAGE') \
                             THEN 'permission denied for schema ' || nspname \
                             WHEN row_security_active(c.oid) \
                             THEN format('query would be affected by row-level security policy for table \"%s\"', relname) \
                             WHEN EXISTS (SELECT FROM unnest($2) name WHERE NOT has_column_privilege(c.oid, name, 'SELECT')) \
                             THEN 'permission denied for table ' || relname END \
                   FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = $1";
    let refusal = read_one(query, &[table.into(), columns.to_vec().into()], |row| {
        row.maybe(1)
    })?;
    refusal.flatten().map_or(Ok(()), |message| Err(denied(message)))
}

fn denied(message: String) -> Report {
    report!(ERRCODE_INSUFFICIENT_PRIVILEGE, message)
}
