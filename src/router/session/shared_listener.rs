//! The backend of a router's shared listener. At a switchover it proves that the router misses no notification: on the old
//! primary that it has sent the last one, and on the new one that it listens before the first.

use std::sync::atomic::Ordering::{Acquire, SeqCst};

use pg_ha_model::Epoch;
use pg_ha_router_api::listen::{self, LISTENER_REPORT, ListenerReport};

use super::send_parameter;
use crate::group::fence::notifications;
use crate::pg::process_cell::ProcessCell;
use crate::pg::{bgworker, latch, notify, server};
use crate::shmem;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The backend is no shared listener, or no longer one.
    Off,
    /// It has no channels yet.
    Opened,
    /// The open transaction adds its first.
    Starting,
    /// The controller counts it.
    Listening,
    /// It reads the last notifications of this epoch.
    Draining(Epoch),
}

static STAGE: ProcessCell<Stage> = ProcessCell::new(Stage::Off);

/// Called as the backend starts.
pub(super) fn activate() {
    STAGE.set(Stage::Opened);
}

pub(super) fn is_active() -> bool {
    STAGE.get() != Stage::Off
}

/// Begins a round: changes the channels when the transaction commits, and reads the queue after that.
pub(super) fn listen(added: &str, removed: &str) {
    listen::decode(removed).for_each(|channel| notify::unlisten(&channel));
    listen::decode(added).for_each(|channel| notify::listen(&channel));
    notify::read_queue_soon();
    if STAGE.get() == Stage::Opened {
        STAGE.set(Stage::Starting);
    }
}

/// If the server hands over and its last notification is queued, has that sent and reported.
pub(super) fn drain() {
    if let Some(epoch) = shmem::area().and_then(|area| area.router.listeners.leaving())
        && STAGE.get() == Stage::Listening
        && notifications::have_ended()
    {
        notify::read_queue_soon();
        STAGE.set(Stage::Draining(epoch));
    }
}

/// Called just before ReadyForQuery, so the transaction has ended and the queue has been read.
pub(super) fn report() {
    let Some(area) = shmem::area().filter(|_| is_active()) else {
        return;
    };
    let listeners = &area.router.listeners;
    match STAGE.get() {
        Stage::Starting => {
            if server::in_recovery() || listeners.is_taking_over.load(SeqCst) {
                send_parameter(LISTENER_REPORT, &ListenerReport::Early.encode());
            }
            bgworker::at_exit(end, 0);
            STAGE.set(Stage::Listening);
            listeners.count.fetch_add(1, SeqCst);
            latch::wake(area.controller_pid.load(Acquire));
        }
        Stage::Draining(epoch) => {
            let report = ListenerReport::Drained(epoch.generation, epoch.number);
            send_parameter(LISTENER_REPORT, &report.encode());
            end(0);
        }
        _ => {}
    }
}

fn end(_: usize) {
    if let Some(area) = shmem::area().filter(|_| STAGE.replace(Stage::Off) != Stage::Off) {
        area.router.listeners.count.fetch_sub(1, SeqCst);
        latch::wake(area.controller_pid.load(Acquire));
    }
}
