//! The transaction callback, and the ordered list of the features that it calls.

use std::ffi::c_void;

use pgrx::pg_sys::XactEvent::{
    Type as Event, XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
    XACT_EVENT_PREPARE,
};
use pgrx::{pg_guard, pg_sys};

use crate::group::fence;
use crate::logical::apply::parallel::turn;
use crate::logical::capture::insert_recheck;
use crate::logical::clock::advance;
use crate::logical::conflict::{delete_buffer, parked_rows};
use crate::logical::consistency::advisory::{self, proxies};
use crate::logical::consistency::{admission, commit, writer};
use crate::logical::ddl::{commit_check, freezer};
use crate::logical::large_object::capture as large_objects;
use crate::logical::{clock, ddl, lag_control, large_object, sequence};
use crate::pg::{access_changes, xact};
use crate::router::session::{self, second_attempt, tags};
use crate::shard;

/// Passes to `run` the part of each feature that has something to do at this event. The conditions are evaluated without a
/// guard, and perhaps twice: they must not raise or panic.
///
/// The order is behaviour: the fence refuses a commit before anything else is done for it, and the clock floor is checked
/// last. Only the tag follows, which must come after every write, and the origin of an advanced commit, which no
/// write may have.
#[inline(always)]
fn each_due(event: Event, mut run: impl FnMut(fn(Event))) {
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) && advance::is_active() {
        run(|_| advance::end());
    }
    if matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && second_attempt::has_failed() {
        run(|_| second_attempt::fail());
    }
    // These may wait, and the fence must be checked after that.
    if shard::session::is_active() {
        run(shard::session::on_transaction_event);
    }
    if commit_check::awaits(event) {
        run(|_| commit_check::check());
    }
    if event == XACT_EVENT_ABORT && freezer::has_locks() {
        run(|_| freezer::note_unlocked());
    }
    if fence::is_active() {
        run(fence::on_transaction_event);
    }
    if event == XACT_EVENT_PRE_PREPARE {
        run(|_| {
            ddl::capture::before_prepare();
            advisory::before_prepare();
            commit::before_prepare();
        });
    }
    if event == XACT_EVENT_ABORT && admission::is_waiting() {
        run(|_| admission::stop_waiting());
    }
    // Before those that prepare for a commit, since it may refuse one.
    if commit::awaits(event) {
        run(commit::on_transaction_event);
    }
    if writer::is_active() {
        run(writer::on_transaction_event);
    }
    // It writes rows, which the features below must see.
    if large_objects::awaits(event) {
        run(large_objects::on_transaction_event);
    }
    if large_object::patch::awaits(event) {
        run(large_object::apply::on_transaction_event);
    }
    if event == XACT_EVENT_COMMIT && parked_rows::awaits_commit() {
        run(|_| parked_rows::committed());
    }
    if event == XACT_EVENT_ABORT && parked_rows::awaits_commit() {
        run(|_| parked_rows::reset());
    }
    if matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && insert_recheck::is_pending() {
        run(|_| insert_recheck::check());
    }
    if event == XACT_EVENT_ABORT {
        run(|_| insert_recheck::reset());
    }
    if delete_buffer::awaits(event) {
        run(delete_buffer::on_transaction_event);
    }
    if sequence::awaits(event) {
        run(sequence::on_transaction_event);
    }
    if sequence::may_have_drawn(event) {
        run(sequence::announce_draws);
    }
    if xact::has_closures() {
        run(xact::run_closures);
    }
    if lag_control::awaits(event) {
        run(lag_control::on_transaction_event);
    }
    if event == XACT_EVENT_COMMIT && turn::is_held() {
        run(|_| turn::pass());
    }
    if event == XACT_EVENT_PRE_COMMIT && !clock::need_not_wait() {
        run(|_| clock::before_commit());
    }
    if event == XACT_EVENT_PRE_COMMIT && tags::is_due() {
        run(|_| tags::write(commit::will_wait()));
    }
    if event == XACT_EVENT_PRE_COMMIT && advance::is_requested() {
        run(|_| advance::begin());
    }
}

/// Registers the callbacks. Called once, in `_PG_init`.
pub(crate) fn register() {
    crate::pg::message_encoding::register();
    // SAFETY: all are functions of a library that is never unloaded.
    unsafe {
        pg_sys::RegisterXactCallback(Some(on_transaction_event), std::ptr::null_mut());
        pg_sys::RegisterSubXactCallback(Some(on_subtransaction_event), std::ptr::null_mut());
        pg_sys::RegisterResourceReleaseCallback(Some(on_release), std::ptr::null_mut());
    }
}

/// Not guarded: most transactions need nothing done, and an applier would pay for the guard at each of them.
extern "C-unwind" fn on_transaction_event(event: Event, _argument: *mut c_void) {
    // The floor is raised before anything else can follow the commit.
    if event == XACT_EVENT_COMMIT {
        clock::after_commit();
        if session::is_active() {
            session::after_commit();
        }
    }
    // In a group the fence is always due, and the other conditions would be evaluated twice.
    let mut is_due = fence::is_active();
    if !is_due {
        each_due(event, |_| is_due = true);
    }
    if is_due {
        run_features(event);
    }
    if event == XACT_EVENT_PRE_COMMIT {
        // SAFETY: at that event, and this frame has nothing to drop.
        unsafe { access_changes::before_commit() };
    }
}

#[pg_guard]
extern "C-unwind" fn run_features(event: Event) {
    each_due(event, |run| run(event));
}

#[pg_guard]
extern "C-unwind" fn on_subtransaction_event(
    event: pg_sys::SubXactEvent::Type,
    subtransaction: pg_sys::SubTransactionId,
    parent: pg_sys::SubTransactionId,
    _argument: *mut c_void,
) {
    delete_buffer::on_subtransaction_event(event, subtransaction, parent);
    if event == pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB {
        large_objects::on_subtransaction_abort(subtransaction);
        admission::stop_waiting();
    }
    if event != pg_sys::SubXactEvent::SUBXACT_EVENT_START_SUB {
        shard::session::doubt_settings();
    }
    xact::on_subtransaction_event(event, subtransaction, parent);
}

/// The only callback that comes after a transaction's locks are released. Not guarded: every portal calls it three times.
extern "C-unwind" fn on_release(
    phase: pg_sys::ResourceReleasePhase::Type,
    _is_commit: bool,
    is_top_level: bool,
    _argument: *mut c_void,
) {
    if is_top_level && phase == pg_sys::ResourceReleasePhase::RESOURCE_RELEASE_AFTER_LOCKS {
        access_changes::end();
    }
    if phase == pg_sys::ResourceReleasePhase::RESOURCE_RELEASE_AFTER_LOCKS
        && (proxies::are_in_use() || commit::is_due() || lag_control::is_due())
    {
        after_locks(is_top_level);
    }
}

#[pg_guard]
extern "C-unwind" fn after_locks(is_top_level: bool) {
    // SAFETY: a variable of this process. The owner that is being released can take no wait event set any more.
    let owner = unsafe { (&raw mut pg_sys::CurrentResourceOwner).replace(std::ptr::null_mut()) };
    proxies::release_unheld();
    commit::wait();
    if is_top_level && lag_control::is_due() {
        lag_control::delay();
    }
    // SAFETY: as above.
    unsafe { pg_sys::CurrentResourceOwner = owner };
}
