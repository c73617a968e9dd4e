//! `ha.wait_for_join` and `ha.node_join_cancel`: sessions that wait for the join worker.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_join::request::Request;
use pg_ha_join::step::Step;

use super::member::GroupConnection;
use crate::logical::catalog::join_state::{self, JoinState};
use crate::logical::compare::results;
use crate::node::local::{require_local_node, require_updated_primary};
use crate::node::{catalog, redaction};
use crate::pg::error::{SqlResult, sentence};
use crate::pg::{bgworker, latch, xact};
use crate::shmem;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state as last committed.
fn latest() -> SqlResult<Option<JoinState>> {
    Ok(bgworker::with_latest_snapshot(join_state::read)?)
}

/// Refuses a function that waits for other processes, which might wait for this transaction.
pub(super) fn require_own_transaction(function: &str) -> SqlResult<()> {
    require_updated_primary(&format!("call {function}"))?;
    if xact::wrote() {
        return Err(report!(
            ERRCODE_ACTIVE_SQL_TRANSACTION,
            "cannot call {function} in a transaction that has written"
        )
        .detail("It waits for work that cannot begin before this transaction has ended.")
        .hint("Commit first, and call it in a statement of its own."));
    }
    Ok(())
}

/// Waits until the local node accepts writes.
pub(crate) fn wait_for_join(timeout: Option<Duration>) -> SqlResult<bool> {
    require_own_transaction("ha.wait_for_join()")?;
    require_local_node()?;
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let Some(first) = latest()? else {
        // The node was created in another way.
        return Ok(true);
    };
    if let (true, Some(database)) = (first.failed, shmem::database()) {
        // The cause may have been fixed since the last attempt.
        latch::wake(database.join_worker_pid.load(Acquire));
    }
    loop {
        let state = match latest()? {
            Some(state)
                if state.step == Step::Done || state.step == Step::Release && state.error.is_some() =>
            {
                return warn_of_differences().map(|()| true);
            }
            Some(state) if state.step.is_joining() || state.step == Step::Release => state,
            other => {
                let state = other.map_or("canceled", |state| state.step.state());
                return Err(report!(
                    ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                    "this node is not joining a cluster"
                )
                .detail(format!("Its state is \"{state}\"."))
                .hint("Start a join with ha.node_join(), in an empty database."));
            }
        };
        let is_over = deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if state.failed
            && (state.attempts != first.attempts || is_over)
            && let Some(error) = state.error
        {
            return Err(redaction::report(error)
                .prefixed(&format!("step \"{}\" of the join has failed", state.step.name()))
                .more_hint(
                    "The join continues when the cause is fixed. To give it up, call ha.node_join_cancel().",
                ));
        }
        if is_over {
            return Ok(false);
        }
        latch::pause(POLL_INTERVAL);
    }
}

fn warn_of_differences() -> SqlResult<()> {
    for summary in bgworker::with_latest_snapshot(results::summaries)? {
        if !summary.is_ok {
            let message = format!("this node may differ from node \"{}\"", summary.node_name);
            report!(ERRCODE_WARNING, message)
                .detail(sentence(&summary.text))
                .hint(results::ADVICE)
                .warn();
        }
    }
    Ok(())
}

/// Cancels the local join, and waits until the worker has undone it.
pub(crate) fn node_join_cancel(force: bool) -> SqlResult<bool> {
    require_own_transaction("ha.node_join_cancel()")?;
    let Some(before) = latest()?.filter(|state| state.step.is_joining() || state.step.is_canceling()) else {
        return Ok(false);
    };
    let local = require_local_node()?;
    // Through another session, because the worker must see the request committed while this one waits.
    if !GroupConnection::connect(&catalog::all()?, &local.group_name)?
        .ask::<bool>(&Request::Cancel { force })?
    {
        return Ok(false);
    }
    let asked = latest()?.map_or(before.attempts, |state| state.attempts);
    while let Some(state) = latest()? {
        // One failed attempt may be due to a failover.
        if let Some(error) = state.error.filter(|_| state.attempts > asked + 2) {
            return Err(error.prefixed("could not finish canceling the join").hint(format!(
                "A worker keeps trying. To skip groups that cannot be reached, pass force => true, and call \
                 ha.node_part({}, force => true) on them when they are back.",
                pgrx::spi::quote_literal(&local.node_name)
            )));
        }
        latch::pause(POLL_INTERVAL);
    }
    // The worker holds the lock on the node's identity for a moment after its commit.
    while shmem::database().is_some_and(|database| database.join_worker_pid.load(Acquire) != 0) {
        latch::pause(POLL_INTERVAL);
    }
    Ok(true)
}
