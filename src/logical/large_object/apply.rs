//! The trigger on the chunk table: makes each large object what its rows say.
//!
//! It looks at the table, not at the changed row. The result is therefore the same whether rows come from an applier, a
//! table copy or a repair, and in whichever order.

use pgrx::pg_sys::Oid;
use pgrx::pg_sys::XactEvent::{Type as Event, XACT_EVENT_ABORT};

use super::storage::{self, Access, CHUNK_SIZE};
use super::{chunks, patch};
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, large_object as native, memory, origin, spi};

/// What has happened to the table.
#[derive(Clone, Copy)]
pub(crate) enum Change {
    Row {
        object: Oid,
        chunk: i32,
        is_insert: bool,
    },
    /// It is about to be truncated.
    Truncate,
}

pub(crate) fn on_change(change: Change) -> SqlResult<()> {
    if chunks::is_syncing() {
        return Ok(());
    }
    let apply = || {
        match change {
        Change::Truncate if chunks::is_empty()? => Ok(()),
        // A repair runs in a session.
        _ if !bgworker::is_own() && !origin::is_unsent() => Err(report!(ERRCODE_FEATURE_NOT_SUPPORTED, "cannot change table \"ha.large_object_chunks\" directly")
        .detail("Its rows are the large objects of all nodes.")
        .hint("Remove objects with lo_unlink(). To empty the table and keep them, call ha.replicate_large_objects(false).")),
        Change::Truncate => storage::unlink_each(chunks::OBJECTS),
        Change::Row { object, chunk: 0, is_insert: false } if patch::is_possible(object)? => {
            patch::at_commit(object);
            Ok(())
        }
        Change::Row { object, chunk: 0, is_insert } => rebuild(object, is_insert),
        Change::Row { object, .. } if patch::is_due(object) => Ok(()),
        Change::Row { object, chunk, .. } => write_chunk(object, chunk),
    }
    };
    memory::with_temporary(|| as_extension_owner(|| chunks::syncing(apply)))
}

/// Before the commit, brings the objects up to date whose headers have changed.
pub(crate) fn on_transaction_event(event: Event) {
    let objects = patch::take_due();
    if event == XACT_EVENT_ABORT {
        return;
    }
    let update = |object| {
        memory::with_temporary(|| {
            if patch::is_possible(object)? && patch::write_differences(object)? {
                return Ok(());
            }
            rebuild(object, false)
        })
    };
    or_raise(bgworker::with_latest_snapshot(|| {
        as_extension_owner(|| chunks::syncing(|| objects.into_iter().try_for_each(update)))
    }));
}

/// The statement that writes the chunks of the object `$1` that belong to its header and meet a condition.
fn write_where(condition: &str) -> String {
    format!(
        "SELECT count(lo_put($1, c.chunk::bigint * {CHUNK_SIZE}, c.data)) FROM ha.large_object_chunks c \
          WHERE c.large_object = $1 AND {condition} \
            AND c.digest = (SELECT h.digest FROM ha.large_object_chunks h WHERE h.large_object = $1 AND h.chunk = 0)"
    )
}

fn write_chunk(object: Oid, chunk: i32) -> SqlResult<()> {
    // After a COPY, the header's trigger has written all chunks, or will.
    if native::exists(object) {
        let differs =
            format!("c.chunk = $2 AND c.data <> lo_get($1, c.chunk::bigint * {CHUNK_SIZE}, {CHUNK_SIZE})");
        spi::execute(&write_where(&differs), &[object.into(), chunk.into()])?;
    }
    Ok(())
}

/// `is_new`: the object had no header until now.
fn rebuild(object: Oid, is_new: bool) -> SqlResult<()> {
    let header = spi::read_one(
        "SELECT digest, owner::text, comment, \
                CASE WHEN privileges IS NOT NULL THEN ARRAY( \
                    SELECT format('%s=%s/%s', nullif(grantee::oid, 0)::regrole, letters, grantor) \
                      FROM unnest(grantees, privileges, grantors) item (grantee, letters, grantor))::text END \
           FROM ha.large_object_chunks WHERE large_object = $1 AND chunk = 0",
        &[object.into()],
        |row| {
            let access = Access {
                owner: row.get(2)?,
                comment: row.maybe(3)?,
                acl: row.maybe(4)?,
            };
            Ok((row.get::<Vec<u8>>(1)?, access))
        },
    )?;
    if native::exists(object) {
        if let Some((digest, _)) = &header
            && is_new
            && *digest != chunks::contents(object)?.digest
        {
            return Err(collision(object));
        }
        native::unlink(object);
    }
    if let Some((_, access)) = header {
        storage::create(object, &access)?;
        spi::execute(&write_where("true"), &[object.into()])?;
    }
    Ok(())
}

/// The error for a large object that exists with other contents. The local object is on this node alone, so replacing
/// it would lose it for good.
fn collision(object: Oid) -> Report {
    let number = object.to_u32();
    report!(
        ERRCODE_DUPLICATE_OBJECT,
        "large object {number} already exists with other contents"
    )
    .detail("Another node has sent an object with that OID, and the local one is not replicated.")
    .hint(format!(
        "Copy the local one if you need it, with lo_from_bytea(0, lo_get({number})). Then remove it with \
             lo_unlink({number}), and run ha.exception_retry()."
    ))
}
