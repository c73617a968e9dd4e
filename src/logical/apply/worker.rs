//! The applier process. Its subscription's receiver starts it and feeds it through a queue; they end together.
//!
//! Each remote transaction becomes one local transaction, committed with its origin's id, LSN and timestamp. The server
//! stores that progress atomically with the data, so after a crash the stream resumes exactly where the data ends.
//! Commits are asynchronous, but only durable positions are reported as flushed.
//!
//! The applier blocks only on its latch and on locks of local transactions. After a transient error it retries a small
//! transaction from its frame, and a streamed one from the spool. After a permanent error it quarantines the
//! transaction ([`super::quarantine`]) or exits, and the supervisor restarts the stream from the last commit. An
//! unstreamed transaction of several frames needs such a restart, and is spooled when it arrives again.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::SeenVersions;
use pg_ha_replication::protocol::codec::is_streamed;
use pgrx::prelude::*;

use super::delay::Delay;
use super::dispatch::Apply;
use super::error::{not_a_node, origin_not_created, subscription_dropped};
use super::exec::table::Look;
use super::feedback::Positions;
use super::retry;
use super::spool::Spool;
use super::sync_gate::Gates;
use crate::group::fence;
use crate::guc;
use crate::logical::catalog::{origins, seen_origins, worker_config};
use crate::logical::receiver::{HEADER, KIND_ASKED, KIND_DATA};
use crate::node::events::{self, Severity};
use crate::pg::error::Report;
use crate::pg::fatal_error::{self, FatalError};
use crate::pg::origin::Origin;
use crate::pg::shm_mq::{Receiver, Taken};
use crate::pg::{self, bgworker, latch};
use crate::shmem::{self, Status, layout, seen_history, watermarks};

/// Shortest time between saves of the provider's version vector.
const SAVE_PAUSE: Duration = Duration::from_secs(1);

/// Shortest time between prunings of deduplication digests.
const FORGET_PAUSE: Duration = Duration::from_secs(10);

/// The same if the last pruning left some.
const FORGET_ON: Duration = Duration::from_millis(200);

pub(crate) fn run(index: usize, queue: u32) {
    let Some(area) = shmem::area() else {
        bgworker::exit(0)
    };
    let Some(place) = area.subscriptions.get(index) else {
        bgworker::exit(0)
    };
    if place
        .applier_pid
        .compare_exchange(0, bgworker::process_id(), AcqRel, Acquire)
        .is_err()
    {
        bgworker::exit(0);
    }
    bgworker::at_exit(forget, index);
    fatal_error::on_exit(move |fatal| report_fatal(place, &fatal));
    // Attaching fails if the receiver has exited already.
    let Some(queue) = Receiver::attach(queue) else {
        bgworker::exit(0)
    };
    bgworker::connect(area.local.read(|local| local.database_oid));
    settle();
    fence::acknowledge_by_report();
    if let Err(error) = serve(place, queue) {
        fail(place, &error);
    }
    bgworker::exit(0);
}

/// Shows the subscription as failed, until a transaction is applied again.
fn fail(place: &layout::Subscription, error: &Report) {
    let name = place.text.read(|text| text.name.as_str().to_owned());
    place.failed_in_applier.store(1, Release);
    // Set the error first, so that a reader of the status finds it.
    let other = place.set_error(&error.to_string());
    place.set_action("waiting to try again");
    if place.set_status(Status::Failed) || other {
        error.log_as(&format!("pg_ha subscription \"{name}\" failed"));
        events::record(
            "subscription",
            Severity::Error,
            &format!("subscription \"{name}\" failed: {error}"),
            serde_json::json!({ "subscription": name }),
        );
    }
}

/// Reports a FATAL error. A termination between transactions, or together with the receiver, is not a failure.
fn report_fatal(place: &layout::Subscription, fatal: &FatalError) {
    if !place.is_wanted() || place.receiver_pid.load(Acquire) == 0 {
        return;
    }
    let error = Report::from(fatal.error.clone()).prefixed("the applier ended");
    if fatal.in_transaction || !fatal.is_termination() {
        fail(place, &error);
    } else {
        place.set_error(&error.to_string());
    }
}

pub(crate) fn forget(index: usize) {
    if let Some(area) = shmem::area() {
        let place = &area.subscriptions[index];
        place.gates_generation.store(0, Release);
        for use_of_spool in [&place.spool_memory, &place.spool_disk, &place.spool_transactions] {
            use_of_spool.store(0, Relaxed);
        }
        place.applier_pid.store(0, Release);
        latch::wake(place.receiver_pid.load(Acquire));
        latch::wake(area.supervisor_pid.load(Acquire));
    }
}

/// Sets the parameters that all applying workers need in addition to the pinned settings.
pub(crate) fn settle() {
    // Triggers and rules fire as on a replica: only those enabled as REPLICA or ALWAYS.
    bgworker::set(c"session_replication_role", c"replica");
    // Commits lost in a crash are sent again: the provider keeps them until they are flushed here.
    bgworker::set(c"synchronous_commit", c"off");
}

/// Applies messages until the receiver exits.
fn serve(place: &'static layout::Subscription, mut queue: Receiver) -> Result<(), Report> {
    let id = place.id.load(Acquire);
    let subscription = bgworker::read(|| worker_config::subscriptions(Some(id)))?
        .pop()
        .ok_or_else(subscription_dropped)?;
    let local = shmem::local_node().ok_or_else(not_a_node)?;
    let here = local.origin()?;
    let provider = NodeId::new(subscription.provider_node as u32)?;
    let origin: Origin = bgworker::read(|| origins::ensure(provider, &subscription.provider_uid))?
        .ok_or_else(origin_not_created)?;
    bgworker::in_transaction(|| origin.use_in_session())?;
    // The start position is reported as flushed, so it must be durable.
    let start = subscription.start_after(origin.durable_progress());
    let mut seen = SeenVersions::new(PgTimestamp(subscription.created_at));
    // The table lags behind shared memory, but survives a restart.
    let (known, settled) = bgworker::read(|| seen_origins::load(id))?;
    watermarks::tell_settled(provider, settled);
    for (node, timestamp) in known.into_iter().chain(seen_history::last(provider)) {
        seen.advance(node, timestamp);
    }
    let mut apply = Apply::new(place, &subscription, here, provider, origin, start, seen);
    apply.tidy()?;
    let mut positions = Positions::new(place, origin, start);
    pg::run_as::run_as(subscription.options.run_as());
    let mut leaps = Leaps::default();
    let mut saved = Instant::now();
    let mut gates = Gates::new(place, id);
    let mut spool = Spool::new(place, id);
    let mut delay = Delay::new(place, subscription.apply_delay);
    let mut clock = Clock::new();
    let mut published = clock.now;
    let mut statistics = bgworker::Statistics::new();
    let (mut forgot, mut forget_pause) = (clock.now, FORGET_PAUSE);
    loop {
        bgworker::heed_signals(0);
        if !apply.in_transaction() {
            gates.attend(&mut positions, apply.tables())?;
            // Refresh now, so that a later lock on the catalogs does not delay the next transaction.
            apply.attend_ways()?;
            apply.attend_quarantine()?;
            if clock.since(forgot) >= forget_pause {
                let retention = guc::duplicate_retention().as_micros() as i64;
                let more = apply.forget_noted(PgTimestamp(clock.now.saturating_sub(retention)))?;
                forgot = clock.now;
                forget_pause = if more { FORGET_ON } else { FORGET_PAUSE };
            }
        }
        match queue.take() {
            Taken::Message(message) => {
                if !apply.in_transaction()
                    && let Some(due) = due(&delay, message)
                {
                    while let Some(left) = delay.left(due) {
                        let next = positions.publish(true)?;
                        latch::wait(left.min(next));
                        bgworker::heed_signals(0);
                        // The queue cannot be polled while its message is borrowed.
                        if place.receiver_pid.load(Acquire) == 0 {
                            return Ok(());
                        }
                        gates.attend(&mut positions, apply.tables())?;
                    }
                    delay.over();
                }
                if !apply.in_transaction()
                    && let Some(frame) = frame(message)
                {
                    // The holder of the origin lock may wait for a tablesync worker that waits for this process.
                    while !apply.claim(frame)? {
                        positions.publish(true)?;
                        bgworker::heed_signals(0);
                        if place.receiver_pid.load(Acquire) == 0 {
                            return Ok(());
                        }
                        gates.attend(&mut positions, apply.tables())?;
                    }
                }
                take(&mut apply, &mut spool, &mut positions, &mut leaps, message)?;
                apply.release_claim();
                // Send feedback even if the applier is never idle.
                clock.look(apply.in_transaction());
                if clock.since(published) >= positions.look() {
                    published = clock.now;
                    positions.publish(!apply.in_transaction())?;
                    if !apply.in_transaction() {
                        statistics.write();
                    }
                }
            }
            Taken::Detached => return Ok(()),
            Taken::Empty => {
                pg::walwriter::catch_up();
                let mut next = positions.publish(!apply.in_transaction())?.min(forget_pause);
                if !apply.in_transaction()
                    && saved.elapsed() >= SAVE_PAUSE
                    && let Some((seen, settled)) = apply.take_changed_seen()
                {
                    saved = Instant::now();
                    // If this fails, a restarted stream reports too many conflicts; no data is lost.
                    let _ = bgworker::read(|| seen_origins::save(id, seen.iter(), settled));
                }
                if !apply.in_transaction()
                    && let Some(left) = statistics.write()
                {
                    next = next.min(left);
                }
                latch::wait(next);
                clock.now = pg::now();
                published = clock.now;
            }
        }
    }
}

/// The current time, taken from the last commit where possible to save a clock read.
struct Clock {
    now: i64,
    /// When the last transaction ended.
    ended: i64,
}

impl Clock {
    pub(crate) fn new() -> Clock {
        Clock {
            now: pg::now(),
            ended: 0,
        }
    }

    /// Updates the time after a message.
    pub(crate) fn look(&mut self, in_transaction: bool) {
        if !in_transaction {
            let ended = pg::xact::ended_at();
            if ended != self.ended {
                (self.now, self.ended) = (ended, ended);
                return;
            }
        }
        self.now = pg::now();
    }

    /// The time since `then`. A backward step of the clock counts as elapsed time too.
    pub(crate) fn since(&self, then: i64) -> Duration {
        Duration::from_micros(self.now.abs_diff(then))
    }
}

/// When a message of the queue may be applied; None if at once.
fn due(delay: &Delay, message: &[u8]) -> Option<i64> {
    delay.due(frame(message)?)
}

/// The frame in a queue message, if it has one.
pub(crate) fn frame(message: &[u8]) -> Option<&[u8]> {
    let (head, payload) = message.split_at_checked(HEADER)?;
    (head[0] == KIND_DATA).then_some(payload)
}

/// Handles one queue message.
fn take(
    apply: &mut Apply,
    spool: &mut Spool,
    positions: &mut Positions,
    leaps: &mut Leaps,
    message: &[u8],
) -> Result<(), Report> {
    let Some((head, payload)) = message.split_at_checked(HEADER) else {
        return Err(Report::new(
            PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
            "message from the receiver is too short",
        ));
    };
    if head[0] != KIND_DATA {
        // Everything up to this position of the provider has passed through the queue before it.
        let mut position = [0; 8];
        position.copy_from_slice(&head[1..9]);
        if !apply.in_transaction() && !spool.is_gathering() {
            positions.received(u64::from_le_bytes(position));
        }
        if head[0] == KIND_ASKED {
            positions.asked();
        }
        return Ok(());
    }
    if is_streamed(payload) {
        return spool.frame(payload, apply, positions, leaps);
    }
    if spool.gathers(payload)? {
        return spool.gathered(payload, apply, positions, leaps);
    }
    let whole = retry::OneFrame(payload);
    retry::attempt(
        apply,
        positions,
        leaps,
        Some(&whole),
        |apply, again, look, positions| apply.frame(payload, again, look, positions),
    )
}

/// Back-off for optimistic inserts, which skip the index lookup.
#[derive(Default)]
pub(crate) struct Leaps {
    /// The number of transactions that must still use the lookup.
    careful: u32,
}

impl Leaps {
    /// If one insert found an existing row, others probably will, and each costs an aborted transaction.
    const CAREFUL: u32 = 1000;

    pub(crate) fn next(&mut self) -> Look {
        if self.careful == 0 {
            return Look::Never;
        }
        self.careful -= 1;
        Look::First
    }

    pub(crate) fn missed(&mut self) {
        self.careful = Self::CAREFUL;
    }
}
