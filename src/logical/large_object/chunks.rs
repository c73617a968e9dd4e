//! The chunk table: `ha.large_object_chunks`. The caller of a function that uses SQL is a superuser.
//!
//! Chunk 0 is an object's *header*: it exists exactly if the object does, and has its owner, privileges and comment. Each
//! row has the digest of the whole object. All rows of an object are written in one transaction, so the later of two
//! writers wins each row that it has. Further rows of the earlier one stay, and their digest shows that they are stale.

use std::cell::Cell;

use pgrx::pg_sys::Oid;

use super::storage::{self, CHUNK_SIZE};
use crate::logical::catalog::membership::{self, extension_relation};
use crate::logical::catalog::repset_tables::{self, Member};
use crate::pg::error::{Report, SqlResult};
use crate::pg::process_cell::ProcessCell;
use crate::pg::{inval, large_object as native, origin, server, session, spi};

/// What [`is_replicated`] has found, and at which generation of the relation cache.
static REPLICATED: ProcessCell<Option<(u64, bool)>> = ProcessCell::new(None);

thread_local! {
    static IS_SYNCING: Cell<bool> = const { Cell::new(false) };
}

/// None without the extension.
pub(crate) fn table() -> Option<Oid> {
    extension_relation(c"large_object_chunks").filter(|_| server::has_extension())
}

/// The result of [`is_replicated`], if it is cached. Raises nothing.
#[inline]
pub(super) fn known_replicated() -> Option<bool> {
    let (found_at, found) = REPLICATED.get()?;
    (found_at == inval::generation()).then_some(found)
}

/// Whether this node sends its large objects. It does if the table is in a replication set.
pub(crate) fn is_replicated() -> bool {
    inval::register();
    let generation = inval::generation();
    if let Some(found) = known_replicated() {
        return found;
    }
    let found = table().and_then(membership::of).is_some();
    REPLICATED.set(Some((generation, found)));
    found
}

/// Whether pg_ha is copying an object to its rows or back. Neither direction must set off the other.
pub(super) fn is_syncing() -> bool {
    IS_SYNCING.get()
}

pub(super) fn syncing<R>(work: impl FnOnce() -> R) -> R {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_SYNCING.set(self.0);
        }
    }
    let _restore = Restore(IS_SYNCING.replace(true));
    work()
}

/// The query for the objects that have a header.
pub(super) const OBJECTS: &str = "SELECT large_object AS oid FROM ha.large_object_chunks WHERE chunk = 0";

pub(crate) fn is_empty() -> SqlResult<bool> {
    let any = "SELECT FROM ha.large_object_chunks LIMIT 1";
    Ok(table().is_none() || spi::read_one(any, &[], |_| Ok(()))?.is_none())
}

/// Waits for the transactions that use large objects, and keeps new ones waiting. Each transaction is therefore captured
/// as a whole or not at all. The order is the applier's.
fn lock_out_writers() -> SqlResult<()> {
    spi::execute(
        "LOCK TABLE ha.large_object_chunks, pg_largeobject IN SHARE ROW EXCLUSIVE MODE",
        &[],
    )?;
    Ok(())
}

/// Adds the table to a replication set, unless it is in that set. No object changes until the transaction ends.
pub(crate) fn start_sending(set_id: i32) -> SqlResult<()> {
    let Some(table) = table() else { return Ok(()) };
    if repset_tables::contains(set_id, table)? {
        // Sessions that capture lock the two tables in the other order.
        spi::execute("LOCK TABLE pg_largeobject IN SHARE ROW EXCLUSIVE MODE", &[])?;
    } else {
        lock_out_writers()?;
        repset_tables::insert(set_id, &Member::whole(table))?;
        session::next_command();
    }
    Ok(())
}

/// Removes the table from all sets, and empties it on this node. The objects stay.
pub(crate) fn stop_sending() -> SqlResult<()> {
    let Some(table) = table() else { return Ok(()) };
    if !is_replicated() && is_empty()? {
        return Ok(());
    }
    lock_out_writers()?;
    let sets = "SELECT set_id FROM ha.replication_set_tables WHERE relation = $1::regclass";
    for set_id in spi::read(sets, &[table.into()], |row| row.get(1))? {
        repset_tables::delete(set_id, table)?;
    }
    session::next_command();
    // A subscriber would remove its objects.
    origin::unsent(|| syncing(|| spi::execute("TRUNCATE ha.large_object_chunks", &[])))?;
    Ok(())
}

/// An object's contents as they would be stored.
pub(crate) struct Contents {
    /// The chunks that are not holes, in order. The first and the last are always among them.
    numbers: Vec<i32>,
    pub(crate) digest: Vec<u8>,
}

/// Reads the whole object, which must exist.
pub(crate) fn contents(object: Oid) -> SqlResult<Contents> {
    let query = format!(
        "SELECT array_agg(n ORDER BY n), sha256(string_agg(int4send(n) || digest, '' ORDER BY n)) \
           FROM (SELECT n, sha256(lo_get($1, n::bigint * {CHUNK_SIZE}, {CHUNK_SIZE})) \
                   FROM (SELECT 0 UNION SELECT {} FROM pg_largeobject page WHERE loid = $1) c (n)) d (n, digest)",
        storage::chunk_of_page()
    );
    let found = spi::read_one(&query, &[object.into()], columns!(Contents: numbers, digest))?;
    Ok(found.ok_or(spi::Error::Null { column: 1 })?)
}

/// The digest in an object's header.
pub(crate) fn stored_digest(object: Oid) -> SqlResult<Option<Vec<u8>>> {
    let query = "SELECT digest FROM ha.large_object_chunks WHERE large_object = $1 AND chunk = 0";
    Ok(spi::read_one(query, &[object.into()], |row| row.get(1))?)
}

/// The objects, among these or all that have a header, whose owner, privileges or comment differ from the header's.
pub(super) fn with_other_access(among: Option<Vec<Oid>>) -> SqlResult<Vec<Oid>> {
    let objects = if among.is_some() {
        "SELECT unnest($1::oid[])"
    } else {
        OBJECTS
    };
    let query = format!(
        "SELECT o.oid FROM ({objects}) o (oid) \
          WHERE NOT EXISTS (SELECT FROM ha.large_object_access a JOIN ha.large_object_chunks c USING (large_object) \
                             WHERE large_object = o.oid AND c.chunk = 0 \
                               AND (a.owner, a.grantees, a.grantors, a.privileges, a.comment) IS NOT DISTINCT FROM \
                                   (c.owner, c.grantees, c.grantors, c.privileges, c.comment))"
    );
    Ok(spi::read(&query, &[among.into()], |row| row.get(1))?)
}

/// Replaces the rows of an object with its present state. The header comes first, so that a subscriber writes each chunk
/// once.
pub(super) fn store(object: Oid) -> SqlResult<()> {
    let mut kept = Vec::new();
    if native::exists(object) {
        let Contents { numbers, digest } = contents(object)?;
        let upsert = format!(
            "WITH access AS MATERIALIZED (SELECT * FROM ha.large_object_access WHERE large_object = $1) \
             INSERT INTO ha.large_object_chunks \
             SELECT $1, n, $3, a.owner, a.grantees, a.grantors, a.privileges, a.comment, \
                    lo_get($1, n::bigint * {CHUNK_SIZE}, {CHUNK_SIZE}) \
               FROM unnest($2) n LEFT JOIN LATERAL (SELECT * FROM access WHERE n = 0 OFFSET 0) a ON true \
                 ON CONFLICT (large_object, chunk) DO UPDATE \
                SET (digest, owner, grantees, grantors, privileges, comment, data) = \
                    (excluded.digest, excluded.owner, excluded.grantees, excluded.grantors, excluded.privileges, \
                     excluded.comment, excluded.data)"
        );
        spi::execute(&upsert, &[object.into(), numbers.clone().into(), digest.into()])?;
        kept = numbers;
    }
    spi::execute(
        "DELETE FROM ha.large_object_chunks WHERE large_object = $1 AND chunk <> ALL ($2)",
        &[object.into(), kept.into()],
    )?;
    Ok(())
}

pub(super) fn concurrent_update(object: Oid) -> Report {
    report!(
        ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not change large object {} due to concurrent update",
        object.to_u32()
    )
    .detail("Another transaction has created, replicated or removed it meanwhile.")
    .hint("Retry the transaction.")
}
