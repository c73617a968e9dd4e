//! Runs of inserts in the dispatcher: applied in batches where that changes no outcome, and otherwise one by one.

use pg_ha_model::Lsn;
use pg_ha_replication::conflict::types::Operation;
use pg_ha_replication::origin::dedup::DedupAction;
use pg_ha_replication::protocol::codec::{Decoder, InsertRun, Message, Tuple};

use super::{ApplierError, Dispatcher, Progress};
use crate::logical::apply::exec::batch::Batch;
use crate::logical::apply::exec::table::InsertMode;
use crate::logical::apply::resolve::StreamResolver;

/// Applies a message, and with an insert the run that it begins, which is taken from `rest`.
#[inline]
pub(in crate::logical::apply) fn next<'a>(
    apply: &mut Dispatcher,
    message: &Message<'a>,
    rest: &mut Decoder<'a>,
    progress: &mut dyn Progress,
) -> Result<(), ApplierError> {
    match rest.insert_run(message) {
        Some(run) => apply_run(apply, &run, progress),
        None => apply.next(message, progress),
    }
}

fn apply_run(
    apply: &mut Dispatcher,
    run: &InsertRun<'_>,
    progress: &mut dyn Progress,
) -> Result<(), ApplierError> {
    for (message, number) in run.messages().zip(apply.attempt.number + 1..) {
        if number > apply.attempt.checked {
            apply.stream.check.observe(&message)?;
            apply.attempt.checked = number;
        }
    }
    let mode = apply.attempt.insert_mode;
    let inserted = run.in_batches(|rows| insert_batch(apply, run.relation, rows, mode))?;
    run.messages()
        .skip(inserted)
        .try_for_each(|message| apply.next(&message, progress))
}

/// Inserts some of the first rows as a batch, and returns their number. They have passed the stream check.
pub(super) fn insert_batch(
    apply: &mut Dispatcher,
    relation: u32,
    rows: &[Tuple<'_>],
    mode: InsertMode,
) -> Result<usize, ApplierError> {
    let Some(open) = &mut apply.transaction.open else {
        return Ok(0);
    };
    if open.skip
        || open.is_prepare
        || open.dedup.is_some()
        || apply.transaction.pre_image.is_some()
        || apply.attempt.by_rows
        || apply.stream.retry.is_some()
        || !apply.quarantine.is_empty()
        || !apply.tables.may_change(relation, open.end_lsn)
    {
        return Ok(0);
    }
    let before = apply.attempt.number;
    // An error in opening the table is that of the first row.
    apply.attempt.number += 1;
    let (target, table, counters) = apply.tables.open(relation)?;
    apply.attempt.number = before;
    if target
        .sync_progress
        .covers(open.version.origin, Lsn(open.origin_lsn))
    {
        return Ok(0);
    }
    let context = apply
        .stream
        .causal_context(&apply.stream.seen, open, open.path_id != 0, None);
    let mut resolver = StreamResolver::new(
        open.version,
        DedupAction::Apply,
        target,
        context,
        &apply.context,
        &mut apply.stream.origins,
    );
    let mut batch = Batch::new(rows, mode, &mut apply.attempt.number);
    let inserted = table.insert_batch(target, &mut batch, &mut resolver)?;
    apply.attempt.number = before + inserted as u64;
    open.changes += inserted as u64;
    apply
        .counts
        .wrote_many(Operation::Insert, counters, inserted as u64);
    (0..inserted).for_each(|_| apply.prefetcher.count_change());
    Ok(inserted)
}
