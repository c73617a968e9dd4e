//! Patching: an applier writes only those pages of an existing object that its new rows have changed.
//!
//! The header arrives before the other chunks, and until the last has arrived the rows describe only a part of the object.
//! So the object is patched before the commit. The header's row lock keeps its local writers waiting until then.

use std::collections::BTreeSet;
use std::ops::Range;

use pgrx::pg_sys::Oid;
use pgrx::pg_sys::XactEvent::{
    Type as Event, XACT_EVENT_ABORT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
};

use super::chunks;
use super::storage::{self, CHUNK_SIZE};
use crate::pg::error::SqlResult;
use crate::pg::large_object::{self as native, PAGE_SIZE};
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::{bgworker, memory, spi};

/// The objects to patch. One whose change was rolled back to a savepoint stays, and turns out to have no difference.
static DUE: ProcessRefCell<BTreeSet<u32>> = ProcessRefCell::new(BTreeSet::new());

/// Whether the object exists, with the owner, privileges and comment of its header. A session could read it before the
/// commit, so only a worker patches.
pub(super) fn is_possible(object: Oid) -> SqlResult<bool> {
    Ok(bgworker::is_own()
        && native::exists(object)
        && chunks::with_other_access(Some(vec![object]))?.is_empty())
}

pub(super) fn at_commit(object: Oid) {
    DUE.with_borrow_mut(|due| due.insert(object.to_u32()));
}

pub(super) fn is_due(object: Oid) -> bool {
    DUE.with_borrow(|due| due.contains(&object.to_u32()))
}

/// Whether [`super::apply::on_transaction_event`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn awaits(event: Event) -> bool {
    matches!(
        event,
        XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE | XACT_EVENT_ABORT
    ) && DUE.with_borrow(|due| !due.is_empty())
}

pub(super) fn take_due() -> Vec<Oid> {
    DUE.take().into_iter().map(Oid::from).collect()
}

/// Makes the object what its rows say. False if it must lose pages for that; it is unchanged then.
pub(super) fn write_differences(object: Oid) -> SqlResult<bool> {
    let wanted: Vec<(i32, i64)> = spi::read(
        "SELECT c.chunk, octet_length(c.data)::bigint FROM ha.large_object_chunks c WHERE c.large_object = $1 \
            AND c.digest = (SELECT h.digest FROM ha.large_object_chunks h WHERE h.large_object = $1 AND h.chunk = 0) \
          ORDER BY 1",
        &[object.into()],
        columns!(_, _),
    )?;
    let query = format!(
        "SELECT ARRAY(SELECT DISTINCT {} FROM pg_largeobject page WHERE loid = $1 ORDER BY 1), {}",
        storage::chunk_of_page(),
        storage::size_of("$1")
    );
    let found = spi::read_one(&query, &[object.into()], columns!(_, _))?;
    let (present, size): (Vec<i32>, i64) = found.unwrap_or_default();
    let wanted_size = wanted
        .last()
        .map_or(0, |(chunk, length)| start_of(*chunk) + length);
    let is_wanted = |chunk: &i32| wanted.binary_search_by_key(chunk, |(chunk, _)| *chunk).is_ok();
    if size > wanted_size || !present.iter().all(is_wanted) {
        return Ok(false);
    }
    for (chunk, _) in &wanted {
        let is_present = present.binary_search(chunk).is_ok();
        memory::with_temporary(|| patch_chunk(object, *chunk, is_present))?;
    }
    Ok(true)
}

fn start_of(chunk: i32) -> i64 {
    i64::from(chunk) * CHUNK_SIZE
}

/// A chunk without pages is written even if it has only zeros, since the digest counts the chunks that have pages.
fn patch_chunk(object: Oid, chunk: i32, is_present: bool) -> SqlResult<()> {
    let query = format!(
        "SELECT CASE WHEN $3 THEN lo_get($1, chunk::bigint * {CHUNK_SIZE}, {CHUNK_SIZE}) ELSE '' END, data \
           FROM ha.large_object_chunks WHERE large_object = $1 AND chunk = $2"
    );
    let arguments = [object.into(), chunk.into(), is_present.into()];
    let found = spi::read_one(&query, &arguments, columns!(_, _))?;
    let (old, new): (Vec<u8>, Vec<u8>) = found.unwrap_or_default();
    for range in differences(&old, &new) {
        let offset = start_of(chunk) + range.start as i64;
        spi::execute(
            "SELECT lo_put($1, $2, $3)",
            &[object.into(), offset.into(), (&new[range]).into()],
        )?;
    }
    Ok(())
}

/// The runs of pages in `new` that `old` does not have.
fn differences(old: &[u8], new: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for start in (0..new.len()).step_by(PAGE_SIZE as usize) {
        let page = start..new.len().min(start + PAGE_SIZE as usize);
        if old.get(page.clone()) == new.get(page.clone()) {
            continue;
        }
        match runs.last_mut() {
            Some(run) if run.end == start => run.end = page.end,
            _ => runs.push(page),
        }
    }
    runs
}
