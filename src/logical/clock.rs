//! The clock floor: ensures that a local commit's timestamp is greater than every version that this node has seen.
//!
//! A local transaction waits before its commit until the clock has passed the floor, and then raises the floor to its
//! own time. An applied transaction raises it before its rows become visible. The floor is in shared memory. The first
//! commit after a start rebuilds it from the state directory and from the commit times of the newest transactions,
//! which standbys have too.
//!
//! Versions from a clock that is far ahead are [kept out](admission), so that they do not block this node. If the floor is
//! far ahead all the same, commits fail, or [take their timestamps from it](advance).
#![allow(unsafe_code)]

pub(crate) mod admission;
pub(crate) mod advance;
pub(crate) mod file;

use std::cell::Cell;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::clock_floor::{FloorCheck, check, lead};
use pgrx::{pg_guard, pg_sys};

use crate::guc::{self, ClockSkewAction};
use crate::node::identity;
use crate::node::wrong_clock::WAY_OUT;
use crate::pg::error::{Report, SqlResult};
use crate::pg::origin::of_commit;
use crate::pg::{compat, latch, now, server, time_text, xact};
use crate::shmem::{self, layout};

/// How many of the newest transactions are scanned after a start.
const SCAN_XIDS: u32 = 100_000;

/// Waits shorter than this are not left to the latch, which counts milliseconds.
const SHORT_WAIT: Duration = Duration::from_millis(2);

/// Longest wait without reading the clock, which may be adjusted.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    /// This process is one of pg_ha's workers, whose own writes are not user changes.
    static WORKER: Cell<bool> = const { Cell::new(false) };
}

/// The transaction that is committing is a local one, whose time is the clock's.
static COMMITTING: AtomicBool = AtomicBool::new(false);
/// The current transaction runs COMMIT PREPARED.
static FINISHING: AtomicBool = AtomicBool::new(false);

static mut PREVIOUS_ANALYZE: pg_sys::post_parse_analyze_hook_type = None;

/// Called once, from `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in the postmaster, single-threaded, before any child exists.
    unsafe {
        PREVIOUS_ANALYZE = pg_sys::post_parse_analyze_hook;
        pg_sys::post_parse_analyze_hook = Some(post_parse_analyze);
    }
}

/// From here on this process does not wait for the clock.
pub(crate) fn never_wait() {
    WORKER.set(true);
}

/// The newest commit time of this node, local or applied, as far as it is known; 0: not at all.
pub(crate) fn floor() -> i64 {
    shmem::area().map_or(0, |area| area.clock_floor.load(Acquire))
}

/// Like [`floor`], but rebuilds it first if no commit has done that since the start.
pub(crate) fn built_floor() -> i64 {
    if let Some(area) = shmem::area()
        && area.clock_built.load(Acquire) == NOT_BUILT
        && !server::in_recovery()
    {
        build(area);
    }
    floor()
}

/// Raises the floor to a time that this node has seen or announced.
pub(crate) fn raise(time: i64) {
    // It only grows; mostly it was raised before, and reading costs others less than writing.
    if let Some(area) = shmem::area()
        && area.clock_floor.load(Acquire) < time
    {
        area.clock_floor.fetch_max(time, AcqRel);
    }
}

/// Sets whether other groups exist whose changes may conflict with this node's. Without them no version is compared, so
/// a corrected clock, or the slower clock of the next primary, must not block writes.
pub(crate) fn set_has_peers(others: bool) {
    if let Some(database) = shmem::database() {
        database.clock_alone.store(u32::from(!others), Release);
    }
}

/// Whether no other group exists, so that commits ignore the floor.
pub(crate) fn is_alone() -> bool {
    shmem::database().is_none_or(|database| database.clock_alone.load(Acquire) != 0)
}

/// Before a transaction commits: whether it may ignore the clock, because it wrote nothing, is another node's, or
/// is that of the only group.
/// Raises nothing and cannot panic.
pub(crate) fn need_not_wait() -> bool {
    COMMITTING.store(false, Relaxed);
    if !xact::wrote() {
        return true;
    }
    let (origin, time) = (compat::origin::id(), compat::origin::time());
    let applied = of_commit(origin) != 0 && u32::from(origin) != pg_sys::DoNotReplicateId && time != 0;
    if applied {
        // Raise the floor before the rows become visible.
        raise(time);
        return true;
    }
    let is_built = shmem::area().is_some_and(|area| area.clock_built.load(Acquire) != NOT_BUILT);
    let has_no_rival = is_built && is_alone();
    COMMITTING.store(has_no_rival, Relaxed);
    has_no_rival
}

/// Before a transaction commits.
pub(crate) fn before_commit() {
    if need_not_wait() {
        return;
    }
    // A COMMIT PREPARED may have been parsed and not run.
    advance::end();
    if let Err(report) = wait_for_floor() {
        report.raise();
    }
    COMMITTING.store(true, Relaxed);
}

/// After any transaction has committed. Raises nothing and cannot panic.
pub(crate) fn after_commit() {
    if FINISHING.swap(false, Relaxed) {
        raise(now());
    }
    if COMMITTING.swap(false, Relaxed) {
        raise(xact::ended_at());
    }
}

/// Waits until the clock has passed the floor; fails if that takes too long.
fn wait_for_floor() -> SqlResult<()> {
    let Some(area) = shmem::area() else {
        return Ok(());
    };
    if area.clock_built.load(Acquire) == NOT_BUILT {
        build(area);
    }
    let mut since = None;
    // This covers every version that the transaction can have seen. Changes applied while it waits are concurrent with
    // it. If they counted, a busy node whose clock is ahead would keep it waiting for ever.
    let mut floor = area.clock_floor.load(Acquire);
    let mut last = i64::MIN;
    loop {
        let time = now();
        if time < last {
            // The clock stepped backwards: local commits may be ahead of it now.
            floor = area.clock_floor.load(Acquire);
        }
        last = time;
        let max_wait = guc::max_clock_skew();
        let advances = guc::clock_skew_action() == ClockSkewAction::advance;
        if advances && lead(PgTimestamp(self::floor()), PgTimestamp(time)) > max_wait {
            // Other commits are being advanced, and this one must not follow them with a far earlier time.
            floor = self::floor();
        }
        let verdict = match check(PgTimestamp(time), PgTimestamp(floor), max_wait) {
            // A clock that stands still, or a floor that runs ahead of it.
            FloorCheck::Wait(left)
                if since.get_or_insert_with(Instant::now).elapsed() > max_wait + SHORT_WAIT =>
            {
                FloorCheck::TooFarBehind(left)
            }
            verdict => verdict,
        };
        match verdict {
            FloorCheck::Proceed => {
                // Another backend may see these rows and check the floor before `after_commit` has raised it.
                area.clock_floor.fetch_max(time, AcqRel);
                return Ok(());
            }
            _ if WORKER.get() || !server::runs_user_work() => return Ok(()),
            // A `rebuild` must not end the wait: the supervisor calls it just after a start or promotion.
            _ if area.clock_built.load(Acquire) == NO_NODE || is_alone() => {
                return Ok(());
            }
            FloorCheck::Wait(left) if left < SHORT_WAIT => {
                // SAFETY: sleeps.
                unsafe { pg_sys::pg_usleep(i64::try_from(left.as_micros()).unwrap_or(1)) };
            }
            FloorCheck::Wait(left) => latch::pause(left.min(POLL_INTERVAL)),
            FloorCheck::TooFarBehind(_) if advances && advance::is_possible() => {
                advance::request();
                return Ok(());
            }
            FloorCheck::TooFarBehind(behind) => return Err(clock_behind_error(floor, behind, max_wait)),
        }
    }
}

fn clock_behind_error(floor: i64, behind: Duration, max_wait: Duration) -> Report {
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "system clock is behind the newest commit on this server")
    .detail(format!(
        "The newest commit timestamp is {}, {} ms ahead of the clock, and ha.max_clock_skew is {} ms. A change \
         committed now would be older than the rows that it modifies.",
        time_text(floor),
        behind.as_millis(),
        max_wait.as_millis()
    ))
    .hint(format!(
        "If this server's clock is wrong, correct it; clock_skew in ha.status compares the clocks. If a clock was ahead \
         earlier, wait until that time. {WAY_OUT}"
    ))
}

/// Values of `clock_built`.
const NOT_BUILT: u32 = 0;
const BUILT: u32 = 1;
/// This server is not a node, so it has seen no remote versions.
const NO_NODE: u32 = 2;

/// Makes the next commit rebuild the floor, after the server became a node or ceased to be one.
pub(crate) fn rebuild() {
    if let Some(area) = shmem::area() {
        area.clock_built.store(NOT_BUILT, Release);
    }
}

/// Finds the floor after a start. Several processes may do it at once.
fn build(area: &layout::Area) {
    if !matches!(identity::on_disk(), Ok(Some(_)) | Err(_)) {
        area.clock_built.store(NO_NODE, Release);
        return;
    }
    // If the file cannot be read, the commit times give the same floor, except for times from clocks that are ahead.
    if let Ok(Some(time)) = file::load() {
        raise(time);
    }
    raise(newest_commit_time());
    area.clock_built.store(BUILT, Release);
}

/// The newest commit time among the newest transactions; 0: none is known.
fn newest_commit_time() -> i64 {
    // SAFETY: in a server that is not recovering; look-ups that answer for any number.
    unsafe {
        if !pg_sys::track_commit_timestamp {
            return 0;
        }
        let next = pg_sys::ReadNextFullTransactionId().value;
        let newest = (1..=u64::from(SCAN_XIDS).min(next.saturating_sub(3))).filter_map(|back| {
            let xid = (next - back) as u32;
            let (mut time, mut origin) = (0, 0);
            let known = xid >= 3 && pg_sys::TransactionIdGetCommitTsData(xid.into(), &mut time, &mut origin);
            known.then_some(time)
        });
        newest.max().unwrap_or(0)
    }
}

/// Recognizes COMMIT PREPARED by its statement, because it fires no transaction callback. (A hook around its execution
/// would wrap all other statements too, and remove the context from their errors.)
///
/// Not guarded: an ERROR jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn post_parse_analyze(
    state: *mut pg_sys::ParseState,
    query: *mut pg_sys::Query,
    jumble: compat::planner::Jumble,
) {
    // SAFETY: the server's arguments; a node's tag identifies its type.
    unsafe {
        if let Some(previous) = PREVIOUS_ANALYZE {
            previous(state, query, jumble);
        }
        let statement = (*query).utilityStmt;
        let commits = !statement.is_null()
            && (*statement).type_ == pg_sys::NodeTag::T_TransactionStmt
            && (*statement.cast::<pg_sys::TransactionStmt>()).kind
                == pg_sys::TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED;
        if commits {
            before_commit_prepared();
        }
    }
}

#[pg_guard]
extern "C-unwind" fn before_commit_prepared() {
    // SAFETY: reads the transaction's state.
    if unsafe { pg_sys::IsSubTransaction() } {
        // The server is about to reject it.
        return;
    }
    advance::end();
    if let Err(report) = wait_for_floor() {
        report.raise();
    }
    if advance::is_requested() {
        advance::begin();
    }
    FINISHING.store(true, Relaxed);
}
