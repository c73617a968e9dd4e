//! The writer process: applies its share of each run, until its applier no longer wants it.
//!
//! The server cannot see a wait for the turn, so it would miss deadlocks. A writer therefore waits only briefly for a
//! lock, and then stops the run. All long waits are the applier's own.

use std::ffi::CStr;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, SeqCst};
use std::time::Duration;

use pg_ha_replication::apply::parallel::share::Share;

use super::turn::{self, Turn};
use crate::group::fence;
use crate::logical::apply::dispatch::{Dispatcher, Progress};
use crate::logical::apply::error::{ApplierError, ClassifiedError};
use crate::logical::apply::exec::error_context;
use crate::logical::apply::worker::{self, StreamEnds};
use crate::logical::sequence;
use crate::pg::error::or_raise;
use crate::pg::scope::call;
use crate::pg::shm_mq::{ReceiveResult, Receiver};
use crate::pg::{self, bgworker, latch, xact};
use crate::shmem::writers::WriterSlot;
use crate::shmem::{self, layout};

const LOCK_TIMEOUT: &CStr = c"50ms";

/// The applier's messages and its exit both set the latch.
const MAX_SLEEP: Duration = Duration::from_secs(10);

pub(crate) fn run(index: usize, number: u32) {
    let Some((database, shared)) =
        shmem::database().and_then(|all| Some((all, all.subscriptions.get(index)?)))
    else {
        bgworker::exit(0)
    };
    let is_wanted = |slot: &&WriterSlot| slot.queue.load(SeqCst) == number;
    let claim = |slot: &&WriterSlot| {
        slot.pid
            .compare_exchange(0, bgworker::process_id(), SeqCst, SeqCst)
            .is_ok()
    };
    let slot = shared.writers.slots.iter().find(is_wanted).filter(claim);
    bgworker::at_exit(leave_slot, index);
    // If it is still wanted now, the supervisor starts no other stream before this process has exited.
    let Some((slot, mut queue)) = slot.filter(is_wanted).zip(Receiver::attach(number)) else {
        bgworker::exit(0)
    };
    bgworker::connect(database.local.read(|local| local.database_oid));
    worker::configure_session();
    fence::acknowledge_by_report();
    let ends = or_raise(StreamEnds::read(shared));
    let mut apply = Dispatcher::for_writer(shared, &ends);
    pg::run_as::run_as(ends.subscription.options.run_as());
    bgworker::set(c"lock_timeout", LOCK_TIMEOUT);
    slot.latch.own();
    latch::wake(shared.applier_pid.load(Acquire));
    let mut statistics = bgworker::Statistics::new();
    loop {
        // A lock timeout that fires as the lock is granted is raised at the next opportunity, which may be here.
        let _late_timeout = bgworker::catch(|| bgworker::handle_interrupts(0));
        match queue.take() {
            ReceiveResult::Message(share) => {
                apply_share(&mut apply, shared, slot, share);
                if shared.writers.unfinished.fetch_sub(1, AcqRel) == 1 {
                    latch::wake(shared.applier_pid.load(Acquire));
                }
                pg::walwriter::catch_up();
            }
            ReceiveResult::Empty => latch::wait_quietly(
                statistics.write().unwrap_or(MAX_SLEEP),
                pgrx::pg_sys::PG_WAIT_EXTENSION,
            ),
            ReceiveResult::Detached => bgworker::exit(0),
        }
    }
}

fn leave_slot(index: usize) {
    let Some(database) = shmem::database() else { return };
    let shared = &database.subscriptions[index];
    turn::release();
    let mut slots = shared.writers.slots.iter();
    if let Some(slot) = slots.find(|slot| slot.pid.load(SeqCst) == bgworker::process_id()) {
        slot.latch.disown();
        slot.pid.store(0, SeqCst);
    }
    latch::wake(shared.applier_pid.load(Acquire));
    latch::wake(database.supervisor_pid.load(Acquire));
}

/// Applies transactions until one fails, and stops the run there.
fn apply_share(
    apply: &mut Dispatcher,
    shared: &'static layout::Subscription,
    slot: &'static WriterSlot,
    bytes: &[u8],
) {
    let writers = &shared.writers;
    let mut turn = Turn {
        writers,
        slot,
        number: 0,
    };
    let outcome = bgworker::catch(|| {
        let malformed = || ApplierError::NotBeforeCommit("the applier's message is malformed".to_owned());
        let share = Share::decode(bytes).ok_or_else(malformed)?;
        apply.begin_share(&share)?;
        share.tasks.iter().try_for_each(|task| {
            turn.number = task.number;
            apply.apply_task(task, &turn, &mut Committed(shared))
        })
    });
    let Err(failure) = outcome.unwrap_or_else(|caught| Err(ApplierError::Raised(caught))) else {
        return;
    };
    let is_cause = writers.stop_at(turn.number);
    xact::abort();
    turn::release();
    apply.abandon_task();
    // The applier meets all of these again.
    call::take_failed();
    error_context::take_context();
    sequence::forget_deferred();
    if is_cause {
        writers.handed_back.fetch_add(1, Relaxed);
        let report = ClassifiedError::of(&failure).report;
        pgrx::debug1!(
            "pg_ha writer leaves a transaction to the applier: {}",
            report.message()
        );
    }
}

/// Publishes a commit at once, since the applier may end before the run does. All earlier ones have committed too.
struct Committed(&'static layout::Subscription);

impl Progress for Committed {
    fn committed(&mut self, remote_end: u64, local_end: u64) {
        layout::Subscription::raise(&self.0.writers.local_end, local_end);
        layout::Subscription::raise(&self.0.last_commit_lsn, remote_end);
        layout::Subscription::raise(&self.0.applied_lsn, remote_end);
    }

    // The other events are between transactions, where only the applier reads the stream.
    fn received(&mut self, _position: u64) {}

    fn reply_requested(&mut self) {}

    fn synchronous(&mut self, _synchronous: bool) {}
}
