//! Recovery from the loss of a backend: which requests have an outcome that the next primary can tell, and what their
//! client gets then. What is not proved stays 08007.

use pg_ha_router_api::outcome::{Answer, Completion, Evidence, Question, Tag};

use super::outstanding::Phase;
use super::second_attempt::not_repeated;
use super::{Flow, IDLE, Link, Loss, Pending, Remainder, Reply, Session, Transaction, lost_transaction};
use crate::lexer::Kind;
use crate::wire::{self, HEADER, SqlError};

/// What the caller must do after the loss of a backend.
#[derive(Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Nothing: the client has its answer, or was owed none.
    Done,
    /// Hold the client, ask the next primary, and pass its answer and the lost link to [`Session::conclude`].
    Ask(Question),
    /// Pass these bytes to the session again, before the client's later ones.
    Resend(Vec<u8>),
}

/// The error for a commit whose outcome nobody can tell. `reason` is a sentence.
pub fn in_doubt(reason: &str) -> SqlError {
    let detail =
        format!("The transaction may or may not have been committed. It was not sent again. {reason}");
    lost_in_commit(detail.trim_end())
}

fn lost_in_commit(detail: &str) -> SqlError {
    let message = "connection to the server was lost while a commit may have been in progress";
    SqlError::new("08007", message).detail(detail)
}

fn unmovable(state: &str) -> SqlError {
    SqlError::new("57P01", "terminating connection because its server was lost").detail(format!(
        "The session had state that cannot move to another server: {state}."
    ))
}

impl Session {
    /// Handles the loss of the backend. An error ends the client's connection.
    pub fn recover(
        &mut self,
        link: &mut Link,
        loss: Loss,
        to_client: &mut Vec<u8>,
    ) -> Result<Recovery, SqlError> {
        // A backend's own error, or its termination on a server that stays, is the client's to hear.
        let may_be_servers = loss.is_server_leaving || !link.is_terminated;
        let own = link
            .fatal
            .take_if(|fatal| !(may_be_servers && matches!(&*fatal.code, "57P01" | "57P02")));
        if let Some(fatal) = own {
            if link.has_failed_begin && self.check_connection_can_stay(link).is_ok() {
                self.fail_requests(link, &fatal, to_client)?;
                return Ok(Recovery::Done);
            }
            self.release_answer(to_client);
            return Err(fatal);
        }
        if !self.outstanding.may_commit() {
            return self.roll_back_requests(link, loss.was_standby, to_client);
        }
        match self.question(link) {
            Ok(question) => Ok(Recovery::Ask(question)),
            Err(_) if loss.was_standby => self.roll_back_requests(link, true, to_client),
            Err(reason) => Err(in_doubt(reason)),
        }
    }

    /// The question whose answer decides the outstanding requests, or why there is none.
    fn question(&self, link: &Link) -> Result<Question, &'static str> {
        if self.outstanding.is_untagged() {
            return Err("The request may take effect without a commit that the primary could find.");
        }
        link.question()
    }

    /// Takes the next primary's answer to [`Recovery::Ask`]. An error ends the client's connection, after what it was sent.
    pub fn conclude(
        &mut self,
        link: &mut Link,
        answer: &Answer,
        to_client: &mut Vec<u8>,
    ) -> Result<Recovery, SqlError> {
        match answer {
            Answer::Later | Answer::NotCommitted(Evidence::Unstated) => Err(in_doubt("")),
            Answer::Unknown(reason) => Err(in_doubt(reason)),
            // The primary has not looked beyond the first tag.
            Answer::Committed(..) | Answer::NotCommitted(Evidence::AbortedTag)
                if !self.outstanding.is_single() =>
            {
                Err(in_doubt(
                    "Several requests were under way, and one has reached its commit.",
                ))
            }
            Answer::Committed(tag, _) => self.confirm(link, tag, to_client).map(|()| Recovery::Done),
            Answer::NotCommitted(_) => self.roll_back_requests(link, false, to_client),
        }
    }

    /// Its request must not be sent again, because the client has tried to cancel it.
    pub fn note_cancel(&mut self) {
        self.outstanding.facts.is_cancelled = self.outstanding.phase != Phase::Nothing;
    }

    /// Whether the client has a part of a message, and nothing else can be sent to it.
    pub fn has_sent_part(&self) -> bool {
        self.is_mid_reply() && self.outstanding.held.is_empty()
    }

    /// Sends what was held back, without a last message that is incomplete.
    fn release_answer(&mut self, to_client: &mut Vec<u8>) {
        self.release_answer_but(None, to_client);
    }

    /// The same, and without the last complete message if that has this tag.
    fn release_answer_but(&mut self, unwanted: Option<u8>, to_client: &mut Vec<u8>) {
        let held = std::mem::take(&mut self.outstanding.held);
        let mut complete = 0;
        let mut wanted = 0;
        while let Ok(Some((tag, body))) = wire::message(&held[complete..], usize::MAX) {
            wanted = complete;
            complete += HEADER + body.len();
            if Some(tag) != unwanted {
                wanted = complete;
            }
        }
        to_client.extend_from_slice(&held[..wanted]);
        if complete < held.len() {
            self.reply = Remainder::default();
        }
    }

    /// No outstanding request has committed, and none ever will.
    fn roll_back_requests(
        &mut self,
        link: &mut Link,
        was_standby: bool,
        to_client: &mut Vec<u8>,
    ) -> Result<Recovery, SqlError> {
        if self.outstanding.phase == Phase::Nothing && !self.is_mid_reply() && self.keep_idle_block(link) {
            self.abandon(link);
            return Ok(Recovery::Done);
        }
        // The loss has carried a ROLLBACK out.
        let is_rollback = self.outstanding.latest.is_only(Kind::Rollback);
        if !is_rollback {
            if let Some(request) = self.take_for_second_attempt(link, was_standby) {
                return Ok(Recovery::Resend(request));
            }
            if self.may_be_pools_own() && !link.pins.any() {
                return Err(not_repeated());
            }
        }
        // The error takes the place of the last completion. psycopg's pipeline does not survive one that follows it.
        let drops_completion =
            self.has_all_completions(link) && self.outstanding.has_work && self.outstanding.status == IDLE;
        self.release_answer_but(drops_completion.then_some(b'C'), to_client);
        self.check_connection_can_stay(link)?;
        self.fail_requests(link, &lost_transaction(), to_client)?;
        Ok(Recovery::Done)
    }

    /// A client keeps its connection only if the router knows its state, and can restore all of it.
    fn check_connection_can_stay(&self, link: &Link) -> Result<(), SqlError> {
        if let Some(pins) = link.pins.describe() {
            return Err(unmovable(&pins));
        }
        let outstanding = &self.outstanding;
        let outline = &outstanding.latest;
        let has_results = link.tags.completions > 0 || link.tags.results > 0 && outline.statements > 0;
        let is_open = outstanding.phase == Phase::Open;
        // Its COMMIT may have had nothing to write, and succeeded; or an error may have skipped it.
        let may_have_passed_commit = outline.has_commit
            && (outstanding.facts.has_failed && outline.statements > 1
                || has_results && (is_open || outline.goes_on_after_commit));
        let reason = if self.is_mid_reply() {
            "A message to the client was incomplete."
        } else if outstanding.facts.is_uncertain || may_have_passed_commit {
            "The router cannot tell whether the session is in a transaction block."
        } else {
            return Ok(());
        };
        Err(lost_transaction().detail(reason))
    }

    /// Dooms the transaction, which then answers the rest of each outstanding request. What follows the end of its block
    /// has been sent too, and fails in the same way.
    fn fail_requests(
        &mut self,
        link: &mut Link,
        error: &SqlError,
        out: &mut Vec<u8>,
    ) -> Result<(), SqlError> {
        let mut has_failed =
            self.outstanding.facts.has_failed || self.flow == Flow::Skipping && self.pending.is_empty();
        if self.outstanding.phase != Phase::Nothing {
            self.transaction.status = self.outstanding.status;
        }
        if self.long_text.is_some() {
            self.note_kind(Kind::Unknown);
        }
        self.transaction.doom(error, self.outstanding.has_work);
        while let Some(&Pending {
            reply,
            is_for_client,
            mut kinds,
            ..
        }) = self.pending.front()
        {
            if !is_for_client {
                self.take_back_next(link);
                continue;
            }
            while reply == Reply::Ready
                && !has_failed
                && let Some(kind) = kinds.pop()
            {
                has_failed = !self.answer(Reply::Executed, kind, out)?;
                self.transaction.doom(error, false);
            }
            let step = if reply.is_ready() { Reply::Synced } else { reply };
            has_failed = has_failed || !self.answer(step, kinds.pop().unwrap_or_default(), out)?;
            if has_failed {
                self.take_back_next(link);
            } else {
                self.complete();
            }
            if reply.is_ready() {
                wire::put_ready(out, self.transaction.status);
                self.transaction.end_refusal();
                has_failed = false;
            }
            self.transaction.doom(error, false);
        }
        self.transaction.end_refusal();
        // A client that is owed no answer would take an error for a notice.
        if self.unnamed.awaits_bind && !has_failed {
            self.transaction.doom(error, true);
        }
        let unsent = self.request.length;
        let flow = if self.flow == Flow::Ending {
            Flow::Ending
        } else if has_failed {
            Flow::Skipping
        } else {
            Flow::Synced
        };
        self.outstanding.end(IDLE);
        self.abandon(link);
        self.request.length = unsent;
        self.flow = flow;
        Ok(())
    }

    /// The only outstanding request has committed with this tag.
    fn confirm(&mut self, link: &mut Link, tag: &Tag, to_client: &mut Vec<u8>) -> Result<(), SqlError> {
        let completion = self.missing_completion(link, tag).map_err(lost_in_commit)?;
        self.acknowledge(link, completion, to_client);
        if tag.flags & Tag::DREW_VALUES != 0 {
            self.sequences.replace("");
            self.sequences_version += 1;
        }
        if let Some(pins) = link.pins.describe() {
            return Err(unmovable(&pins));
        }
        if tag.flags & Tag::CHANGED_SESSION != 0 {
            return Err(unmovable("changes of its last transaction"));
        }
        Ok(())
    }

    /// Compares a tag with what was sent and received. Gives the last completion, unless the backend has sent it; or says
    /// why the answer cannot be completed.
    fn missing_completion(&self, link: &Link, tag: &Tag) -> Result<Option<Completion>, &'static str> {
        const UNDERSTOOD: u8 = Tag::CHANGED_SESSION | Tag::DREW_VALUES;
        const RESULT_LOST: &str = "The transaction was committed, but its result was lost.";
        let outline = &self.outstanding.latest;
        let facts = &self.outstanding.facts;
        let is_own = link
            .tags
            .bookmark
            .map(|it| it.request.wrapping_add(self.commands_ahead()))
            == Some(tag.request);
        let is_last_commit = match tag.statements {
            // A query commits before its last completion. So does an Execute of COMMIT, and others at their Sync.
            Some(complete) if complete == outline.statements => !facts.is_text,
            Some(complete) => {
                complete.checked_add(1) == Some(outline.statements) && facts.ends_with_statement
            }
            None => false,
        };
        let is_whole = self.outstanding.phase == Phase::Sent && !(outline.ends_in_block || facts.has_failed);
        if !(is_own && is_last_commit && is_whole) || tag.flags & Tag::PARTIAL != 0 {
            return Err("A part of the request was committed, and perhaps the rest.");
        }
        if tag.flags & Tag::UNLOGGED != 0 {
            return Err("The transaction was committed, but its changes of unlogged tables may be lost.");
        }
        if tag.flags & Tag::AWAITS_GROUPS != 0 {
            return Err(
                "The transaction was committed in this group, but other groups may not have confirmed it.",
            );
        }
        // The results of a COMMIT are descriptions, as a rule only those that the router has asked for.
        let is_commit = outline.is_only(Kind::Commit);
        let has_results = tag.results == link.tags.results || (is_commit && !facts.describes);
        if !has_results || self.reply.length > 0 || tag.flags & !UNDERSTOOD != 0 {
            return Err(RESULT_LOST);
        }
        match outline.statements.checked_sub(link.tags.completions) {
            Some(0) => Ok(None),
            Some(1) if tag.completion.message().is_some() => Ok(Some(tag.completion.clone())),
            _ => Err(RESULT_LOST),
        }
    }

    /// The number of the router's own requests that the backend has to answer before the client's.
    fn commands_ahead(&self) -> u32 {
        let ahead = self
            .pending
            .iter()
            .take_while(|it| !(it.is_for_client && it.reply.is_ready()));
        ahead.filter(|it| it.reply.is_ready()).count() as u32
    }

    /// Writes the rest of the answer to a request that has ended its transaction.
    fn acknowledge(&mut self, link: &mut Link, completion: Option<Completion>, to_client: &mut Vec<u8>) {
        self.release_answer(to_client);
        let mut completion = completion.as_ref().and_then(Completion::message);
        while let Some(reply) = self.next_reply() {
            if !self.complete() {
                continue;
            }
            match reply {
                // A description of parameters or rows would have arrived with the other results.
                Reply::Described { .. } => wire::put(to_client, b'n', &[]),
                Reply::Executed | Reply::Ready => {
                    if let Some((tag, body)) = completion.take() {
                        self.note_completion(&mut link.aliases, &body);
                        wire::put(to_client, tag, &[&body]);
                    }
                }
                _ => reply.put_empty(to_client),
            }
        }
        self.transaction = Transaction::default();
        self.portals.clear();
        wire::put_ready(to_client, IDLE);
        self.outstanding.end(IDLE);
        self.abandon(link);
    }
}
