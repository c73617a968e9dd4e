//! Origin progress: the remote transactions that this node has applied since a WAL position.
//!
//! PostgreSQL tracks each origin's current progress, but not its progress at an earlier moment such as a snapshot. The
//! commit records after that moment provide it.
#![allow(unsafe_code)]

use std::ops::ControlFlow;

use super::plugin;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::server;
use crate::pg::wal::{self, records};

/// The origin and origin LSN of each remote transaction that committed here after `start`, in order. Reads all WAL from
/// there, so `start` should be recent.
pub(crate) fn all(start: u64) -> SqlResult<Vec<(u16, u64)>> {
    let end = wal::end_of_records();
    server::flush_wal(end);
    let mut found = Vec::new();
    let read = records::each(start, end, |record| {
        // SAFETY: the reader has just read this record.
        unsafe {
            let origin = (*(*record.reader()).record).record_origin;
            if origin != 0
                && let Some((position, _)) = plugin::applied_origin_position(record.reader())
            {
                found.push((origin, position));
            }
        }
        ControlFlow::<()>::Continue(())
    });
    read.map_err(|why| unreadable(start, &why))?;
    Ok(found)
}

fn unreadable(start: u64, why: &str) -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "could not read WAL starting at {}",
        pg_ha_model::Lsn(start)
    )
    .detail(sentence(why))
    .hint("Retry with a more recent LSN.")
}
