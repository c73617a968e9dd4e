//! The answers to another group's requests.

use std::time::Duration;

use pg_ha_replication::ddl::ballot::VoteRequest;

use super::freeze::{self, POLL_WAIT};
use crate::logical::catalog::ddl_locks::{self, ATTEMPT, FIRM};
use crate::logical::catalog::ddl_log::{self, Dependency, END_MESSAGE};
use crate::logical::catalog::{conflict_remains, ddl_jobs, strict_checks};
use crate::logical::ddl::protocol::{Reply, Request, Requirement};
use crate::logical::ddl::replay::jobs;
use crate::logical::ddl::requirements::holds;
use crate::logical::ddl::waits::{self, BLOCKER_CHECK_INTERVAL, Wait};
use crate::logical::ddl::{bookkeeping, links, roles, traits};
use crate::logical::wait::position;
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, latch, origin, server, session};

pub(crate) fn serve(request: Request) -> SqlResult<Reply> {
    match request {
        Request::Status => links::with_current(|links| {
            let providers = links.iter().map(|link| link.group.clone()).collect();
            Ok(Reply::Status { providers })
        }),
        Request::Vote(request) => vote(&request),
        Request::Release { attempt } => Ok(ddl_log::release_vote(&attempt).map(|()| Reply::Done)?),
        Request::Await { position } => await_position(position),
        Request::Freeze {
            attempt,
            tables,
            terms,
        } => freeze::freeze(&attempt, &tables, terms.as_ref()),
        Request::Drain {
            markers,
            cancel,
            terms,
        } => freeze::drain(&markers, cancel, terms.as_ref()),
        Request::Keep { position } => freeze::keep(position),
        Request::Hold {
            position, timeout_ms, ..
        } => freeze::hold(position, Duration::from_millis(timeout_ms)),
        Request::Check(requirements) => check(requirements),
        Request::Roles(changed) => Ok(roles::serve(changed)),
        Request::AwaitOthers(dependencies) => Ok(await_others(&dependencies)),
        Request::Consistency(None) | Request::Residency => Ok(Reply::Done),
        Request::Consistency(Some(tables)) => {
            strict_checks::require_group()?;
            let known = tables
                .iter()
                .filter_map(|(schema, name)| session::find_relation(schema, name));
            let known = Vec::from_iter(known);
            strict_checks::require_tables(known.clone())?;
            conflict_remains::require_none_recorded(&known).map(|()| Reply::Done)
        }
        Request::End => Ok(repeat_end()),
        Request::Entries { after } => entries(after),
        Request::Batch(requests) => batch(requests),
        Request::Job { position } => poll(|| jobs::status(position)),
        Request::Tried { attempt, group } => poll(|| trial_result(&attempt, &group)),
    }
}

/// Asks for a moment, until the reply is not pending.
fn poll(ask: impl Fn() -> SqlResult<Reply>) -> SqlResult<Reply> {
    let mut reply = Ok(Reply::Done);
    latch::poll(POLL_WAIT, || {
        reply = bgworker::with_latest_snapshot(&ask);
        !matches!(reply, Ok(Reply::Pending { .. }))
    });
    reply
}

fn batch(requests: Vec<Request>) -> SqlResult<Reply> {
    let mut result = Reply::Done;
    for request in requests {
        match bgworker::with_latest_snapshot(|| serve(request))? {
            Reply::Done => {}
            frozen @ Reply::Frozen { .. } => result = frozen,
            obstacle => return Ok(obstacle),
        }
    }
    Ok(result)
}

/// The message follows the commit of every attempt so far, and so proves to a subscriber that its freeze is over.
fn repeat_end() -> Reply {
    if !ATTEMPT.try_lock() {
        return Reply::Busy;
    }
    server::flush_wal(origin::log_message(END_MESSAGE, "", false));
    Reply::Done
}

fn entries(after: i64) -> SqlResult<Reply> {
    let entries = ddl_log::after(after)?;
    if !entries.is_empty() {
        // An applier that reads the position fetches what its stream has not brought.
        bookkeeping::announce_position();
        position::write_marker();
    }
    Ok(Reply::Entries(entries))
}

fn vote(request: &VoteRequest) -> SqlResult<Reply> {
    if !ATTEMPT.try_lock() {
        if !FIRM.try_share() {
            return Ok(Reply::Busy);
        }
        FIRM.unshare(false);
        return Ok(Reply::pending(Wait::Lock, "a table"));
    }
    let before = ddl_log::vote();
    let vote = before.clone().after(request);
    if let Some(holder) = vote.holder.as_ref().filter(|_| vote != before) {
        ddl_log::store_vote(holder, vote.position)?;
        session::flush_at_commit();
    }
    Ok(Reply::Vote {
        vote,
        traits: traits::own()?,
    })
}

fn await_others(dependencies: &[Dependency]) -> Reply {
    latch::poll(POLL_WAIT, || roles::missing(dependencies).is_none());
    roles::missing(dependencies).map_or(Reply::Done, |reason| Reply::pending(Wait::Stall, reason))
}

fn await_position(position: i64) -> SqlResult<Reply> {
    if latch::poll(POLL_WAIT, || ddl_log::position() >= position)
        && bgworker::with_latest_snapshot(ddl_log::building)?.is_none()
    {
        return Ok(Reply::Done);
    }
    let wait = match ddl_locks::replay_is_running()? {
        Some(true) => Wait::Progress,
        _ => waits::for_all_streams()?,
    };
    if ddl_log::position() >= position {
        latch::pause(BLOCKER_CHECK_INTERVAL);
    }
    Ok(Reply::pending(wait, format!("DDL {position} to be applied")))
}

/// The answer to [`Request::Check`].
fn check(requirements: Vec<Requirement>) -> SqlResult<Reply> {
    session::accept_catalog_changes();
    for requirement in requirements {
        if holds(&requirement)? {
            continue;
        }
        // The DDL that the origin has waited for may not have invalidated the cached memberships and privileges yet.
        session::discard_catalog_caches();
        if !holds(&requirement)? {
            return Ok(Reply::Unmet(requirement));
        }
    }
    Ok(Reply::Done)
}

/// The answer to [`Request::Tried`].
fn trial_result(attempt: &str, group: &str) -> SqlResult<Reply> {
    match ddl_jobs::trial_result(attempt)? {
        Some(result) => Ok(result.map_or_else(Reply::Failed, |()| Reply::Done)),
        None => Ok(Reply::pending(
            for_stream_of(group)?,
            "its applier to try the statement",
        )),
    }
}

fn for_stream_of(group: &str) -> SqlResult<Wait> {
    links::with_current(|links| {
        waits::for_streams(
            links
                .iter()
                .filter(|link| link.group == group)
                .map(|link| link.subscription_id),
        )
    })
}
