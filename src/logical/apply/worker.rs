//! The applier process. Its subscription's receiver starts it and feeds it through a queue; they end together.
//!
//! Each remote transaction becomes one local transaction, committed with its origin's id, LSN and timestamp. The server
//! stores that progress atomically with the data, so after a crash the stream resumes exactly where the data ends.
//! Commits are asynchronous, but only durable positions are reported as flushed.
//!
//! The applier blocks on its latch, on locks of local transactions, and briefly on requests to its provider. After a transient error it retries a small
//! transaction from its frame, and a streamed one from the spool. After a permanent error it quarantines the
//! transaction ([`super::quarantine`]) or exits, and the supervisor restarts the stream from the last commit. An
//! unstreamed transaction of several frames needs such a restart, and is spooled when it arrives again.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::VersionVector;
use pg_ha_replication::protocol::codec::is_streamed;

use super::chores::Chores;
use super::delay::{self, Delay};
use super::dispatch::Dispatcher;
use super::exec::table::InsertMode;
use super::feedback::Positions;
use super::lookahead::Lookahead;
use super::parallel::Leader;
use super::retry;
use super::spool::Spool;
use super::sync_gate::SyncStates;
use crate::group::fence;
use crate::logical::catalog::worker_errors::{not_a_node, origin_not_created, subscription_dropped};
use crate::logical::catalog::{origins, seen_origins, worker_config};
use crate::logical::ddl::freezer::{self, Freezer};
use crate::logical::receiver::{HEADER, KIND_DATA, KIND_REPLY_REQUESTED};
use crate::node::events::{self, Severity};
use crate::pg::error::Report;
use crate::pg::fatal_error::{self, FatalError};
use crate::pg::origin::Origin;
use crate::pg::shm_mq::{ReceiveResult, Receiver};
use crate::pg::{self, bgworker, latch};
use crate::shmem::{self, Status, layout, seen_history, watermarks};

pub(crate) fn run(index: usize, queue: u32) {
    let Some(database) = shmem::database() else {
        bgworker::exit(0)
    };
    let Some(shared) = database.subscriptions.get(index) else {
        bgworker::exit(0)
    };
    if shared
        .applier_pid
        .compare_exchange(0, bgworker::process_id(), AcqRel, Acquire)
        .is_err()
    {
        bgworker::exit(0);
    }
    bgworker::at_exit(clear_shared_state, index);
    fatal_error::on_exit(move |fatal| report_fatal(shared, &fatal));
    // Attaching fails if the receiver has exited already.
    let Some(queue) = Receiver::attach(queue) else {
        bgworker::exit(0)
    };
    bgworker::connect(database.local.read(|local| local.database_oid));
    configure_session();
    fence::acknowledge_by_report();
    if let Err(error) = serve(shared, queue) {
        freezer::give_up(&error);
        fail(shared, &error);
    }
    bgworker::exit(0);
}

/// Shows the subscription as failed, until a transaction is applied again.
fn fail(shared: &layout::Subscription, error: &Report) {
    let name = shared.text.read(|text| text.name.as_str().to_owned());
    shared.failed_in_applier.store(1, Release);
    // Set the error first, so that a reader of the status finds it.
    let other = shared.set_error(&error.to_string());
    shared.set_waiting("waiting to try again");
    if shared.set_status(Status::Failed) || other {
        error.log_as(&format!("pg_ha {} failed", events::subscription_label(&name)));
        events::record(
            "subscription",
            Severity::Error,
            &format!("subscription \"{name}\" failed: {error}"),
            serde_json::json!({ "subscription": name }),
        );
    }
}

/// Reports a FATAL error. A termination is not a failure between transactions, on pg_ha's order, or after the
/// receiver's end.
fn report_fatal(shared: &layout::Subscription, fatal: &FatalError) {
    let is_ordered = !shared.is_wanted() || shared.stream_terminated.load(Acquire) == 1;
    if is_ordered || shared.receiver_pid.load(Acquire) == 0 {
        return;
    }
    let error = Report::from(fatal.error.clone()).prefixed("the applier ended");
    if fatal.in_transaction || !fatal.is_termination() {
        fail(shared, &error);
    } else {
        shared.set_error(&error.to_string());
    }
}

pub(crate) fn clear_shared_state(index: usize) {
    if let Some(database) = shmem::database() {
        let shared = &database.subscriptions[index];
        shared.sync_state_generation.store(0, Release);
        shared.premature_commit.store(0, Relaxed);
        for use_of_spool in [
            &shared.spool_memory,
            &shared.spool_disk,
            &shared.spool_transactions,
        ] {
            use_of_spool.store(0, Relaxed);
        }
        shared.cancel_early_apply();
        // It may be in a function that does not return.
        latch::terminate(shared.early_applier_pid.load(Acquire));
        shared.writers.terminate();
        shared.applier_pid.store(0, Release);
        latch::wake(shared.receiver_pid.load(Acquire));
        latch::wake(database.supervisor_pid.load(Acquire));
    }
}

/// Sets the parameters that all applying workers need in addition to the pinned settings.
pub(crate) fn configure_session() {
    // Triggers and rules fire as on a replica: only those enabled as REPLICA or ALWAYS.
    bgworker::set(c"session_replication_role", c"replica");
    // Commits lost in a crash are sent again: the provider keeps them until they are flushed here.
    bgworker::set(c"synchronous_commit", c"off");
}

/// Waits until a transaction's first message may be applied. Returns false if the receiver has exited meanwhile.
fn await_turn(
    message: &[u8],
    apply: &mut Dispatcher,
    delay: &mut Delay,
    freezer: &mut Freezer,
    positions: &mut Positions,
    sync_states: &mut SyncStates,
) -> Result<bool, Report> {
    let mut goes_on = |apply: &mut Dispatcher, positions: &mut Positions| {
        bgworker::handle_interrupts(0);
        // The queue cannot be polled while its message is borrowed.
        if positions.shared().receiver_pid.load(Acquire) == 0 {
            return Ok(false);
        }
        sync_states.refresh(positions, apply.tables()).map(|_| true)
    };
    if let Some(committed) = frame(message).and_then(delay::commit_time) {
        while let Some(pause) = delay.pause_for(committed) {
            latch::wait(pause.min(freezer.interval()).min(positions.publish(true)?));
            if !goes_on(apply, positions)? {
                return Ok(false);
            }
            // A freeze that its origin gives up must end.
            freezer.maintain(false, false)?;
        }
    }
    // The holder of the origin lock may wait for a tablesync worker that waits for this process.
    if let Some(frame) = frame(message) {
        while !apply.lock_origin(frame)? {
            positions.publish(true)?;
            if !goes_on(apply, positions)? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// The provider's version vector, as earlier appliers have left it.
fn restore_seen(
    subscription: &worker_config::PlannedSubscription,
    provider: NodeId,
) -> Result<VersionVector, Report> {
    let mut seen = VersionVector::new(PgTimestamp(subscription.created_at));
    // The table lags behind shared memory, but survives a restart.
    let (known, watermark) = bgworker::read(|| seen_origins::load(subscription.id))?;
    watermarks::set_reported_watermark(provider, watermark);
    for (node, timestamp) in known.into_iter().chain(seen_history::last(provider)) {
        seen.advance(node, timestamp);
    }
    Ok(seen)
}

/// What every process that applies a subscription's stream needs to know of it.
pub(super) struct StreamEnds {
    pub(super) subscription: worker_config::PlannedSubscription,
    pub(super) here: NodeId,
    pub(super) provider: NodeId,
    /// The replication origin of the provider's own transactions.
    pub(super) origin: Origin,
}

impl StreamEnds {
    pub(super) fn read(shared: &layout::Subscription) -> Result<StreamEnds, Report> {
        let id = shared.id.load(Acquire);
        let subscription = bgworker::read(|| worker_config::subscriptions(Some(id)))?
            .pop()
            .ok_or_else(subscription_dropped)?;
        let here = shmem::local_node().ok_or_else(not_a_node)?.origin()?;
        let provider = NodeId::new(subscription.provider_node as u32)?;
        let origin = bgworker::read(|| origins::ensure(provider, &subscription.provider_uid))?
            .ok_or_else(origin_not_created)?;
        Ok(StreamEnds {
            subscription,
            here,
            provider,
            origin,
        })
    }
}

/// Applies messages until the receiver exits.
fn serve(shared: &'static layout::Subscription, queue: Receiver) -> Result<(), Report> {
    let mut queue = Lookahead::new(queue);
    let StreamEnds {
        subscription,
        here,
        provider,
        origin,
    } = StreamEnds::read(shared)?;
    bgworker::in_transaction(|| origin.use_in_session())?;
    // The start position is reported as flushed, so it must be durable.
    let start = subscription.start_after(origin.durable_progress());
    let seen = restore_seen(&subscription, provider)?;
    shared.peer.begin_stream(subscription.provider_node);
    let mut apply = Dispatcher::new(shared, &subscription, here, provider, origin, start, seen);
    super::quarantine::file::move_to_database(subscription.id)?;
    let mut positions = Positions::new(shared, origin, start);
    pg::run_as::run_as(subscription.options.run_as());
    let mut optimistic = OptimisticInsert::default();
    let mut sync_states = SyncStates::new(shared, subscription.id);
    let mut spool = Spool::new(shared, subscription.id, subscription.allows_early_apply());
    let mut delay = Delay::new(shared, subscription.apply_delay);
    let mut chores = Chores::new(subscription.id);
    let mut leader = Leader::new(shared, &subscription);
    let (mut freezer, mut is_idle) = (Freezer::new(shared), false);
    loop {
        bgworker::handle_interrupts(0);
        freezer.maintain(apply.in_transaction(), std::mem::take(&mut is_idle))?;
        if !apply.in_transaction() {
            sync_states.refresh(&mut positions, apply.tables())?;
            chores.between_transactions(&mut apply)?;
        }
        spool.advance_early(&apply)?;
        if !spool.is_spooling_unstreamed()
            && !delay.is_provider_ahead()
            && let Some(bytes) = leader.run(&mut queue, &mut apply, &mut positions)
        {
            leader.record(bytes, chores.after_work(&mut apply, &mut positions, false)?);
            continue;
        }
        match queue.take(&mut apply) {
            ReceiveResult::Message(message) => {
                if !apply.in_transaction()
                    && !await_turn(
                        message,
                        &mut apply,
                        &mut delay,
                        &mut freezer,
                        &mut positions,
                        &mut sync_states,
                    )?
                {
                    return Ok(());
                }
                handle_message(&mut apply, &mut spool, &mut positions, &mut optimistic, message)?;
                apply.unlock_origin();
                let has_ended = !apply.in_transaction();
                leader.record(
                    message.len(),
                    chores.after_work(&mut apply, &mut positions, has_ended)?,
                );
            }
            ReceiveResult::Detached => return Ok(()),
            ReceiveResult::Empty => {
                let limit = leader.rest().min(freezer.interval());
                chores.sleep(&mut apply, &mut positions, limit)?;
                is_idle = true;
            }
        }
    }
}

/// The frame in a queue message, if it has one.
pub(crate) fn frame(message: &[u8]) -> Option<&[u8]> {
    let (head, payload) = message.split_at_checked(HEADER)?;
    (head[0] == KIND_DATA).then_some(payload)
}

/// Handles one queue message.
fn handle_message(
    apply: &mut Dispatcher,
    spool: &mut Spool,
    positions: &mut Positions,
    optimistic: &mut OptimisticInsert,
    message: &[u8],
) -> Result<(), Report> {
    let Some((head, payload)) = message.split_at_checked(HEADER) else {
        return Err(report!(
            ERRCODE_INTERNAL_ERROR,
            "message from the receiver is too short"
        ));
    };
    if head[0] != KIND_DATA {
        // Everything up to this position of the provider has passed through the queue before it.
        let mut position = [0; 8];
        position.copy_from_slice(&head[1..9]);
        if !apply.in_transaction() && !spool.is_spooling_unstreamed() {
            positions.received(u64::from_le_bytes(position));
        }
        if head[0] == KIND_REPLY_REQUESTED {
            positions.asked();
        }
        return Ok(());
    }
    if is_streamed(payload) {
        return spool.frame(payload, apply, positions, optimistic);
    }
    if spool.must_spool(payload)? {
        return spool.spool_unstreamed(payload, apply, positions, optimistic);
    }
    let whole = retry::OneFrame(payload);
    retry::attempt(
        apply,
        positions,
        optimistic,
        Some(&whole),
        |apply, again, update, positions| apply.frame(payload, again, update, positions),
    )
}

/// Back-off for optimistic inserts, which skip the index lookup.
#[derive(Default)]
pub(crate) struct OptimisticInsert {
    /// The number of transactions that must still use the lookup.
    lookups_left: u32,
}

impl OptimisticInsert {
    /// If one insert found an existing row, others probably will, and each costs an aborted transaction.
    const BACKOFF_TRANSACTIONS: u32 = 1000;

    pub(crate) fn next(&mut self) -> InsertMode {
        if self.lookups_left == 0 {
            return InsertMode::Optimistic;
        }
        self.lookups_left -= 1;
        InsertMode::LookupFirst
    }

    pub(crate) fn back_off(&mut self) {
        self.lookups_left = Self::BACKOFF_TRANSACTIONS;
    }
}
