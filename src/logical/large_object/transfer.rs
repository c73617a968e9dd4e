//! The transfer of large objects to a joining node: what the source answers, and what the new node does with it.

use pg_ha_join::request::{LargeObject, LargeObjectChunk};
use pgrx::pg_sys::Oid;

use super::storage::{self, Access, CHUNK_SIZE};
use crate::pg::error::SqlResult;
use crate::pg::large_object::{self as native, PAGE_SIZE};
use crate::pg::{memory, own_snapshot, spi};

/// A batch is one transaction on each side. It ends after this many objects,
const BATCH_OBJECTS: usize = 500;
/// or with the object that reaches this many bytes.
const BATCH_BYTES: i64 = 64 << 20;

/// The contents of an object up to this size come with the batch, which saves a round trip.
const INLINE_BYTES: i64 = 8192;

/// The next batch of the objects that are not replicated. Empty after the last.
pub(crate) fn batch(after: u32) -> SqlResult<Vec<LargeObject>> {
    own_snapshot::with_callers(|| read_batch(after))
}

fn read_batch(after: u32) -> SqlResult<Vec<LargeObject>> {
    let query = format!(
        "SELECT m.oid, lomowner::regrole::text, lomacl::text, obj_description(m.oid, 'pg_largeobject'), size, \
                CASE WHEN size <= {INLINE_BYTES} THEN encode(lo_get(m.oid), 'hex') END \
           FROM (SELECT oid, {} AS size FROM ({}) o WHERE oid > $1::oid ORDER BY oid LIMIT {BATCH_OBJECTS}) s \
           JOIN pg_largeobject_metadata m USING (oid) ORDER BY 1",
        storage::size_of("o.oid"),
        storage::unreplicated()
    );
    let mut objects = spi::read(&query, &[i64::from(after).into()], |row| {
        Ok(LargeObject {
            oid: row.get::<Oid>(1)?.to_u32(),
            owner: row.get(2)?,
            acl: row.maybe(3)?,
            comment: row.maybe(4)?,
            size: row.get(5)?,
            data: row.maybe(6)?,
        })
    })?;
    let mut bytes = 0;
    objects.retain(|object| {
        bytes += object.size;
        bytes - object.size < BATCH_BYTES
    });
    Ok(objects)
}

/// The first chunk at or after an offset that is not a hole.
pub(crate) fn chunk(object: u32, from: i64) -> SqlResult<Option<LargeObjectChunk>> {
    own_snapshot::with_callers(|| read_chunk(object, from))
}

fn read_chunk(object: u32, from: i64) -> SqlResult<Option<LargeObjectChunk>> {
    let query = format!(
        "SELECT start, encode(lo_get($1, start, {CHUNK_SIZE}), 'hex') \
           FROM (SELECT {}::bigint * {CHUNK_SIZE} FROM pg_largeobject page \
                  WHERE loid = $1 AND pageno >= $2 / {PAGE_SIZE} ORDER BY pageno LIMIT 1) c (start)",
        storage::chunk_of_page()
    );
    let arguments = [Oid::from(object).into(), from.into()];
    Ok(spi::read_one(
        &query,
        &arguments,
        columns!(LargeObjectChunk: offset, data),
    )?)
}

/// The OID up to which this node has received the objects. Batches commit in ascending order.
pub(crate) fn progress() -> SqlResult<u32> {
    let query = format!(
        "SELECT oid FROM ({}) o ORDER BY oid DESC LIMIT 1",
        storage::unreplicated()
    );
    let last = spi::read_one(&query, &[], |row| row.get::<Oid>(1))?;
    Ok(last.map_or(0, Oid::to_u32))
}

/// Creates an object, unless it exists. `fetch` asks the source for a [`chunk`], in the snapshot of the batch.
pub(crate) fn receive(
    object: &LargeObject,
    mut fetch: impl FnMut(i64) -> SqlResult<Option<LargeObjectChunk>>,
) -> SqlResult<()> {
    let oid = Oid::from(object.oid);
    if native::exists(oid) {
        return Ok(());
    }
    let access = Access {
        owner: object.owner.clone(),
        acl: object.acl.clone(),
        comment: object.comment.clone(),
    };
    memory::with_temporary(|| storage::create(oid, &access))?;
    if let Some(data) = &object.data {
        return put(oid, 0, data);
    }
    let mut from = 0;
    while from < object.size
        && let Some(chunk) = fetch(from)?
    {
        put(oid, chunk.offset, &chunk.data)?;
        from = chunk.offset + CHUNK_SIZE;
    }
    Ok(())
}

fn put(object: Oid, offset: i64, hex: &str) -> SqlResult<()> {
    memory::with_temporary(|| {
        let arguments = [object.into(), offset.into(), hex.into()];
        spi::execute("SELECT lo_put($1, $2, decode($3, 'hex'))", &arguments)
    })?;
    Ok(())
}
