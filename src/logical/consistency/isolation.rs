//! Transactions with one snapshot for all statements: `REPEATABLE READ` and `SERIALIZABLE`.
//!
//! A snapshot that is older than a token's arrival may lack writes that were acknowledged before the transaction began.
//! Such a transaction fails, and its retry fetches the tokens before it takes its snapshot.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use crate::logical::catalog::write_sets::{self, WriteSet};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{session, snapshot};

/// A transaction that begins this soon after a failure counts as its retry.
const RETRY_WINDOW: Duration = Duration::from_secs(5);

thread_local! {
    /// When the last transaction failed, and the write sets that it had.
    static FAILED: Cell<Option<(Instant, Vec<i64>)>> = const { Cell::new(None) };
    /// The start time of a serializable transaction, and the write sets that it has read.
    static READ: RefCell<(i64, Vec<i64>)> = const { RefCell::new((0, Vec::new())) };
}

fn sets_where(wanted: impl Fn(&WriteSet) -> bool) -> Vec<Rc<WriteSet>> {
    let sets = write_sets::all();
    sets.iter().filter(|set| wanted(set)).cloned().collect()
}

/// Fails if the transaction's snapshot is older than `arrival`, the transaction that brought this token.
pub(super) fn require_snapshot_after(set: &WriteSet, arrival: u32) -> SqlResult<()> {
    if !snapshot::transaction_began_before(arrival) {
        return Ok(());
    }
    let held = sets_where(|set| set.lock().is_shared_here());
    FAILED.set(Some((Instant::now(), held.iter().map(|set| set.id).collect())));
    Err(Report::new(
        Code::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not serialize access due to writes of another group",
    )
    .detail(format!(
        "The token of write set \"{}\" has arrived after this transaction began.",
        set.name
    ))
    .hint("The transaction might succeed if retried."))
}

/// The write sets of the failed transaction, if the one that begins now is its retry.
pub(super) fn take_retry() -> Option<Vec<i64>> {
    let (failed_at, sets) = FAILED.take()?;
    (failed_at.elapsed() < RETRY_WINDOW).then_some(sets)
}

/// Whether the transaction's reads must be noted. With one write set, a writer holds the token of all that it reads.
pub(super) fn notes_reads() -> bool {
    snapshot::is_serializable() && write_sets::all().len() > 1
}

/// Notes that the transaction reads these tables. Returns the write sets of all that it has read.
pub(super) fn note_reads(tables: impl IntoIterator<Item = Oid>) -> Vec<i64> {
    let sets = tables.into_iter().filter_map(write_sets::of);
    let (ids, began): (Vec<i64>, _) = (sets.map(|set| set.id).collect(), session::start_times().0);
    READ.with_borrow_mut(|read| {
        if read.0 != began {
            *read = (began, Vec::new());
        }
        read.1.extend(ids);
        read.1.sort_unstable();
        read.1.dedup();
        read.1.clone()
    })
}

/// The write sets with these ids that still exist.
pub(super) fn with_ids(ids: &[i64]) -> Vec<Rc<WriteSet>> {
    sets_where(|set| ids.contains(&set.id))
}
