//! Mailboxes for requests to the controller: a session takes a mailbox, writes its message, wakes the controller and
//! waits for the response. The controller never waits for a session.
//!
//! ```text
//! free -> filling (session) -> sent -> taken (controller) -> answered -> free (session)
//!                                        the session went away: -> free (controller)
//! ```
//!
//! A session that stops waiting marks its mailbox *abandoned*, and the controller frees it when it responds. A
//! terminated session leaves the mailbox unchanged; the controller later finds it answered and without a session. If a
//! session is killed, the server re-creates all shared memory.

pub(crate) mod request;

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use super::layout::Mailbox;
use crate::pg::{bgworker, latch, server};

const FREE: u32 = 0;
const FILLING: u32 = 1;
const SENT: u32 = 2;
const TAKEN: u32 = 3;
const ANSWERED: u32 = 4;
const ABANDONED: u32 = 5;

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("pg_ha controller is not running")]
    NoController,
    #[error("too many sessions are waiting for the controller")]
    Full,
    #[error("request is too large for the controller")]
    TooLong,
    #[error("controller did not respond within {0:?}")]
    Timeout(Duration),
}

/// A mailbox that this session holds; given back when dropped, also by an ERROR that unwinds.
struct MailboxGuard(&'static Mailbox);

impl Drop for MailboxGuard {
    fn drop(&mut self) {
        for from in [FILLING, SENT, ANSWERED] {
            if self.0.state.compare_exchange(from, FREE, AcqRel, Acquire).is_ok() {
                return;
            }
        }
        // The controller has it. It may answer at this moment.
        if self
            .0
            .state
            .compare_exchange(TAKEN, ABANDONED, AcqRel, Acquire)
            .is_err()
        {
            let _free = self.0.state.compare_exchange(ANSWERED, FREE, AcqRel, Acquire);
        }
    }
}

/// Asks the controller and waits for its answer, interruptibly.
pub(crate) fn call(message: &[u8], timeout: Duration) -> Result<Vec<u8>, Error> {
    let area = super::area().ok_or(Error::NoController)?;
    let controller = || area.controller_pid.load(Acquire);
    if controller() == 0 {
        return Err(Error::NoController);
    }
    let mailbox = area
        .mailboxes
        .iter()
        .find(|mailbox| {
            mailbox
                .state
                .compare_exchange(FREE, FILLING, AcqRel, Acquire)
                .is_ok()
        })
        .map(MailboxGuard)
        .ok_or(Error::Full)?;
    if !mailbox.0.content.put(message) {
        return Err(Error::TooLong);
    }
    mailbox.0.length.store(message.len() as u32, Relaxed);
    mailbox.0.pid.store(bgworker::process_id(), Relaxed);
    mailbox.0.latch.own();
    mailbox.0.state.store(SENT, Release);
    area.controller_latch.set();
    let deadline = Instant::now() + timeout;
    loop {
        if mailbox.0.state.load(Acquire) == ANSWERED {
            return Ok(mailbox.0.content.get(mailbox.0.length.load(Relaxed) as usize));
        }
        if controller() == 0 {
            return Err(Error::NoController);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(Error::Timeout(timeout));
        }
        latch::wait(left.min(Duration::from_secs(1)));
    }
}

/// A message that the controller has taken and must answer: the index of its mailbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Taken(pub(crate) usize);

/// Takes all waiting messages, and frees the mailboxes of sessions that are gone. For the controller.
pub(crate) fn take() -> Vec<(Taken, Vec<u8>)> {
    let Some(area) = super::area() else {
        return Vec::new();
    };
    let mut taken = Vec::new();
    for (index, mailbox) in area.mailboxes.iter().enumerate() {
        if mailbox
            .state
            .compare_exchange(SENT, TAKEN, AcqRel, Acquire)
            .is_ok()
        {
            let length = mailbox.length.load(Relaxed) as usize;
            taken.push((Taken(index), mailbox.content.get(length)));
        } else if mailbox.state.load(Acquire) == ANSWERED && !server::is_running(mailbox.pid.load(Relaxed)) {
            // If its session has given it back meanwhile, it is not answered any more.
            let _free = mailbox.state.compare_exchange(ANSWERED, FREE, AcqRel, Acquire);
        }
    }
    taken
}

/// Whether a session still waits for the answer.
pub(crate) fn is_awaited(taken: Taken) -> bool {
    super::area()
        .and_then(|area| area.mailboxes.get(taken.0))
        .is_some_and(|mailbox| {
            mailbox.state.load(Acquire) == TAKEN && server::is_running(mailbox.pid.load(Relaxed))
        })
}

/// The process ids of the sessions that wait for an answer.
pub(crate) fn waiting_sessions() -> Vec<i32> {
    let mailboxes = super::area().into_iter().flat_map(|area| &area.mailboxes);
    let waiting = mailboxes.filter(|mailbox| matches!(mailbox.state.load(Acquire), SENT | TAKEN | ANSWERED));
    waiting.map(|mailbox| mailbox.pid.load(Relaxed)).collect()
}

/// The process id of the session that sent the message.
pub(crate) fn sender(taken: Taken) -> Option<i32> {
    Some(super::area()?.mailboxes.get(taken.0)?.pid.load(Relaxed))
}

/// Answers a message. For the controller. An answer that is too long becomes an empty one, which no caller accepts.
pub(crate) fn respond(taken: Taken, respond: &[u8]) {
    let Some(mailbox) = super::area().and_then(|area| area.mailboxes.get(taken.0)) else {
        return;
    };
    if mailbox.state.load(Acquire) != TAKEN {
        let _free = mailbox.state.compare_exchange(ABANDONED, FREE, AcqRel, Acquire);
        return;
    }
    let length = if mailbox.content.put(respond) {
        respond.len()
    } else {
        0
    };
    mailbox.length.store(length as u32, Relaxed);
    if mailbox
        .state
        .compare_exchange(TAKEN, ANSWERED, AcqRel, Acquire)
        .is_ok()
    {
        // If another session has taken the mailbox by now, the first has seen the answer.
        mailbox.latch.set();
    } else {
        mailbox.state.store(FREE, Release);
    }
}

/// Frees the mailboxes that the previous controller had taken. For the controller, as it starts.
pub(crate) fn reset() {
    let Some(area) = super::area() else { return };
    for mailbox in &area.mailboxes {
        // Its session gets an empty response, which means that it must ask again.
        mailbox.length.store(0, Relaxed);
        if mailbox
            .state
            .compare_exchange(TAKEN, ANSWERED, AcqRel, Acquire)
            .is_err()
        {
            let _free = mailbox.state.compare_exchange(ABANDONED, FREE, AcqRel, Acquire);
        }
    }
}
