//! `ha.commit_groups`: a commit is acknowledged once enough other groups have confirmed it.
//!
//! The wait comes after the transaction has released its locks, so it is never a part of a deadlock. The commit cannot be
//! taken back by then. A wait that is interrupted therefore ends the session without an acknowledgement.

use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use pg_ha_replication::consistency::confirmation::CommitGroups;
use pgrx::pg_sys;
use pgrx::pg_sys::TransactionStmtKind::{TRANS_STMT_BEGIN, TRANS_STMT_COMMIT_PREPARED, TRANS_STMT_START};
use pgrx::pg_sys::XactEvent::{Type as Event, XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT};

use super::readers::Readers;
use super::{is_session, require_automatic, writer};
use crate::guc;
use crate::logical::catalog::membership::extension_relation;
use crate::logical::catalog::tokens::CONFIRM_MESSAGE;
use crate::logical::catalog::write_sets;
use crate::logical::ddl;
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::process_cell::ProcessCell;
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{self, compat, latch, origin, server, systable, xact};
use crate::shmem;

/// The longest time between two looks at interrupts.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
struct Wait {
    level: CommitGroups,
    /// The transaction has changed the schema.
    is_ddl: bool,
    work: Option<writer::Work>,
    /// The number of other groups before the commit, and the catalog generation then.
    others: usize,
    generation: u64,
    wait_event: u32,
    /// The bounds of the commit record's end, once it is written.
    end: Option<(u64, u64)>,
}

static WAIT: ProcessCell<Option<Wait>> = ProcessCell::new(None);
/// The setting when the transaction block began.
static AT_BEGIN: ProcessCell<CommitGroups> = ProcessCell::new(CommitGroups::Local);

fn wrote() -> bool {
    xact::wrote() && xact::wrote_wal()
}

/// Whether [`on_transaction_event`] has anything to do. Raises nothing.
pub(crate) fn awaits(event: Event) -> bool {
    match event {
        XACT_EVENT_PRE_COMMIT => {
            writer::is_active()
                || ddl::lock::is_held()
                || guc::chosen_commit_groups() != CommitGroups::Local && wrote()
        }
        _ => WAIT.get().is_some(),
    }
}

pub(crate) fn on_transaction_event(event: Event) {
    let written = |wait: Wait| Wait {
        end: wait
            .end
            .or(Some((xact::last_commit_end(), xact::last_commit_end()))),
        ..wait
    };
    match event {
        XACT_EVENT_PRE_COMMIT => {
            let is_due = match guc::commit_groups() {
                CommitGroups::Live => writer::is_active() || ddl::lock::is_held() && wrote(),
                _ => wrote(),
            };
            let mut wait = is_due.then(|| or_raise(plan())).flatten();
            match &mut wait {
                Some(_) if wrote() => _ = origin::log_message(CONFIRM_MESSAGE, "", true),
                // It has changed nothing, perhaps because of a commit that is not confirmed yet.
                Some(wait) => {
                    let end = origin::log_message(CONFIRM_MESSAGE, "", false);
                    server::flush_wal(end);
                    wait.end = Some((end, end));
                }
                None => {}
            }
            WAIT.set(wait);
        }
        XACT_EVENT_COMMIT => WAIT.set(WAIT.get().map(written)),
        XACT_EVENT_ABORT => WAIT.set(None),
        _ => {}
    }
}

/// A transaction block begins. Raises nothing.
#[inline]
pub(crate) fn note_begin() {
    AT_BEGIN.set(guc::chosen_commit_groups());
}

/// The feature of the utility hook: COMMIT PREPARED calls no transaction callback.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let kind = statement.node::<pg_sys::TransactionStmt>()?.kind;
    if matches!(kind, TRANS_STMT_BEGIN | TRANS_STMT_START) {
        note_begin();
    }
    if kind != TRANS_STMT_COMMIT_PREPARED {
        return None;
    }
    let wait = or_raise(plan())?;
    let before = pg::flushed_wal();
    Some(AfterStep::new(move || {
        WAIT.set(Some(Wait {
            end: Some((before + 1, pg::flushed_wal())),
            ..wait
        }));
        server::flush_wal(origin::log_message(CONFIRM_MESSAGE, "", false));
        latch::uninterrupted(self::wait);
    }))
}

/// A prepared transaction has no settings of its own, so one that asks for a wait would not get it.
pub(crate) fn before_prepare() {
    if ![CommitGroups::Local, AT_BEGIN.get()].contains(&guc::chosen_commit_groups()) {
        report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot PREPARE a transaction that has set \"ha.commit_groups\""
        )
        .detail("COMMIT PREPARED uses the setting of the session that runs it.")
        .hint("Set it for that session or its role, outside the transaction.")
        .raise();
    }
}

/// None if the commit need not wait. Fails if it would wait forever.
fn plan() -> SqlResult<Option<Wait>> {
    let level = guc::commit_groups();
    if level == CommitGroups::Live
        && (!write_sets::may_exist() || shmem::peer_group::streams().next().is_none())
    {
        return Ok(None);
    }
    let Some(database) =
        shmem::database().filter(|_| level != CommitGroups::Local && is_session() && server::has_extension())
    else {
        return Ok(None);
    };
    let generation = database.catalog_generation.load(Acquire);
    let column = |table, column| {
        extension_relation(table)
            .map(|table| systable::all(table, |row| row.integer(column)))
            .unwrap_or_default()
    };
    if column(c"node_catalog", c"node_id").is_empty() {
        return Ok(None);
    }
    require_automatic("wait for other groups with ha.commit_groups")?;
    let providers = column(c"subscription_catalog", c"provider_node_id");
    crate::pg::session::flush_at_commit();
    let wait_event = compat::activity::wait_event(c"PgHaCommitGroups");
    Ok((!providers.is_empty()).then_some(Wait {
        level,
        is_ddl: ddl::lock::is_held(),
        work: writer::work(),
        others: providers.len(),
        generation,
        wait_event,
        end: None,
    }))
}

/// Whether the commit under way will wait for other groups.
pub(crate) fn will_wait() -> bool {
    WAIT.get().is_some()
}

/// Whether [`wait`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn is_due() -> bool {
    WAIT.get().is_some_and(|wait| wait.end.is_some())
}

/// Called when the transaction has released its locks, with interrupts held. Must not raise.
pub(crate) fn wait() {
    let (
        Some(
            wait @ Wait {
                end: Some((first, last)),
                ..
            },
        ),
        Some(database),
    ) = (WAIT.get(), shmem::database())
    else {
        return;
    };
    WAIT.set(None);
    let readers = (wait.level == CommitGroups::Live).then(|| Readers::now(wait.is_ddl, wait.work));
    let mut is_alive = true;
    loop {
        database.confirmed.listen();
        // A group that has been parted meanwhile will not answer.
        let has_changed = database.seen_generation.load(Acquire) > wait.generation;
        let others = if has_changed {
            wait.others.min(database.subscription_count())
        } else {
            wait.others
        };
        let streams = database
            .subscriptions
            .iter()
            .filter(|stream| stream.id.load(Acquire) != 0);
        let confirmed = streams
            .filter(|stream| stream.confirmation.read(|known| known.covers(&(first..=last))))
            .count();
        let left = readers.as_ref().and_then(|readers| readers.left(&(first..=last)));
        if confirmed >= wait.level.needed(others) && left.is_none() {
            break;
        }
        if !is_alive || server::interrupt_requested() {
            report!(ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN, "canceling the wait for other groups, and terminating the connection")
                .detail(format!("The transaction has committed here, but only {confirmed} of {others} other groups have confirmed it."))
                .hint("See ha.status_subscriptions and ha.exceptions on the other groups.")
                .warn();
            xact::withhold_acknowledgement();
            break;
        }
        is_alive = latch::wait_after_commit(
            left.map_or(POLL_INTERVAL, |left| left.min(POLL_INTERVAL)),
            wait.wait_event,
        );
    }
    database.confirmed.stop_waiting();
}
