//! A pooled backend's channels. It listens on those of its present client, so that `LISTEN`, `UNLISTEN` and
//! `pg_listening_channels()` are the server's own. But it sends nothing while the router's shared listener has them all.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use pg_ha_router_api::backend::{Pin, Pins};
use pg_ha_router_api::listen::{self, Channel, MAX_LIST, UNLISTED};

use crate::pg::{lock, notify};

static IS_MUTED: AtomicBool = AtomicBool::new(false);
static WAS_NOTIFIED: AtomicBool = AtomicBool::new(false);
static OWN_NOTIFICATIONS: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// The channels that the shared listener has for the client.
    static SHARED: RefCell<BTreeSet<Channel>> = RefCell::default();
    /// The router has said whether the shared listener has all channels from now on, or none.
    static SHARES_ALL: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Takes on a client's channels, when the transaction commits.
pub(super) fn adopt(list: &str) {
    notify::unlisten_all();
    listen::decode(list).for_each(|channel| notify::listen(&channel));
    IS_MUTED.store(true, Relaxed);
    SHARES_ALL.set(Some(true));
}

/// A channel may be added that the shared listener lacks.
pub(super) fn unmute() {
    IS_MUTED.store(false, Relaxed);
}

/// Sends a mark to this backend and to the shared listener, when the transaction commits. It passes a closed fence.
pub(super) fn mark(mark: u64) {
    let channel = listen::mark_channel(mark);
    unmute();
    // The commit waits for other transactions that notify, and an error would end the client's session.
    lock::disable_timeout();
    notify::listen(&channel);
    notify::raise(&String::from_utf8_lossy(&channel), "");
    notify::read_queue_soon();
}

pub(super) fn unmark(mark: u64, is_shared: bool) {
    notify::unlisten(&listen::mark_channel(mark));
    SHARES_ALL.set(Some(is_shared));
}

/// Counts a notification. Returns whether it is sent. Cannot raise or panic.
pub(super) fn passes(is_own: bool) -> bool {
    WAS_NOTIFIED.store(true, Relaxed);
    OWN_NOTIFICATIONS.fetch_add(is_own.into(), Relaxed);
    !IS_MUTED.load(Relaxed)
}

/// Whether a notification has arrived since the last call, and how many were the session's own.
pub(super) fn take_notified() -> (bool, u32) {
    (
        WAS_NOTIFIED.swap(false, Relaxed),
        OWN_NOTIFICATIONS.swap(0, Relaxed),
    )
}

/// Pins the session if it has a channel that the shared listener lacks. Returns the list for the report.
pub(super) fn examine(pins: &mut Pins) -> String {
    let channels = notify::channels();
    let shares_all = SHARES_ALL.take();
    let has_own = SHARED.with_borrow_mut(|shared| {
        let is_shared = |channel: &&Channel| shares_all.unwrap_or_else(|| shared.contains(*channel));
        let kept: BTreeSet<Channel> = channels.iter().filter(is_shared).cloned().collect();
        *shared = kept;
        shared.len() < channels.len()
    });
    pins.set(Pin::Listen, has_own);
    IS_MUTED.store(!has_own && !channels.is_empty(), Relaxed);
    let list = listen::encode(&channels);
    if list.len() <= MAX_LIST {
        list
    } else {
        UNLISTED.to_owned()
    }
}
