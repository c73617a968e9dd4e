//! The outcome of a request whose backend a router has lost, as a later primary finds it by the request's
//! [tag](super::tags).
//!
//! Any role can ask. It learns only about a nonce that it knows, and ends only a backend of its own role. Nothing here
//! runs a query, and each wait and the search have a limit.
#![allow(unsafe_code)]

use std::ops::ControlFlow;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use pg_ha_model::Lsn;
use pg_ha_router_api::directive::digest;
use pg_ha_router_api::outcome::{ANSWER, Answer, Evidence, Question, Tag};
use pgrx::pg_sys::{self, Oid};

use super::send_parameter;
use crate::group::fence;
use crate::pg::wal::{self, records};
use crate::pg::{injection, latch, server, systable};
use crate::shmem::layout::Area;
use crate::shmem::{self, streams};

/// The most WAL that one question reads.
const MAX_DISTANCE: u64 = 1 << 30;
/// The wait for the fence, and for the standbys. The router then asks again, perhaps another server.
const WAIT_TIME: Duration = Duration::from_secs(1);
/// The wait for a standby that is there, and not yet in the sync set. A new primary may begin without it.
const STANDBY_TIME: Duration = Duration::from_secs(10);
/// The wait for the exit of a backend on this server.
const EXIT_TIME: Duration = Duration::from_secs(3);

const FOREIGN_SERVERS: Oid = Oid::from_u32(1417);
const LANGUAGES: Oid = Oid::from_u32(2612);

/// Whether a transaction in this database may commit on another server, or write after its tag. In a transaction.
pub(super) fn may_act_elsewhere() -> bool {
    let is_untrusted = |row: &systable::CatalogRow| row.boolean(c"lanispl") && !row.boolean(c"lanpltrusted");
    fence::has_later_callbacks()
        || !systable::all(FOREIGN_SERVERS, |_| ()).is_empty()
        || systable::all(LANGUAGES, is_untrusted).contains(&true)
        // SAFETY: a catalog lookup in a transaction.
        || unsafe { pg_sys::get_extension_oid(c"dblink".as_ptr(), true) } != pg_sys::InvalidOid
}

/// Equal on the members of one group, until a promotion is forced or the group is restored. None before the controller has shown the group.
pub(super) fn lineage(area: &Area) -> Option<u64> {
    let (count, name, generation, restored) = area
        .group
        .read(|group| (group.count, group.group_name, group.generation, group.restored));
    let mut facts = format!("{} {generation} {}", server::system_identifier(), name.as_str());
    if restored != 0 {
        facts += &format!(" {restored}");
    }
    (count > 0).then(|| digest(facts.as_bytes()))
}

/// The place for the nonce of the backend with this PGPROC.
pub(super) fn nonce_entry(area: &Area, process: *const pg_sys::PGPROC) -> Option<&AtomicU64> {
    // SAFETY: shared memory that is there from the server's start.
    let first = unsafe { (*pg_sys::ProcGlobal).allProcs };
    let number = process.addr().checked_sub(first.addr())? / size_of::<pg_sys::PGPROC>();
    area.router.backends.nonces.get(number)
}

/// Answers a router's question. In a transaction. A missing WAL segment raises, which the router takes for "unknown".
pub(super) fn answer(question: &Question) {
    injection::point!("outcome_asked");
    let answer = shmem::area().map_or(Answer::Later, |area| find(area, question));
    send_parameter(ANSWER, &answer.encode());
}

fn unknown(reason: &str) -> Answer {
    Answer::Unknown(reason.to_owned())
}

fn find(area: &Area, question: &Question) -> Answer {
    let bookmark = &question.bookmark;
    let is_open = || !server::in_recovery() && shmem::fence::closed(&area.fence).is_none();
    if !latch::poll(WAIT_TIME, || is_open() && lineage(area).is_some()) {
        return Answer::Later;
    }
    let history = wal::history();
    let mut past = history.past().iter();
    let fork = past.find_map(|(timeline, end)| (timeline.0 == bookmark.timeline).then_some(end.0));
    if lineage(area) != Some(bookmark.lineage) || fork.is_none() && history.current().0 != bookmark.timeline {
        return unknown("The primary was promoted by force, was restored, or belongs to another group.");
    }
    if may_act_elsewhere() {
        return unknown("Transactions in this database can commit on other servers.");
    }
    // After a promotion or a restart, the backend can add nothing to this history.
    if bookmark.instance == area.router.backends.instance() && !end_backend(area, question) {
        return unknown("Its backend is still running.");
    }
    latch::poll(STANDBY_TIME, || {
        streams::requires_standby(area) || !hears_standby(area)
    });
    // Only what the standbys have stays true. That holds for the end of the old timeline too.
    let end = wal::end_of_records();
    server::flush_wal(end);
    let is_confirmed = latch::poll(WAIT_TIME, || streams::is_confirmed(area, Lsn(end)));
    if shmem::fence::is_open(&area.fence) || !streams::requires_standby(area) {
        return unknown(
            "The primary has no synchronous standby, so another failover could change the outcome.",
        );
    }
    if !(is_confirmed && is_open()) {
        return Answer::Later;
    }
    let last = fork.unwrap_or(end);
    let bound = last.min(bookmark.position.saturating_add(MAX_DISTANCE));
    let found = records::each(bookmark.position, bound, |record| {
        let tagged = record
            .as_noop()
            .and_then(|(xid, data)| Some((xid, Tag::decode(data)?)));
        tagged
            .filter(|(_, tag)| bookmark.has(tag))
            .map_or(ControlFlow::Continue(()), ControlFlow::Break)
    });
    match found {
        // SAFETY: in a transaction. The id is in this server's WAL, so it is not in the future, and no process has it.
        Ok(Some((xid, tag))) if unsafe { pg_sys::TransactionIdDidCommit(xid) } => Answer::Committed(tag, end),
        Ok(Some((_, tag))) if tag.flags & Tag::PARTIAL != 0 => {
            unknown("One commit within the request has failed, and others may have followed.")
        }
        Ok(Some(_)) => Answer::NotCommitted(Evidence::AbortedTag),
        Ok(None) if bound < last => unknown("More than 1 GB of WAL was written while the request ran."),
        // Such a table keeps its rows unless the server has changed or crashed.
        Ok(None) if fork.is_none() && has_unlogged_table() => {
            unknown("It may have written only unlogged tables, which leaves no trace in the WAL.")
        }
        Ok(None) => Answer::NotCommitted(Evidence::NoTag),
        Err(why) => {
            pgrx::log!("pg_ha could not read the WAL for the outcome of a commit: {why}");
            unknown("The primary could not read its WAL.")
        }
    }
}

fn hears_standby(area: &Area) -> bool {
    area.group.read(|group| {
        let mut members = group.members.iter().take(group.count as usize);
        members.any(|member| member.role.as_str() == "standby" && member.state.as_str() != "unreachable")
    })
}

fn has_unlogged_table() -> bool {
    let mut is_found = false;
    systable::each(pg_sys::RelationRelationId, |row| {
        is_found |= row.integer(c"relpersistence") as u8 == pg_sys::RELPERSISTENCE_UNLOGGED;
    });
    is_found
}

/// Ends the backend that a router has given up. Returns whether it is gone, and with it its transaction.
fn end_backend(area: &Area, question: &Question) -> bool {
    let pid = question.pid.cast_signed();
    // SAFETY: the lookup takes its lock, and gives null or an entry of an array that lives as long as the server.
    let process = unsafe { pg_sys::BackendPidGetProc(pid) };
    if process.is_null() {
        return true;
    }
    // SAFETY: one word of each entry, which a backend sets as it starts.
    let has_own_role = unsafe { (*process).roleId == (*pg_sys::MyProc).roleId };
    match nonce_entry(area, process).map(|entry| entry.load(Acquire) == question.bookmark.nonce) {
        // Another process has got its id.
        Some(false) => return true,
        Some(true) if question.bookmark.nonce != 0 && has_own_role => latch::terminate(pid),
        _ => {}
    }
    latch::poll(EXIT_TIME, || !server::is_backend(pid))
}
