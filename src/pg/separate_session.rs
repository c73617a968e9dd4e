//! A separate session: a worker that answers one request of this session, with none of its temporary objects and settings.
//!
//! The two form a [lock group](super::lock_group), so the worker does not wait for the session's locks.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::{Report, SqlResult, code_of_sqlstate, sqlstate_text};
use super::shm_mq::{ReceiveResult, Receiver, SendResult, Sender};
use super::{bgworker, latch, lock_group, scope, session};

/// A larger answer passes in pieces.
const QUEUE_BYTES: usize = 64 * 1024;

/// Each side sets the other's latch, so this only bounds the effect of a lost signal.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The SQLSTATE, the message, the detail and the hint.
type Failure = (String, String, Option<String>, Option<String>);

/// Whether a caller is no superuser, and so must not lend its session to other roles' code. In a transaction.
pub(crate) fn is_needed() -> bool {
    !scope::callers().into_iter().all(session::is_superuser)
}

/// Starts a worker in this function of the library, and waits for its answer. A cancel request or a timeout of the session
/// ends both.
pub(crate) fn ask<A: DeserializeOwned>(function: &str, request: &impl Serialize) -> SqlResult<A> {
    ask_in(super::server::database_oid(), function, request)
}

/// The same in any database.
pub(crate) fn ask_in<A: DeserializeOwned>(
    database: u32,
    function: &str,
    request: &impl Serialize,
) -> SqlResult<A> {
    struct Stop;
    impl Drop for Stop {
        fn drop(&mut self) {
            lock_group::stop();
        }
    }
    let (mut answers, queue) = Receiver::create(QUEUE_BYTES);
    let _stop = Stop;
    let launch = |queue| bgworker::start_check_worker(database, function, queue);
    if !lock_group::start(&serde_json::to_vec(&(queue, request)).map_err(invalid)?, launch) {
        return Err(report!(ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, "could not start a background worker")
        .detail("All max_worker_processes are in use. Other roles' tables are read in a worker, unless a superuser asks.")
        .hint("Try again, or raise max_worker_processes."));
    }
    let mut answer = None;
    loop {
        let is_running = lock_group::is_member_running() == Some(true);
        if let ReceiveResult::Message(message) = answers.take() {
            answer = Some(serde_json::from_slice::<Result<A, Failure>>(message).map_err(invalid)?);
        }
        if !is_running {
            break;
        }
        latch::wait(POLL_INTERVAL);
    }
    let exited = || {
        report!(
            ERRCODE_ADMIN_SHUTDOWN,
            "background worker exited without an answer"
        )
        .hint("See the server log, and try again.")
    };
    answer
        .ok_or_else(exited)?
        .map_err(|(sqlstate, message, detail, hint)| {
            Report::from(bgworker::Caught {
                sqlstate: code_of_sqlstate(&sqlstate),
                message,
                detail,
                hint,
            })
        })
}

/// The worker. `queue` is its argument. `answer` runs in a transaction.
pub(crate) fn serve<R: DeserializeOwned, A: Serialize>(queue: u32, answer: impl FnOnce(R) -> SqlResult<A>) {
    let message = lock_group::join(queue).unwrap_or_default();
    let Ok((queue, request)) = serde_json::from_slice::<(u32, R)>(&message) else {
        return;
    };
    let Some(mut answers) = Sender::attach(queue) else {
        return;
    };
    bgworker::connect(bgworker::own_database());
    let outcome: Result<A, Failure> = bgworker::read(|| answer(request)).map_err(|error| {
        let [detail, hint] = [error.detail_text(), error.hint_text()].map(|text| text.map(str::to_owned));
        (
            sqlstate_text(error.code()),
            error.message().to_owned(),
            detail,
            hint,
        )
    });
    let mut sent = answers.send(&[], &serde_json::to_vec(&outcome).unwrap_or_default(), false);
    while sent == SendResult::Full {
        latch::wait(POLL_INTERVAL);
        sent = answers.flush();
    }
}

fn invalid(error: serde_json::Error) -> Report {
    report!(ERRCODE_INTERNAL_ERROR, error.to_string())
}
