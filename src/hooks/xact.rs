//! The transaction callback, and the ordered list of the features that it calls.

use std::ffi::c_void;

use pgrx::pg_sys::XactEvent::{
    Type as Event, XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
};
use pgrx::{pg_guard, pg_sys};

use crate::group::fence;
use crate::logical::capture::insert_recheck;
use crate::logical::conflict::{delete_buffer, parked_rows};
use crate::logical::consistency::advisory::{self, proxies};
use crate::logical::consistency::{admission, commit};
use crate::logical::ddl::{commit_check, freezer};
use crate::logical::large_object::capture as large_objects;
use crate::logical::{clock, ddl, sequence};
use crate::pg::xact;

/// One feature's part in the end of a transaction.
struct Feature {
    /// Whether `run` has anything to do. Called without a guard, and perhaps twice: it must not raise or panic.
    wants: fn(Event) -> bool,
    run: fn(Event),
}

/// The order is behaviour: the fence refuses a commit before anything else is done for it, and the clock floor is
/// checked last before the commit and raised before anything else can follow it.
const FEATURES: &[Feature] = &[
    // It may wait, and the fence must be checked after that.
    Feature {
        wants: commit_check::awaits,
        run: |_| commit_check::check(),
    },
    Feature {
        wants: |event| event == XACT_EVENT_ABORT && freezer::has_locks(),
        run: |_| freezer::note_unlocked(),
    },
    Feature {
        wants: |_| fence::is_active(),
        run: fence::on_transaction_event,
    },
    Feature {
        wants: |event| event == XACT_EVENT_PRE_PREPARE,
        run: |_| {
            ddl::capture::before_prepare();
            advisory::before_prepare();
            commit::before_prepare();
        },
    },
    Feature {
        wants: |event| event == XACT_EVENT_ABORT && admission::is_waiting(),
        run: |_| admission::stop_waiting(),
    },
    // Before those that prepare for a commit, since it may refuse one.
    Feature {
        wants: commit::awaits,
        run: commit::on_transaction_event,
    },
    // It writes rows, which the features below must see.
    Feature {
        wants: large_objects::awaits,
        run: large_objects::on_transaction_event,
    },
    Feature {
        wants: |event| event == XACT_EVENT_COMMIT && clock::awaits_commit(),
        run: |_| clock::after_commit(),
    },
    Feature {
        wants: |event| event == XACT_EVENT_COMMIT && parked_rows::awaits_commit(),
        run: |_| parked_rows::committed(),
    },
    Feature {
        wants: |event| event == XACT_EVENT_ABORT && parked_rows::awaits_commit(),
        run: |_| parked_rows::reset(),
    },
    Feature {
        wants: |event| {
            matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE) && insert_recheck::is_pending()
        },
        run: |_| insert_recheck::check(),
    },
    Feature {
        wants: |event| event == XACT_EVENT_ABORT,
        run: |_| insert_recheck::reset(),
    },
    Feature {
        wants: delete_buffer::awaits,
        run: delete_buffer::on_transaction_event,
    },
    Feature {
        wants: sequence::awaits,
        run: sequence::on_transaction_event,
    },
    Feature {
        wants: sequence::may_have_drawn,
        run: sequence::announce_draws,
    },
    Feature {
        wants: |_| xact::has_closures(),
        run: xact::run_closures,
    },
    Feature {
        wants: |event| event == XACT_EVENT_PRE_COMMIT && !clock::need_not_wait(),
        run: |_| clock::before_commit(),
    },
];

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
    if FEATURES.iter().any(|feature| (feature.wants)(event)) {
        run_features(event);
    }
}

#[pg_guard]
extern "C-unwind" fn run_features(event: Event) {
    for feature in FEATURES {
        if (feature.wants)(event) {
            (feature.run)(event);
        }
    }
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
    xact::on_subtransaction_event(event, subtransaction, parent);
}

/// The only callback that comes after a transaction's locks are released. Not guarded: every portal calls it three times.
extern "C-unwind" fn on_release(
    phase: pg_sys::ResourceReleasePhase::Type,
    _is_commit: bool,
    _is_top_level: bool,
    _argument: *mut c_void,
) {
    if phase == pg_sys::ResourceReleasePhase::RESOURCE_RELEASE_AFTER_LOCKS
        && (proxies::are_in_use() || commit::is_due())
    {
        after_locks();
    }
}

#[pg_guard]
extern "C-unwind" fn after_locks() {
    // SAFETY: a variable of this process. The owner that is being released can take no wait event set any more.
    let owner = unsafe { (&raw mut pg_sys::CurrentResourceOwner).replace(std::ptr::null_mut()) };
    proxies::release_unheld();
    commit::wait();
    // SAFETY: as above.
    unsafe { pg_sys::CurrentResourceOwner = owner };
}
