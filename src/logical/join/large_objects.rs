//! The step of a join that copies the source's large objects.

use pg_ha_join::request::{LargeObject, Request};

use super::worker::{Attempt, transaction};
use crate::logical::large_object::transfer;
use crate::pg::bgworker;
use crate::pg::error::SqlResult;

pub(super) fn copy(attempt: &Attempt) -> SqlResult<()> {
    let mut source = attempt.connect(attempt.source_name())?;
    let mut after = transaction(transfer::progress)?;
    loop {
        // An object that is written meanwhile must not arrive as a mix of two states.
        source.peer.simple("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
        let batch: Vec<LargeObject> = source.ask(&Request::LargeObjects { after })?;
        let Some(last) = batch.last() else {
            source.peer.simple("COMMIT")?;
            attempt.keep([source]);
            return attempt.finish(|| Ok(()));
        };
        after = last.oid;
        attempt.commit(|| {
            batch.iter().try_for_each(|object| {
                let oid = object.oid;
                transfer::receive(object, |from| {
                    source.ask(&Request::LargeObjectChunk { oid, from })
                })
            })
        })?;
        source.peer.simple("COMMIT")?;
        // The worker clears the error of the previous attempt.
        if attempt.state.error.is_some() {
            return Ok(());
        }
        bgworker::handle_interrupts(0);
    }
}
