//! `ha.exception_retry` and `ha.exception_discard`: retrying and discarding quarantined transactions.

use std::sync::atomic::Ordering::AcqRel;
use std::time::Duration;

use serde_json::json;

use super::file as files;
use crate::logical::apply::exec;
use crate::logical::catalog::exceptions as catalog;
use crate::node::events::{self, Severity};
use crate::node::local::{reject_in_recovery, require_local_node};
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, latch, xact};
use crate::shmem::subscription;

/// How often the retry worker is polled. Its exit also wakes this backend.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of retrying one transaction.
pub(crate) struct RetryResult {
    pub(crate) exception_id: i64,
    pub(crate) ok: bool,
    pub(crate) message: String,
}

/// Retries the transaction that an exception belongs to, or all pending transactions.
pub(crate) fn exception_retry(exception_id: Option<i64>) -> SqlResult<Vec<RetryResult>> {
    reject_in_recovery("retry exceptions")?;
    require_local_node()?;
    let one = exception_id.map(transaction_of).transpose()?;
    let wanted = match one {
        Some(id) => vec![id],
        None => catalog::pending(None)?,
    };
    let tried = |outcome: &catalog::RetryOutcome, before: &[Option<i64>], index: usize| {
        before.get(index).is_none_or(|before| *before != outcome.tried_at)
    };
    let mut before = Vec::with_capacity(wanted.len());
    for id in &wanted {
        before.push(catalog::outcome(*id)?.and_then(|outcome| outcome.tried_at));
    }
    let waits = one.is_none() || !catalog::pending(one)?.is_empty();
    if waits && !wanted.is_empty() {
        let running = bgworker::start_retry_worker(one.unwrap_or(0)).ok_or_else(|| {
            report!(
                ERRCODE_INSUFFICIENT_RESOURCES,
                "could not start the quarantine retry worker"
            )
            .detail("All background worker slots are in use.")
            .hint("Raise max_worker_processes, or try again when a worker has exited.")
        })?;
        while running.is_running() {
            latch::pause(POLL_INTERVAL);
        }
    }
    let mut results = Vec::with_capacity(wanted.len());
    for (index, id) in wanted.into_iter().enumerate() {
        // The worker's commits must be visible, whatever this transaction's snapshot is.
        let Some(outcome) = bgworker::with_latest_snapshot(|| catalog::outcome(id))? else {
            continue;
        };
        let was_tried = tried(&outcome, &before, index);
        let (ok, message) = match (outcome.state.as_str(), outcome.message.filter(|_| was_tried)) {
            ("applied", _) if waits => (true, "applied".to_owned()),
            ("applied", _) => (true, "it was applied before".to_owned()),
            ("discarded", _) => (false, "it was discarded".to_owned()),
            (_, Some(message)) => (false, message),
            (_, None) => (false, "it was not retried; see the server log".to_owned()),
        };
        results.push(RetryResult {
            exception_id: exception_id.unwrap_or(outcome.exception_id),
            ok,
            message,
        });
    }
    Ok(results)
}

/// Discards the transaction that an exception belongs to.
pub(crate) fn exception_discard(exception_id: i64) -> SqlResult<bool> {
    reject_in_recovery("discard exceptions")?;
    let id = transaction_of(exception_id)?;
    if let Some(pending) = catalog::find(id)? {
        // Until this commits, the applier must not decide whether a later change is blocked by the quarantine.
        exec::lock_quarantine(pending.subscription_id);
    }
    let Some((subscription_id, spooled)) = bgworker::with_latest_snapshot(|| catalog::discard(id))? else {
        return Ok(false);
    };
    xact::after_commit(move || {
        if let Some(entry) = subscription::find(subscription_id) {
            entry.exceptions_generation.fetch_add(1, AcqRel);
        }
        if spooled {
            // If this fails, the applier removes the file at its next start.
            let _ = files::remove_file(subscription_id, id);
        }
        events::record(
            "exception_discarded",
            Severity::Warning,
            &format!("exception {exception_id} and its transaction were discarded"),
            json!({"exception_id": exception_id, "transaction_id": id}),
        );
    });
    Ok(true)
}

fn transaction_of(exception_id: i64) -> SqlResult<i64> {
    catalog::transaction_of(exception_id)?.ok_or_else(|| {
        report!(
            ERRCODE_UNDEFINED_OBJECT,
            "exception {exception_id} does not exist"
        )
        .detail("There is no such row in ha.exceptions.")
        .hint("See ha.exceptions. Finished exceptions are removed after ha.exception_retention.")
    })
}
