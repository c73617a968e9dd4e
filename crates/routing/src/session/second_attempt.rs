//! A second attempt: a request that has not committed goes to the next backend, if it means the same there.

use pg_ha_router_api::directive::{Directive, TEXT_WITHIN};
use pg_ha_router_api::outcome::ServerRun;

use super::recovery::in_doubt;
use super::statements::text_of;
use super::{Crashes, IDLE, Link, Reply, Session, Undo, begin, lost_transaction};
use crate::lexer;
use crate::wire::{self, HEADER, SqlError};

/// What must hold for a request that is sent again.
#[derive(Debug, Clone, Copy)]
pub(super) struct SecondAttempt {
    /// The run of the server that it may have crashed.
    suspect_of: Option<ServerRun>,
    /// It must not meet an unlogged table, which a failover has emptied.
    needs_same_data: bool,
    /// See [`Session::may_be_pools_own`].
    may_be_pools_own: bool,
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

/// The error for a request of a pool's that is not sent again.
pub(super) fn not_repeated() -> SqlError {
    in_doubt("A connection pool may have sent it after a commit, for which 40001 would be wrong.")
}

impl Session {
    /// Whether the outstanding request has a form that can be sent again: no batch, and no end of a block that is lost.
    fn is_repeatable(&self) -> bool {
        let outstanding = &self.outstanding;
        let outline = &outstanding.latest;
        outstanding.is_single()
            && outstanding.facts.is_kept
            && outstanding.facts.is_unanswered
            && !outstanding.facts.is_cancelled
            && !(outline.is_unrepeatable || outline.is_untagged)
            && !(outline.starts_in_block && outline.has_commit)
            && (outline.queries <= 1 || outstanding.facts.is_text)
            && keeps_meaning(&outstanding.request)
    }

    /// Whether a pool may have sent the outstanding request to reset its connection. Its error may then be raised from the
    /// application's last call, which has committed.
    pub(super) fn may_be_pools_own(&self) -> bool {
        let outline = &self.outstanding.latest;
        let has_several = self.outstanding.facts.is_text && outline.statements > 1;
        !(outline.starts_in_block || outline.ends_in_block)
            && (outline.only_controls() || has_several)
            && self.is_repeatable()
    }

    /// Whether the session can move to another backend without its client hearing of it.
    fn can_move(&self, link: &Link) -> bool {
        !(link.pins.any() || link.is_terminated || self.listens())
    }

    /// Takes back a request that has not committed, and gives its messages. None if it is not to be sent again.
    pub(super) fn take_for_second_attempt(&mut self, link: &mut Link, was_standby: bool) -> Option<Vec<u8>> {
        let outline = self.outstanding.latest;
        let may_be_pools_own = self.may_be_pools_own();
        let is_allowed = self.preferences.retry || (outline.only_controls() && !outline.starts_in_block);
        if !(is_allowed
            && self.outstanding.second_attempt.is_none()
            && self.is_repeatable()
            && self.can_move(link)
            && (self.transaction.status == IDLE || self.keep_block()))
        {
            return None;
        }
        let is_harmless = was_standby || outline.only_controls();
        // A backend that was shut down has said so.
        let was_stopped = link.fatal.as_ref().is_some_and(|fatal| fatal.code == "57P01");
        let attempt = SecondAttempt {
            suspect_of: link.tags.server_run.filter(|_| !(is_harmless || was_stopped)),
            needs_same_data: !is_harmless,
            may_be_pools_own,
        };
        let request = std::mem::take(&mut self.outstanding.request);
        for name in std::mem::take(&mut self.outstanding.prepared) {
            self.names.set(&name, None);
        }
        self.abandon(link);
        self.outstanding.second_attempt = Some(attempt);
        Some(request)
    }

    /// Keeps a block in which no request is outstanding and no statement has run. False if it is lost.
    pub(super) fn keep_idle_block(&mut self, link: &Link) -> bool {
        self.preferences.retry && self.can_move(link) && self.keep_block()
    }

    /// Lets the next backend begin a block in which no statement has run. False if it is not such a block.
    fn keep_block(&mut self) -> bool {
        if self.outstanding.unsent_begin.is_none() {
            // Only its own Parse tells what the unnamed statement was then.
            let text = messages(&self.outstanding.begin).find_map(|(tag, body)| match tag {
                b'Q' => Some(text_of(body)),
                b'P' => Some(second(body)),
                b'B' => Some(
                    self.names
                        .get(second(body))
                        .map_or(&[][..], |named| named.statement.text()),
                ),
                _ => None,
            });
            let begin = text.filter(|text| lexer::kind_of_query(text, self.syntax()).begins_block());
            self.outstanding.unsent_begin = begin.map(Box::from);
        }
        self.outstanding.unsent_begin.is_some()
    }

    /// Whether the request that is sent again must not run on this backend. [`Session::advance`] then answers it.
    #[inline]
    pub fn refuses_second_attempt(&mut self, link: &Link, crashes: &Crashes) -> Result<bool, SqlError> {
        let Some(attempt) = self.outstanding.second_attempt else {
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
        self.refuse(&lost_transaction().detail(reason));
        Ok(true)
    }

    /// Gives a new backend the block that it has not begun, and announces a second attempt.
    #[inline]
    pub(super) fn restore(&mut self, input: &[u8], to_server: &mut Vec<u8>) {
        if std::mem::replace(&mut self.outstanding.is_restored, true) {
            return;
        }
        if let Some(text) = &self.outstanding.unsent_begin {
            begin::put_marked(text, input, to_server);
            self.expect(Reply::Begin, false, Undo::Nothing);
        }
        if self
            .outstanding
            .second_attempt
            .is_some_and(|it| it.needs_same_data)
        {
            Directive::Repeat.put(TEXT_WITHIN, to_server);
            wire::put(to_server, b'S', &[]);
            self.expect(Reply::Command, false, Undo::Nothing);
        }
    }
}
