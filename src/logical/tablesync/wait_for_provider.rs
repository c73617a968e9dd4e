//! Waits before a table sync, until the provider has the changes that this node has, its own and third nodes'.
//!
//! Otherwise replacing the table would lose them: neither the copy nor a stream would deliver them again.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use pg_ha_model::{Lsn, slot_name};

use super::provider;
use super::worker::{Failure, SyncJob, SyncTable, report_failure};
use crate::guc;
use crate::logical::catalog::copied_progress::{self, NodeProgress};
use crate::logical::catalog::subscription_tables::{self as catalog, ExistingRows};
use crate::logical::catalog::worker_config;
use crate::logical::wait::position;
use crate::node::events::{self, Severity};
use crate::pg::slot::view;
use crate::pg::walreceiver::Connection;
use crate::pg::{bgworker, latch, origin, server};

/// The interval between two queries.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long the provider may wait before it responds.
const PROVIDER_WAIT: Duration = Duration::from_millis(500);

/// Waits until the provider has every third-node change that this node's subscriptions, enabled or not, will not
/// deliver: changes before their slots, or already consumed. There is no timeout, since the copy would be permanently
/// wrong. After `ha.connect_timeout` the reason is recorded for the tables. Call outside a transaction.
pub(super) fn wait_for_third_nodes(work: &SyncJob, connection: &mut Connection) -> Result<(), Failure> {
    let subscriptions = || bgworker::read(|| worker_config::subscriptions(None)).map_err(Failure::Catalog);
    let mut others = subscriptions()?;
    others.retain(|other| other.provider_node != i32::from(work.provider.get()));
    if others.is_empty() {
        return Ok(());
    }
    let here = bgworker::read(copied_progress::here).map_err(Failure::Catalog)?;
    let there = provider::progress(connection)?;
    let started = Instant::now();
    for other in others {
        let of = |progress: &[NodeProgress]| {
            let known = progress.iter().find(|known| known.node_uid == other.provider_uid);
            known.map_or(0, |known| known.lsn)
        };
        let position = Lsn(other.start_after(of(&here)));
        // The progress of an idle node is not always recorded, but the provider's stream knows it. The provider
        // responds at once if it does not receive that node's changes at all.
        let query = format!(
            "SELECT ha.pass_sync_event({}, '{position}', '{} ms', '{{{}}}')::text",
            pgrx::spi::quote_literal(&other.provider_name),
            PROVIDER_WAIT.as_millis(),
            work.here
        );
        let mut reported = false;
        while of(&there) < position.0 && subscriptions()?.iter().any(|now| now.id == other.id) {
            if !work.entry.is_wanted() {
                return Err(Failure::Canceled);
            }
            let answer = connection.query(&query, 1).map_err(Failure::Refused)?;
            if answer.iter().flatten().any(Option::is_some) {
                break;
            }
            if !reported && started.elapsed() >= guc::connect_timeout() {
                reported = true;
                let behind = Failure::Behind {
                    node: other.provider_name.clone(),
                    subscription: other.name.clone(),
                    position,
                };
                report_failure(work, &behind);
            }
        }
    }
    Ok(())
}

/// Rejects a table that the provider has yet to copy from these nodes (id and name). It is accepted if no rows are
/// replaced and those nodes' rows arrive here anyway: nodes that all start by copying from each other would wait
/// forever.
pub(super) fn require_copied(
    work: &SyncJob,
    piece: &SyncTable,
    due: Vec<(i32, String)>,
) -> Result<(), Failure> {
    if due.is_empty() {
        return Ok(());
    }
    let mut coming = Vec::new();
    if piece.table.existing_rows != ExistingRows::Truncate {
        coming = bgworker::with_latest_snapshot(|| catalog::due_from(&piece.table))?;
        coming.push(work.here.get().into());
    }
    match due.into_iter().find(|(id, _)| !coming.contains(id)) {
        Some((_, node)) => Err(Failure::ProviderCopyPending {
            table: piece.table.qualified_name(),
            node,
        }),
        None => Ok(()),
    }
}

/// If rows will be replaced, locks those tables against writers and waits until the provider has applied the local and
/// third-node changes that are here. After `ha.connect_timeout` it fails, to release the locks, if local changes are
/// missing. It goes on without a third node's: the provider may receive fewer of them, and never catch up.
pub(super) fn wait_for_provider(work: &SyncJob, connection: &mut Connection) -> Result<(), Failure> {
    let of_others = |progress| of_third_nodes(work, progress);
    let mut replaced = false;
    for (number, piece) in work.pieces.iter().enumerate() {
        if piece.table.existing_rows == ExistingRows::Truncate {
            replaced = true;
            work.at.set(Some(number));
            bgworker::with_latest_snapshot(|| catalog::lock(&piece.table.qualified_name()))?;
        }
    }
    work.at.set(None);
    if !replaced {
        return Ok(());
    }
    let applied = of_others(bgworker::with_latest_snapshot(copied_progress::here)?);
    let written = mark_own_changes(work)?;
    let started = Instant::now();
    loop {
        let there = of_others(provider::progress(connection)?);
        let lags = |known: &&NodeProgress| {
            there
                .iter()
                .any(|other| other.node_uid == known.node_uid && other.lsn < known.lsn)
        };
        let has_own = provider_has_own_changes(work, written)?;
        let behind = applied.iter().find(lags);
        if has_own && behind.is_none() {
            return Ok(());
        }
        if started.elapsed() >= guc::connect_timeout() {
            let behind = behind.filter(|_| has_own).ok_or(Failure::LacksLocalChanges)?;
            warn(work, behind.node_id);
            return Ok(());
        }
        server::check_for_interrupts();
        if !work.entry.is_wanted() {
            return Err(Failure::Canceled);
        }
        latch::wait(POLL_INTERVAL);
    }
}

/// Removes this node and the provider from the list.
pub(super) fn of_third_nodes(work: &SyncJob, mut progress: Vec<NodeProgress>) -> Vec<NodeProgress> {
    let ours = [work.here, work.provider].map(|node| i32::from(node.get()));
    progress.retain(|known| !ours.contains(&known.node_id));
    progress
}

/// The end of this node's WAL, or 0 if the provider does not subscribe to this node. Logs a message that makes the
/// provider confirm that position.
fn mark_own_changes(work: &SyncJob) -> Result<u64, Failure> {
    if slots_of_provider(work)?.is_empty() {
        return Ok(0);
    }
    let end = bgworker::with_latest_snapshot(view::end_of_wal)?;
    // The message is non-transactional, so our transaction gets no xid that the provider would wait for.
    origin::unmarked(|| position::write_named_marker("before a copy"));
    Ok(end)
}

fn provider_has_own_changes(work: &SyncJob, written: u64) -> Result<bool, Failure> {
    Ok(written == 0
        || slots_of_provider(work)?
            .iter()
            .all(|slot| slot.position >= Some(written)))
}

/// The slots here that the provider reads our changes from.
fn slots_of_provider(work: &SyncJob) -> Result<Vec<view::Confirmed>, Failure> {
    let prefix = slot_name::prefix(work.provider);
    Ok(bgworker::with_latest_snapshot(|| view::confirmed_by(&prefix))?)
}

fn warn(work: &SyncJob, behind: i32) {
    let message = format!(
        "{} of subscription \"{}\" is being resynchronized before the provider has applied all changes of \
         node {behind}; changes that reach the provider later will be missing here, so resynchronize again afterwards",
        work.describe(),
        work.subscription.name
    );
    log!("pg_ha {message}");
    let tables: Vec<String> = work
        .pieces
        .iter()
        .map(|piece| piece.table.qualified_name())
        .collect();
    events::record(
        "table_resync",
        Severity::Warning,
        &message,
        serde_json::json!({ "subscription": work.subscription.name, "tables": tables }),
    );
}
