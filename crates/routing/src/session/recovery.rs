//! Recovery from the loss of a backend: which requests have an outcome that the next primary can tell, and what their
//! client gets then. What is not proved stays 08007.

use pg_ha_router_api::outcome::{Answer, Completion, Evidence, Question, Tag};

use super::flow::Flow;
use super::link::Link;
use super::message::Remainder;
use super::outstanding::Phase;
use super::queue::Reply;
use super::second_attempt::{Loss, keep_idle_block, take_for_second_attempt};
use super::state::Session;
use super::transaction::{IDLE, Transaction, in_doubt, lost_in_commit, lost_transaction};
use crate::lexer::{Kind, Statement};
use crate::wire::{self, HEADER, SqlError};

/// What the caller must do after the loss of a backend.
#[derive(Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Nothing: the client has its answer, or was owed none.
    Done,
    /// Hold the client, ask the next primary, and pass its answer and the lost link to [`conclude`].
    Ask(Question),
    /// Pass these bytes to the session again, before the client's later ones.
    Resend(Vec<u8>),
}

fn unmovable(state: &str) -> SqlError {
    SqlError::new("57P01", "terminating connection because its server was lost").detail(format!(
        "The session had state that cannot move to another server: {state}."
    ))
}

/// Handles the loss of the backend. An error ends the client's connection.
pub fn recover(
    session: &mut Session,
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
        if link.has_failed_begin && check_connection_can_stay(session, link).is_ok() {
            fail_requests(session, link, &fatal, to_client)?;
            return Ok(Recovery::Done);
        }
        release_answer(session, None, to_client);
        return Err(fatal);
    }
    if !session.outstanding.may_commit() {
        return roll_back_requests(session, link, loss, to_client);
    }
    let question = if session.outstanding.is_untagged() {
        Err("The request may take effect without a commit that the primary could find.")
    } else {
        link.tags.question(link.pid)
    };
    match question {
        Ok(question) => Ok(Recovery::Ask(question)),
        Err(_) if loss.was_standby => roll_back_requests(session, link, loss, to_client),
        Err(reason) => Err(in_doubt(reason)),
    }
}

/// Takes the next primary's answer to [`Recovery::Ask`]. An error ends the client's connection, after what it was sent.
pub fn conclude(
    session: &mut Session,
    link: &mut Link,
    answer: &Answer,
    to_client: &mut Vec<u8>,
) -> Result<Recovery, SqlError> {
    match answer {
        Answer::Later => Err(in_doubt("")),
        Answer::Unknown(reason) => Err(in_doubt(reason)),
        // The primary has not looked beyond the first tag.
        Answer::Committed(..) | Answer::NotCommitted(Evidence::AbortedTag)
            if !session.outstanding.is_single() =>
        {
            Err(in_doubt(
                "Several requests were under way, and one has reached its commit.",
            ))
        }
        Answer::Committed(tag, _) => confirm(session, link, tag, to_client).map(|()| Recovery::Done),
        Answer::NotCommitted(_) => roll_back_requests(session, link, Loss::default(), to_client),
    }
}

/// Sends what was held back, without a last message that is incomplete or has the tag `unwanted`.
fn release_answer(session: &mut Session, unwanted: Option<u8>, to_client: &mut Vec<u8>) {
    let held = std::mem::take(&mut session.outstanding.held);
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
        session.reply = Remainder::default();
    }
}

/// No outstanding request has committed, and none ever will.
fn roll_back_requests(
    session: &mut Session,
    link: &mut Link,
    loss: Loss,
    to_client: &mut Vec<u8>,
) -> Result<Recovery, SqlError> {
    if session.outstanding.phase == Phase::Nothing
        && !session.is_mid_reply()
        && keep_idle_block(session, link)
    {
        session.abandon(link);
        return Ok(Recovery::Done);
    }
    // The loss has carried a ROLLBACK out.
    if !session.outstanding.latest.is_only(Kind::Rollback) {
        if let Some(request) = take_for_second_attempt(session, link, loss) {
            return Ok(Recovery::Resend(request));
        }
        if session.outstanding.may_be_pools_own() && !link.pins.any() {
            let reason = "A connection pool may have sent it after a commit, for which 40001 would be wrong.";
            return Err(in_doubt(reason));
        }
    }
    // The error takes the place of the last completion. psycopg's pipeline does not survive one that follows it.
    let drops_completion = session.has_all_completions(link)
        && session.outstanding.has_work
        && session.outstanding.status == IDLE;
    release_answer(session, drops_completion.then_some(b'C'), to_client);
    check_connection_can_stay(session, link)?;
    fail_requests(session, link, &lost_transaction(), to_client)?;
    Ok(Recovery::Done)
}

/// A client keeps its connection only if the router knows its state, and can restore all of it.
fn check_connection_can_stay(session: &Session, link: &Link) -> Result<(), SqlError> {
    if let Some(pins) = link.pins.describe() {
        return Err(unmovable(&pins));
    }
    let outstanding = &session.outstanding;
    let outline = &outstanding.latest;
    let has_results = link.tags.completions > 0 || link.tags.results > 0 && outline.statements > 0;
    let is_open = outstanding.phase == Phase::Open;
    // Its COMMIT may have had nothing to write, and succeeded; or an error may have skipped it.
    let may_have_passed_commit = outline.has_commit
        && (outstanding.facts.has_failed && outline.statements > 1
            || has_results && (is_open || outline.goes_on_after_commit));
    let reason = if session.is_mid_reply() {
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
    session: &mut Session,
    link: &mut Link,
    error: &SqlError,
    out: &mut Vec<u8>,
) -> Result<(), SqlError> {
    let mut has_failed =
        session.outstanding.facts.has_failed || session.flow == Flow::Skipping && session.pending.is_empty();
    if session.outstanding.phase != Phase::Nothing {
        session.transaction.status = session.outstanding.status;
    }
    if session.long_text.is_some() {
        session.note_statement(Statement::default());
    }
    session.transaction.doom(error, session.outstanding.has_work);
    while let Some(next) = session.pending.front() {
        let reply = next.reply;
        let mut kinds = next.kinds;
        if !next.is_for_client {
            session.take_back_next(link);
            continue;
        }
        while reply == Reply::Ready
            && !has_failed
            && let Some(kind) = kinds.pop()
        {
            has_failed = !session.answer(Reply::Executed, kind, out)?;
            session.transaction.doom(error, false);
        }
        let step = if reply.is_ready() { Reply::Synced } else { reply };
        has_failed = has_failed || !session.answer(step, kinds.pop().unwrap_or_default(), out)?;
        if has_failed {
            session.take_back_next(link);
        } else {
            session.complete();
        }
        if reply.is_ready() {
            wire::put_ready(out, session.transaction.status);
            session.transaction.end_refusal();
            has_failed = false;
        }
        session.transaction.doom(error, false);
    }
    session.transaction.end_refusal();
    // A client that is owed no answer would take an error for a notice.
    if session.statements.unnamed.awaits_bind && !has_failed {
        session.transaction.doom(error, true);
    }
    let unsent = session.request.length;
    let flow = match session.flow {
        Flow::Ending => Flow::Ending,
        _ if has_failed => Flow::Skipping,
        _ => Flow::Synced,
    };
    session.outstanding.end(IDLE);
    session.abandon(link);
    session.request.length = unsent;
    session.flow = flow;
    Ok(())
}

/// The only outstanding request has committed with this tag.
fn confirm(
    session: &mut Session,
    link: &mut Link,
    tag: &Tag,
    to_client: &mut Vec<u8>,
) -> Result<(), SqlError> {
    let completion = missing_completion(session, link, tag).map_err(lost_in_commit)?;
    acknowledge(session, link, completion, to_client);
    if tag.flags & Tag::DREW_VALUES != 0 {
        session.sequences.replace("");
        session.sequences_version += 1;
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
fn missing_completion(session: &Session, link: &Link, tag: &Tag) -> Result<Option<Completion>, &'static str> {
    const UNDERSTOOD: u8 = Tag::CHANGED_SESSION | Tag::DREW_VALUES;
    const RESULT_LOST: &str = "The transaction was committed, but its result was lost.";
    let outline = &session.outstanding.latest;
    let facts = &session.outstanding.facts;
    // The backend has to answer the router's own requests before the client's.
    let ready = session.pending.iter().filter(|it| it.reply.is_ready());
    let ahead = ready.take_while(|it| !it.is_for_client).count() as u32;
    let is_own = link.tags.bookmark.map(|it| it.request.wrapping_add(ahead)) == Some(tag.request);
    // A query commits before its last completion. So does an Execute of COMMIT, and others at their Sync.
    let is_last_commit = match outline.statements.checked_sub(tag.statements) {
        Some(0) => !facts.is_text,
        left => left == Some(1) && facts.ends_with_statement,
    };
    let is_whole = session.outstanding.phase == Phase::Sent && !(outline.ends_in_block || facts.has_failed);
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
    if !has_results || session.reply.length > 0 || tag.flags & !UNDERSTOOD != 0 {
        return Err(RESULT_LOST);
    }
    match outline.statements.checked_sub(link.tags.completions) {
        Some(0) => Ok(None),
        Some(1) if tag.completion.message().is_some() => Ok(Some(tag.completion.clone())),
        _ => Err(RESULT_LOST),
    }
}

/// Writes the rest of the answer to a request that has ended its transaction.
fn acknowledge(
    session: &mut Session,
    link: &mut Link,
    completion: Option<Completion>,
    to_client: &mut Vec<u8>,
) {
    release_answer(session, None, to_client);
    let mut completion = completion.as_ref().and_then(Completion::message);
    while let Some(reply) = session.next_reply() {
        if !session.complete() {
            continue;
        }
        match reply {
            // A description of parameters or rows would have arrived with the other results.
            Reply::Described(_) => wire::put(to_client, b'n', &[]),
            Reply::Executed | Reply::Ready => {
                if let Some((tag, body)) = completion.take() {
                    session.statements.note_completion(&mut link.aliases, &body);
                    wire::put(to_client, tag, &[&body]);
                }
            }
            _ => reply.put_empty(to_client),
        }
    }
    session.transaction = Transaction::default();
    session.statements.portals.clear();
    wire::put_ready(to_client, IDLE);
    session.outstanding.end(IDLE);
    session.abandon(link);
}
