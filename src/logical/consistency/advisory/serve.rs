//! `ha.lock_request`: the backend that holds advisory locks here for a session of another group.

use std::time::Duration;

use pgrx::PgSqlErrorCode as Code;
use serde::{Deserialize, Serialize};

use crate::group::fence;
use crate::node::local::reject_in_recovery;
use crate::node::peer::call::Call;
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{origin, server, spi};

/// Each is answered by a marker that follows all commits so far in this group's stream, or by null.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Null if the lock is not granted within that time.
    Acquire {
        lock: AdvisoryLock,
        wait_ms: u64,
    },
    Release(Vec<AdvisoryLock>),
    Marker,
}

impl Call for Request {
    const FUNCTION: &str = "lock_request";

    fn invalid(error: serde_json::Error) -> Report {
        Report::new(Code::ERRCODE_PROTOCOL_VIOLATION, "invalid lock request or answer")
            .detail(format!("It could not be parsed: {error}."))
            .hint("Install the same version of pg_ha on all nodes.")
    }
}

pub(crate) fn lock_request(request: &str) -> SqlResult<Option<u64>> {
    match serde_json::from_str(request).map_err(Request::invalid)? {
        Request::Release(locks) => {
            locks.into_iter().for_each(AdvisoryLock::unlock_for_session);
            Ok(None)
        }
        Request::Marker => marker().map(Some),
        Request::Acquire { lock, wait_ms } => {
            let was_held = lock.is_held();
            if !was_held && !lock.lock_within(Duration::from_millis(wait_ms))? {
                return Ok(None);
            }
            let marker = marker()?;
            if !was_held {
                lock.keep_for_session();
            }
            Ok(Some(marker))
        }
    }
}

/// A primary that has been replaced must not grant a lock, nor answer for its group.
fn marker() -> SqlResult<u64> {
    reject_in_recovery("take part in an advisory lock")?;
    fence::require_open();
    let lsn = origin::log_message(spi::SYNC_MESSAGE, "", false);
    server::flush_wal(lsn);
    Ok(lsn)
}
