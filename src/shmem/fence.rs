//! The commit fence: one word that says until when this server may acknowledge commits. The controller writes it,
//! every backend reads it at its commit ([`crate::group::fence`]).

use std::sync::atomic::Ordering::{Acquire, Release, SeqCst};

use pg_ha_router_api::lease::{CLOSED, OPEN, RELEASE_AFTER};

use super::layout;
use crate::pg::boottime;
use crate::pg::shared_word::SharedWord;

/// The router's copy of `writable_until`.
static FOR_ROUTER: SharedWord = SharedWord::new(c"pg_ha lease");

/// Why commits are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClosedReason {
    /// The server is a member of a group and has not been confirmed as its primary since it started.
    Starting,
    /// The permission of the group's quorum was not renewed in time.
    LeaseLapsed,
    /// The group has another primary, or is choosing one.
    Deposed,
    /// A planned change of primary is under way.
    Switchover,
    /// The postmaster is gone, so this process is no longer supervised.
    PostmasterGone,
    /// The recovered WAL is not yet on enough standbys.
    SynchronizationPending,
    /// The server is a clone, or its state directory does not belong to it.
    NotAMember,
    /// `sync_strict` asks for more standbys than stream.
    TooFewStandbys,
    /// The site has restarted, and `isolated_start_delay` has not passed.
    AwaitsRegion,
    /// The group is retired.
    Retired,
    /// The group is about to be restored.
    Restoring,
    /// The server's data are from before a restore of the group.
    Abandoned,
}

impl ClosedReason {
    const ALL: [ClosedReason; 12] = [
        ClosedReason::Starting,
        ClosedReason::LeaseLapsed,
        ClosedReason::Deposed,
        ClosedReason::Switchover,
        ClosedReason::PostmasterGone,
        ClosedReason::SynchronizationPending,
        ClosedReason::NotAMember,
        ClosedReason::TooFewStandbys,
        ClosedReason::AwaitsRegion,
        ClosedReason::Retired,
        ClosedReason::Restoring,
        ClosedReason::Abandoned,
    ];

    fn from_number(number: u32) -> ClosedReason {
        let index = usize::try_from(number).unwrap_or_default();
        ClosedReason::ALL
            .get(index)
            .copied()
            .unwrap_or(ClosedReason::Starting)
    }

    fn number(self) -> u32 {
        ClosedReason::ALL
            .iter()
            .position(|reason| *reason == self)
            .and_then(|index| u32::try_from(index).ok())
            .unwrap_or_default()
    }

    /// The DETAIL of the error for a fenced commit.
    pub(crate) fn detail(self) -> &'static str {
        match self {
            ClosedReason::Starting => {
                "It has not yet been confirmed as primary by a quorum of its group since it started."
            }
            ClosedReason::LeaseLapsed => {
                "Its lease has lapsed: it cannot reach a quorum of its group, which may choose another primary."
            }
            ClosedReason::Deposed => "Its group has chosen another primary, or is about to.",
            ClosedReason::Switchover => "Another member of its group is taking over in a switchover.",
            ClosedReason::PostmasterGone => "The postmaster has exited.",
            ClosedReason::SynchronizationPending => {
                "Its recovered WAL is not yet on as many standbys as the group's sync policy requires."
            }
            ClosedReason::NotAMember => {
                "Its data belongs to a group of which this server, as configured, is not a member."
            }
            ClosedReason::TooFewStandbys => "Too few standbys stream from it, and sync_strict is on.",
            ClosedReason::AwaitsRegion => {
                "Its site has restarted and waits for another region, which may have taken over (isolated_start_delay)."
            }
            ClosedReason::Retired => "Its group was retired by \"pg_ha upgrade --in-place\".",
            ClosedReason::Restoring => "Its group is being restored by \"pg_ha restore --group\".",
            ClosedReason::Abandoned => {
                "Its group was restored from a backup, and it has not been rebuilt yet."
            }
        }
    }

    /// What an operator can do, if no other member will accept the commit either.
    pub(crate) fn cure(self) -> Option<&'static str> {
        match self {
            ClosedReason::TooFewStandbys => Some(
                "Start a standby. To write without one, or to add or remove a member, first call \
                 ha.config_set('sync_strict', 'off').",
            ),
            ClosedReason::AwaitsRegion => Some(
                "Restore the link. If you are sure that no other site has taken over, run \"pg_ha promote --force\" here.",
            ),
            ClosedReason::Restoring => Some(
                "If that command has been interrupted, run it again, or with --cancel on any member's host.",
            ),
            _ => None,
        }
    }
}

/// Called in the postmaster whenever it makes shared memory, once the fence has its first state.
pub(crate) fn initialize(fence: &layout::Fence) {
    fence.closed_since.store(0, Release);
    if let Some(word) = FOR_ROUTER.get_or_create() {
        word.store(fence.writable_until.load(Acquire), Release);
    }
}

/// Where the router finds its copy.
pub(crate) fn path() -> Option<String> {
    FOR_ROUTER.path()
}

fn set(fence: &layout::Fence, until: u64) {
    fence.writable_until.store(until, Release);
    if let Some(word) = FOR_ROUTER.get() {
        word.store(until, Release);
    }
    // A backend flushes its commit and then reads the fence; the controller closes the fence and then reads the end of the
    // WAL. One of them must see the other's write. The backend's barrier is the lock with which it ends its transaction.
    std::sync::atomic::fence(SeqCst);
}

/// None: commits may go on. Else why they may not.
pub(crate) fn closed(fence: &layout::Fence) -> Option<ClosedReason> {
    match fence.writable_until.load(Acquire) {
        OPEN => None,
        CLOSED => Some(ClosedReason::from_number(fence.reason.load(Acquire))),
        until if boottime::now_ms() < until => None,
        _ => Some(ClosedReason::LeaseLapsed),
    }
}

/// Whether commits have been refused ever since the server started or was reset after a crash.
pub(crate) fn has_never_opened(fence: &layout::Fence) -> bool {
    fence.writable_until.load(Acquire) == CLOSED && fence.closed_since.load(Acquire) == 0
}

/// Whether the fence has been closed for so long that clients should not wait for it. A signal handler may ask.
pub(crate) fn has_lasted(fence: &layout::Fence) -> bool {
    let since = match fence.writable_until.load(Acquire) {
        OPEN => return false,
        CLOSED => fence.closed_since.load(Acquire),
        until => until,
    };
    since == 0 || u128::from(boottime::now_ms().saturating_sub(since)) >= RELEASE_AFTER.as_millis()
}

/// Lets commits proceed without a lease: for a server without a group of several.
pub(crate) fn open(fence: &layout::Fence) {
    set(fence, OPEN);
}

/// Whether commits need no lease.
pub(crate) fn is_open(fence: &layout::Fence) -> bool {
    fence.writable_until.load(Acquire) == OPEN
}

/// Refuses all commits from now on.
pub(crate) fn close(fence: &layout::Fence, reason: ClosedReason) {
    match fence.writable_until.load(Acquire) {
        CLOSED => {}
        OPEN => fence.closed_since.store(boottime::now_ms(), Release),
        until => fence.closed_since.store(until.min(boottime::now_ms()), Release),
    }
    fence.reason.store(reason.number(), Release);
    set(fence, CLOSED);
}

/// Commits are accepted until this moment (CLOCK_BOOTTIME, milliseconds).
pub(crate) fn open_until(fence: &layout::Fence, until_ms: u64) {
    set(fence, until_ms.max(CLOSED + 1));
}

/// How long commits are accepted yet, in milliseconds; None: the fence is closed or needs no lease.
pub(crate) fn lease_remaining_ms(fence: &layout::Fence) -> Option<u64> {
    match fence.writable_until.load(Acquire) {
        OPEN | CLOSED => None,
        until => Some(until.saturating_sub(boottime::now_ms())),
    }
}
