//! A second attempt: a request that has not committed goes to the next backend, if it means the same there.

use super::crashes::Crashes;
use super::link::Link;
use super::message::text_of;
use super::outstanding::{Outstanding, SecondAttempt};
use super::state::Session;
use super::transaction::{IDLE, in_doubt, lost_transaction};
use crate::lexer::{self, Kind};
use crate::wire::{self, HEADER, SqlError};

/// A ping is sent again after so many losses, and any other request after one.
const MAX_LOSSES_OF_PING: u8 = 10;

/// The circumstances in which a backend was lost.
#[derive(Debug, Clone, Copy, Default)]
pub struct Loss {
    /// The server is known to stop or to be no longer the primary.
    pub is_server_leaving: bool,
    /// The backend ran on a standby or has refused the request, so nothing can have been committed.
    pub was_standby: bool,
    /// The backend was open on the same server when the client lost its last one, so both have one cause.
    pub is_sequel: bool,
}

/// The tag and body of each message. The last may be cut short.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, length) = wire::header(bytes).ok()??;
        let body;
        (body, bytes) = bytes[HEADER..].split_at(length.min(bytes.len() - HEADER));
        Some((tag, body))
    })
}

/// The second string of a Parse or Bind: its text, or its statement's name.
fn second(body: &[u8]) -> &[u8] {
    wire::string(body).map_or(&[], |(_, rest)| text_of(rest))
}

/// Whether the messages mean the same when they are sent again: none replaces or closes a statement that an earlier one
/// has taken from before the request.
fn keeps_meaning(request: &[u8]) -> bool {
    let (mut has_parsed, mut uses_unnamed, mut has_used) = (false, false, false);
    messages(request).all(|(tag, body)| match (tag, body) {
        (b'P', [0, ..]) => {
            has_parsed = true;
            !uses_unnamed
        }
        (b'C', [b'S', ..]) => !has_used,
        (b'B', _) | (b'D', [b'S', ..]) => {
            let name = if tag == b'B' {
                second(body)
            } else {
                text_of(&body[1..])
            };
            uses_unnamed |= name.is_empty() && !has_parsed;
            has_used = true;
            true
        }
        _ => true,
    })
}

impl Outstanding {
    /// Whether the outstanding request has a form that can be sent again: no batch, and no end of a block that is lost.
    fn is_repeatable(&self) -> bool {
        let outline = &self.latest;
        self.is_single()
            && self.facts.is_kept
            && self.facts.is_unanswered
            && !self.facts.is_cancelled
            && !(outline.is_unrepeatable || outline.is_untagged)
            && !(outline.starts_in_block && outline.has_commit)
            && (outline.queries <= 1 || self.facts.is_text)
            && keeps_meaning(&self.request)
    }

    /// Whether a pool may have sent the outstanding request to reset its connection. Its error may then be raised from the
    /// application's last call, which has committed.
    pub(super) fn may_be_pools_own(&self) -> bool {
        let outline = &self.latest;
        let has_several = self.facts.is_text && outline.statements > 1;
        !(outline.starts_in_block || outline.ends_in_block)
            && (outline.only_controls() || has_several)
            && self.is_repeatable()
    }
}

/// Whether the session can move to another backend without its client hearing of it.
fn can_move(session: &Session, link: &Link) -> bool {
    !(link.pins.any() || link.is_terminated || session.listening.listens())
}

/// Takes back a request that has not committed, and gives its messages. None if it is not to be sent again.
pub(super) fn take_for_second_attempt(session: &mut Session, link: &mut Link, loss: Loss) -> Option<Vec<u8>> {
    let outline = session.outstanding.latest;
    let may_be_pools_own = session.outstanding.may_be_pools_own();
    let is_allowed = session.preferences.retry || (outline.only_controls() && !outline.starts_in_block);
    let earlier = session.outstanding.second_attempt;
    let losses = earlier.map_or(1, |earlier| earlier.losses + u8::from(!loss.is_sequel));
    if !(is_allowed
        && (losses == 1 || outline.is_only(Kind::Empty) && losses <= MAX_LOSSES_OF_PING)
        && session.outstanding.is_repeatable()
        && can_move(session, link)
        && (session.transaction.status == IDLE || keep_block(session)))
    {
        return None;
    }
    let is_innocent = loss.was_standby || outline.only_controls();
    // A backend that was shut down has said so.
    let was_stopped = link.fatal.as_ref().is_some_and(|fatal| fatal.code == "57P01");
    let attempt = SecondAttempt {
        suspect_of: link.tags.server_run.filter(|_| !(is_innocent || was_stopped)),
        needs_same_data: !is_innocent,
        may_be_pools_own,
        losses,
    };
    let request = std::mem::take(&mut session.outstanding.request);
    for name in std::mem::take(&mut session.outstanding.prepared) {
        session.statements.names.set(&name, None);
    }
    session.abandon(link);
    // The router answers a lone Sync itself, and the request behind that has had no attempt.
    let needs_backend = messages(&request).any(|(tag, _)| !matches!(tag, b'S' | b'H'));
    session.outstanding.second_attempt = needs_backend.then_some(attempt);
    Some(request)
}

/// Keeps a block in which no request is outstanding and no statement has run. False if it is lost.
pub(super) fn keep_idle_block(session: &mut Session, link: &Link) -> bool {
    session.preferences.retry && can_move(session, link) && keep_block(session)
}

/// Lets the next backend begin a block in which no statement has run. False if it is not such a block.
fn keep_block(session: &mut Session) -> bool {
    if session.outstanding.unsent_begin.is_none() {
        let names = &session.statements.names;
        // Only its own Parse tells what the unnamed statement was then.
        let text = messages(&session.outstanding.begin).find_map(|(tag, body)| match tag {
            b'Q' => Some(text_of(body)),
            b'P' => Some(second(body)),
            b'B' => Some(names.get(second(body)).map_or(&[][..], |it| it.statement.text())),
            _ => None,
        });
        let begin = text.filter(|text| lexer::kind_of_query(text, session.syntax()).begins_block());
        session.outstanding.unsent_begin = begin.map(Box::from);
    }
    session.outstanding.unsent_begin.is_some()
}

/// Whether the request that is sent again must not run on this backend. [`Session::advance`] then answers it.
#[inline]
pub fn refuses_second_attempt(
    session: &mut Session,
    link: &Link,
    crashes: &Crashes,
) -> Result<bool, SqlError> {
    let Some(attempt) = session.outstanding.second_attempt else {
        return Ok(false);
    };
    let has_crashed = attempt.suspect_of.is_some_and(|lost| {
        crashes.contains(lost) || link.tags.server_run.is_some_and(|run| run.is_restart_of(lost))
    });
    if !has_crashed {
        return Ok(false);
    }
    let reason = "It was not sent again, because it may have crashed the server.";
    if attempt.may_be_pools_own {
        return Err(in_doubt(reason));
    }
    session.refuse(&lost_transaction().detail(reason));
    Ok(true)
}
