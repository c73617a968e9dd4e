//! `ha.dead_row_entries`: bulk operations on tombstones. Single entries are written and read by
//! [`crate::logical::conflict::tombstones`].

use std::collections::BTreeMap;

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pgrx::pg_sys::Oid;

use crate::pg::origin::ADVANCED;
use crate::pg::server;
use crate::pg::spi::{Error, execute, read, read_one};
use crate::shmem::{tombstone_hints, watermarks};

/// The result of [`purge`].
#[derive(Default)]
pub(crate) struct Purged {
    /// How many entries were pruned.
    pub(crate) count: usize,
    /// For each origin, the newest tombstone that was pruned although older changes may still arrive.
    pub(crate) force_pruned: Vec<ForcePruned>,
}

/// An origin's tombstones were pruned early.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ForcePruned {
    /// The origin; 0 if it is no longer known.
    pub(crate) node: u16,
    /// Up to when (TimestampTz).
    pub(crate) up_to: i64,
    /// The tables that have lost tombstones; None: any may have.
    pub(crate) tables: Option<Vec<Oid>>,
}

/// The table of deletes, for COPY.
pub(crate) fn table() -> Result<pgrx::pg_sys::Oid, Error> {
    read_one("SELECT 'ha.dead_row_entries'::regclass::oid", &[], |row| {
        row.get(1)
    })?
    .ok_or(Error::Null { column: 1 })
}

/// SQL for a table like `ha.dead_row_entries`, with its `xmin`, in which each key of a batch is a row with its
/// digest.
pub(crate) const ENTRIES: &str = "(SELECT e.relation, e.key, e.step, e.committed_at, e.origin, e.xmin FROM ha.dead_row_entries e WHERE e.keys IS NULL \
      UNION ALL \
      SELECT e.relation, \
             CASE WHEN pg_catalog.substr(e.keys, p.start + 1, 7) <> pg_catalog.decode('00000000000000', 'hex') \
                  THEN pg_catalog.substr(e.keys, p.start, 16) \
                  ELSE (SELECT pg_catalog.substr(pg_catalog.sha256(pg_catalog.textsend(pg_catalog.length(n)::text || ':' || n)), 1, 16) \
                          FROM (VALUES (('x' || pg_catalog.encode(pg_catalog.substr(e.keys, p.start + 8, 8), 'hex')) \
                                        ::bit(64)::bigint::text)) packed (n)) END, \
             e.step, e.committed_at, e.origin, e.xmin \
        FROM ha.dead_row_entries e, pg_catalog.generate_series(1, pg_catalog.octet_length(e.keys), 16) p (start) \
       WHERE e.keys IS NOT NULL)";

/// SQL for the number of tombstones in the entry `d`.
const TOMBSTONES_IN_ENTRY: &str = "coalesce(pg_catalog.octet_length(d.keys) / 16, 1)";

/// A query for the distinct values of `relation` in a table of metadata. The server has no other way to skip to the
/// next distinct key of an index.
fn relations_of(table: &str) -> String {
    format!(
        "WITH RECURSIVE found AS ( \
             (SELECT relation FROM {table} ORDER BY relation LIMIT 1) \
             UNION ALL \
             SELECT (SELECT n.relation FROM {table} n WHERE n.relation > f.relation ORDER BY n.relation LIMIT 1) \
               FROM found f WHERE f.relation IS NOT NULL) \
         SELECT f.relation FROM found f WHERE f.relation IS NOT NULL"
    )
}

fn number(query: &str) -> Result<i64, Error> {
    let found = read_one(query, &[], |row| row.maybe::<i64>(1))?;
    Ok(found.flatten().unwrap_or_default())
}

/// The number of tombstones, or 0 if a table of so many bytes is too small to hold more than `limit`.
fn count_above(limit: i64, bytes: i64) -> Result<i64, Error> {
    // A tombstone takes at least 16 bytes in a batch, and 60 alone. Batches are few, and adjacent in the index.
    if bytes / 16 <= limit {
        return Ok(0);
    }
    let batched = number(&format!(
        "SELECT sum((SELECT sum({TOMBSTONES_IN_ENTRY}) FROM ha.dead_row_entries d \
                      WHERE d.relation = r.relation AND d.key > pg_catalog.int8send(0) \
                        AND d.key < pg_catalog.int8send(1)))::bigint \
           FROM ({}) r",
        relations_of("ha.dead_row_entries")
    ))?;
    if (bytes - 16 * batched) / 60 + batched <= limit {
        return Ok(0);
    }
    number(&format!(
        "SELECT sum({TOMBSTONES_IN_ENTRY}) FROM ha.dead_row_entries d"
    ))
}

/// The 64-bit id before which all transactions have ended.
pub(crate) fn oldest_running_transaction() -> Result<u64, Error> {
    let query = "SELECT pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot())::text::bigint";
    let found = read_one(query, &[], |row| row.get::<i64>(1))?;
    Ok(found.unwrap_or_default().unsigned_abs())
}

/// The time of an entry; of one whose transaction's time the server does not know any more, the oldest there is.
const AT: &str = "coalesce(d.committed_at, pg_catalog.pg_xact_commit_timestamp(d.xmin), '-infinity')";

/// A TimestampTz as SQL.
pub(crate) fn time(micros: i64) -> String {
    match micros {
        i64::MIN => "'-infinity'::timestamptz".to_owned(),
        micros => {
            format!("('2000-01-01 00:00:00+00'::timestamptz + {micros}::bigint * interval '1 microsecond')")
        }
    }
}

/// A timestamptz of SQL as a TimestampTz.
pub(crate) fn micros(expression: &str) -> String {
    format!("((extract(epoch FROM {expression}) * 1000000)::bigint - 946684800000000)")
}

/// Where pruning begins. Entries lie in the order of their age only until VACUUM frees pages for newer ones.
struct OldestEntries {
    /// The TID of the oldest entry in a sample.
    first: String,
    /// The sample's median time, as text. The entries behind `first` may become newer than that at any page.
    median: String,
}

/// Samples a table of so many bytes: its first entry, and some pages at random.
fn oldest_entries(bytes: i64) -> Result<OldestEntries, Error> {
    const SAMPLED_BYTES: f64 = 16.0 * 8192.0;
    let percent = (100.0 * SAMPLED_BYTES / bytes as f64).min(100.0);
    let query = format!(
        "SELECT (pg_catalog.array_agg(s.ctid ORDER BY s.at, s.ctid))[1]::text, \
                (pg_catalog.percentile_disc(0.5) WITHIN GROUP (ORDER BY s.at))::text \
           FROM (SELECT d.ctid, {AT} AS at FROM ha.dead_row_entries d TABLESAMPLE SYSTEM ({percent}) \
                 UNION ALL (SELECT d.ctid, {AT} FROM ha.dead_row_entries d LIMIT 1)) s"
    );
    let (first, median) = read_one(&query, &[], columns!(Option<_>, Option<_>))?.unwrap_or_default();
    Ok(OldestEntries {
        first: first.unwrap_or_else(|| "(0,0)".to_owned()),
        median: median.unwrap_or_else(|| "-infinity".to_owned()),
    })
}

/// Prunes the tombstones up to `watermark` that are not newer than `keep_after`, and the oldest if there are more than
/// `max_rows`. Examines `batch` entries, roughly the oldest ones.
pub(crate) fn purge(
    here: NodeId,
    (watermark, keep_after): (i64, i64),
    max_rows: i64,
    batch: usize,
) -> Result<Purged, Error> {
    let batch = i64::try_from(batch).unwrap_or(i64::MAX);
    let bytes = number("SELECT pg_catalog.pg_relation_size('ha.dead_row_entries')")?;
    if bytes == 0 {
        return Ok(Purged::default());
    }
    let count = count_above(max_rows, bytes)?;
    let OldestEntries { first, median } = oldest_entries(bytes)?;
    let watermark_text = time(watermark);
    let prunable = time(watermark.min(keep_after));
    // If there are too many, the watermark is not enough: also prune the oldest of the examined entries.
    let crowded = if count > max_rows {
        format!("OR o.place <= greatest({count} - $2, {batch} / 10) AND o.at <= $4::timestamptz")
    } else {
        "AND $2 IS NOT NULL".to_owned()
    };
    // Select without locking: most entries stay, and the transaction should get an xid only if some are deleted. The
    // enclosing snapshot keeps their ctids valid.
    let chosen: Vec<String> = read(
        &format!(
            "SELECT o.ctid::text \
               FROM (SELECT n.ctid, n.at, sum(n.held) OVER (ORDER BY n.at ROWS UNBOUNDED PRECEDING) - n.held + 1 AS place \
                       FROM (SELECT d.ctid, {AT} AS at, {TOMBSTONES_IN_ENTRY} AS held FROM ha.dead_row_entries d \
                              WHERE d.ctid >= $3::tid LIMIT $1) n) o \
              WHERE o.at <= {prunable} {crowded}"
        ),
        &[batch.into(), max_rows.into(), first.into(), median.into()],
        |row| row.get(1),
    )?;
    if chosen.is_empty() {
        return Ok(Purged::default());
    }
    let gone: Vec<Option<(u16, i64, Oid)>> = crate::pg::spi::write(
        &format!(
            "DELETE FROM ha.dead_row_entries d \
              WHERE d.ctid = ANY (ARRAY( \
                        SELECT f.ctid FROM ha.dead_row_entries f WHERE f.ctid = ANY ($1::text[]::tid[]) FOR UPDATE SKIP LOCKED)) \
             RETURNING CASE WHEN {AT} > {watermark_text} THEN {} END, \
                       CASE WHEN {AT} > {watermark_text} AND d.origin IS NOT NULL THEN d.origin \
                            WHEN {AT} > {watermark_text} THEN ( \
                                SELECT CASE WHEN written.roident IN (0, {ADVANCED}) THEN {here} \
                                            ELSE (SELECT node_id FROM ha.origin_ids i WHERE i.roident = written.roident) END \
                                  FROM pg_catalog.pg_xact_commit_timestamp_origin(d.xmin) written) END, \
                       coalesce(CASE WHEN {AT} > {watermark_text} THEN pg_catalog.pg_partition_root(d.relation)::oid END, \
                                d.relation)",
            micros(AT)
        ),
        &[chosen.into()],
        |row| {
            let node: Option<i32> = row.maybe(2)?;
            let table = row.get(3)?;
            Ok(row
                .maybe(1)?
                .map(|at| (node.unwrap_or_default() as u16, at, table)))
        },
    )?;
    let count = gone.len();
    let mut by_origin = BTreeMap::new();
    for (node, up_to, table) in gone.into_iter().flatten() {
        let known = by_origin.entry(node).or_insert(ForcePruned {
            node,
            up_to,
            tables: None,
        });
        known.up_to = known.up_to.max(up_to);
        let tables = known.tables.get_or_insert_default();
        if !tables.contains(&table) {
            tables.push(table);
        }
    }
    Ok(Purged {
        count,
        force_pruned: by_origin.into_values().collect(),
    })
}

/// Whether any tombstone exists.
pub(crate) fn any() -> Result<bool, Error> {
    Ok(
        read_one("SELECT EXISTS (SELECT FROM ha.dead_row_entries)", &[], |row| {
            row.get(1)
        })?
        .unwrap_or_default(),
    )
}

/// A snapshot of the hint counters, taken while no process is about to record metadata. None if they are all 0, or if a
/// process is writing.
pub(crate) fn counts() -> Result<Option<tombstone_hints::Counts>, Error> {
    let tables = read(
        "SELECT pg_catalog.unnest(ARRAY['ha.dead_row_entries', 'ha.row_versions']::regclass[])::oid",
        &[],
        |row| row.get(1),
    )?;
    // Do not wait for the lock: later writers would queue behind this process.
    let quiet = tables.into_iter().all(server::try_lock_against_writers);
    Ok(if quiet { tombstone_hints::counts() } else { None })
}

/// Stores the times and tables of force-pruned tombstones durably.
pub(crate) fn save_force_pruned(pruned: &[ForcePruned]) -> Result<(), Error> {
    for ForcePruned { node, up_to, tables } in pruned {
        execute(
            &format!(
                "INSERT INTO ha.forgotten_deletes AS f VALUES ($1, {}, $2) \
                 ON CONFLICT (node_id) DO UPDATE SET up_to = greatest(f.up_to, excluded.up_to), \
                     relations = CASE WHEN f.relations IS NOT NULL AND $2 IS NOT NULL \
                                      THEN ARRAY(SELECT DISTINCT pg_catalog.unnest(f.relations || $2)) END",
                time(*up_to)
            ),
            &[i32::from(*node).into(), tables.clone().into()],
        )?;
    }
    Ok(())
}

/// Publishes them in shared memory, where conflict resolution reads them.
pub(crate) fn publish_force_pruned(pruned: &[ForcePruned]) {
    for ForcePruned { node, up_to, tables } in pruned {
        watermarks::set_force_pruned(*node, PgTimestamp(*up_to), tables.as_deref());
    }
}

/// What is stored of force-pruned tombstones; empty if that never happened.
pub(crate) fn load_force_pruned() -> Result<Vec<ForcePruned>, Error> {
    read(
        &format!(
            "SELECT node_id, {}, relations FROM ha.forgotten_deletes",
            micros("up_to")
        ),
        &[],
        |row| {
            Ok(ForcePruned {
                node: row.get::<i32>(1)? as u16,
                up_to: row.get(2)?,
                tables: row.maybe(3)?,
            })
        },
    )
}

/// The parts of a table that belong to a later generation than the one that a given delete ended.
pub(crate) struct LaterGenerations {
    /// The keys (digests) of rows that were deleted later.
    pub(crate) keys: Vec<Vec<u8>>,
    /// The table or its partitions, where they were truncated later.
    pub(crate) tables: Vec<Oid>,
}

impl LaterGenerations {
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.tables.is_empty()
    }
}

/// Finds the keys and partitions of the table `root` that have tombstones at or after this version and step.
pub(crate) fn later_generations(root: Oid, version: Version, step: u32) -> Result<LaterGenerations, Error> {
    let at = time(version.timestamp.0);
    let later = format!("{AT} >= {at} AND ({AT} > {at} OR (coalesce(d.origin, $2), d.step) >= ($2, {step}))");
    let origin = i32::from(version.origin.get());
    let keys = read(
        &format!("SELECT DISTINCT d.key FROM {ENTRIES} d WHERE d.relation = $1 AND d.key <> '' AND {later}"),
        &[root.into(), origin.into()],
        |row| row.get(1),
    )?;
    let tables = read(
        &format!(
            "SELECT DISTINCT d.relation FROM ha.dead_row_entries d \
              WHERE d.key = '' AND {later} \
                AND d.relation IN (SELECT $1 UNION ALL SELECT relid::oid FROM pg_catalog.pg_partition_tree($1))"
        ),
        &[root.into(), origin.into()],
        |row| row.get(1),
    )?;
    Ok(LaterGenerations { keys, tables })
}

/// Initializes the tombstone hints from the metadata that existed before the server started.
pub(crate) fn init_hints() -> Result<(), Error> {
    let number = |row: &crate::pg::spi::Row<'_>| Ok(row.get::<pgrx::pg_sys::Oid>(1)?.to_u32());
    let tombstones = read(&relations_of("ha.dead_row_entries"), &[], number)?;
    let versions = read(
        &format!(
            "WITH named AS ({}) SELECT relation FROM named \
              UNION SELECT t.relid::oid FROM named, pg_catalog.pg_partition_tree(relation) t",
            relations_of("ha.row_versions")
        ),
        &[],
        number,
    )?;
    let parked = read(&relations_of("ha.waiting_row_entries"), &[], number)?;
    tombstone_hints::init_counts(&tombstones, &versions, &parked);
    Ok(())
}

/// Whether a transaction of this database that was prepared before this time (TimestampTz) is still there.
pub(crate) fn any_prepared(before: i64) -> Result<bool, Error> {
    let found = read_one(
        &format!(
            "SELECT EXISTS (SELECT FROM pg_catalog.pg_prepared_xacts \
                             WHERE database = current_database() AND prepared < {})",
            time(before)
        ),
        &[],
        |row| row.get(1),
    )?;
    Ok(found.unwrap_or_default())
}
