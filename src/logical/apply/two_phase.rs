//! Two-phase commit: applies transactions that are prepared on the provider.
//!
//! Such a transaction is prepared here too, under a GID made of the subscription id, the remote xid and the remote GID.
//! But conflicts are resolved by commit timestamp, which is not known yet. So a transaction that has a conflict or
//! changes a table being copied is deferred: its changes are stored durably in the catalog and applied when it commits.
//! In both cases the provider need not send them again.

pub(crate) mod commit;

use std::collections::HashSet;

use pg_ha_model::PgTimestamp;
use pg_ha_replication::apply::quarantine::ErrorClass;
use pg_ha_replication::protocol::codec::{Begin, CommitPrepared, List, Message, Prepare, RollbackPrepared};

use super::dispatch::Dispatcher;
use super::error::ApplierError;
use super::exec::table::InsertMode;
use super::feedback::Positions;
use super::quarantine::Replay;
use super::retry::{attempt as attempt_replayed, attempts};
use super::spool::{Spool, SpooledTransaction, chunk, each_of_chunk};
use super::worker::OptimisticInsert;
use crate::logical::catalog::prepared::{self as catalog, PreparedState};
use crate::pg::bgworker;
use crate::pg::bgworker::read;
use crate::pg::error::Report;
use commit::gid_prefix;

/// Longest name of a prepared transaction, in bytes (GIDSIZE without the final zero).
const MAX_GID: usize = 199;

/// The origin's time in a WAL record that stands for no commit of the provider. The server takes it for "not set".
pub(super) const NO_TIME: PgTimestamp = PgTimestamp(0);

impl Spool {
    /// The local GID.
    fn local_gid(&self, xid: u32, gid: &str) -> String {
        let mut name = format!("{}{xid}_", gid_prefix(self.subscription_id));
        // Other characters may not exist in this database's encoding.
        name.extend(
            gid.chars()
                .map(|c| if c == ' ' || c.is_ascii_graphic() { c } else { '?' }),
        );
        name.truncate(MAX_GID);
        name
    }

    pub(super) fn prepared(
        &mut self,
        prepare: &Prepare<'_>,
        apply: &mut Dispatcher,
        positions: &mut Positions,
        optimistic: &mut OptimisticInsert,
    ) -> Result<(), Report> {
        let (id, xid) = (self.subscription_id, prepare.begin.xid);
        let local_gid = self.local_gid(xid, prepare.gid);
        let (held, aborted) = self.take(xid).unwrap_or_default();
        if read(|| catalog::find(id, xid, &local_gid))? != PreparedState::Nothing {
            // It was prepared or deferred before a restart, and is durable already.
            return attempt(apply, positions, optimistic, |apply, _, _, positions| {
                apply.instead_of(&prepare.begin, positions, || Ok(()))
            });
        }
        if apply.should_skip(&prepare.begin)? {
            // Store it without changes, so that its commit applies nothing.
            return attempt(apply, positions, optimistic, |apply, _, _, positions| {
                apply.skip_transaction(&prepare.begin, positions, || {
                    let (nothing, none) = (SpooledTransaction::default(), HashSet::new());
                    defer(
                        id,
                        prepare,
                        "it was skipped with ha.sub_skip_lsn()",
                        &nothing,
                        &none,
                    )
                })
            });
        }
        let reason = if held.is_empty() {
            Some("it has no replicated changes".to_owned())
        } else if apply.has_others() {
            // They may deliver it too, or changes of rows that it would lock. Those would wait for it, while its commit
            // may be queued behind a change that waits for them. The server detects no deadlocks with prepared
            // transactions.
            Some("this node has other subscriptions".to_owned())
        } else if crate::logical::ddl::freezer::has_locks() {
            // The server prepares no transaction that uses a table for which its process has a session lock.
            Some("tables are frozen for DDL".to_owned())
        } else {
            try_prepare(prepare, &local_gid, &held, &aborted, apply, positions, optimistic)?
        };
        let Some(reason) = reason else { return Ok(()) };
        attempt(apply, positions, optimistic, |apply, _, _, positions| {
            apply.instead_of(&prepare.begin, positions, || {
                defer(id, prepare, &reason, &held, &aborted)
            })
        })
    }

    pub(super) fn commit_prepared(
        &mut self,
        commit: &CommitPrepared<'_>,
        apply: &mut Dispatcher,
        positions: &mut Positions,
        optimistic: &mut OptimisticInsert,
    ) -> Result<(), Report> {
        let (id, xid) = (self.subscription_id, commit.begin.xid);
        let local_gid = self.local_gid(xid, commit.gid);
        let found = read(|| catalog::find(id, xid, &local_gid))?;
        let skip = found != PreparedState::Nothing && apply.should_skip(&commit.begin)?;
        match found {
            PreparedState::Prepared if skip => attempt(apply, positions, optimistic, |apply, _, _, positions| {
                apply.finish(&local_gid, &commit.begin, false, positions)?;
                apply.skip_transaction(&commit.begin, positions, || Ok(()))
            }),
            PreparedState::Deferred(_) if skip => attempt(apply, positions, optimistic, |apply, _, _, positions| {
                apply.skip_transaction(&commit.begin, positions, || remove_deferred(id, xid))
            }),
            PreparedState::Prepared => attempt(apply, positions, optimistic, |apply, _, _, positions| {
                apply.finish(&local_gid, &commit.begin, true, positions)
            }),
            PreparedState::Deferred(aborted) => {
                let aborted: HashSet<u32> = aborted.into_iter().collect();
                let whole = DeferredPrepared {
                    subscription_id: id,
                    commit,
                    aborted: &aborted,
                };
                attempt_replayed(
                    apply,
                    positions,
                    optimistic,
                    Some(&whole),
                    |apply, again, mode, positions| {
                        apply.start_frame(again, mode);
                        apply.next(&Message::Begin(commit.begin), positions)?;
                        if !apply.was_applied() {
                            apply_deferred(id, xid, &aborted, apply, positions)?;
                            remove_deferred(id, xid)?;
                        }
                        let commit = commit.begin.commit(commit.wal_end);
                        apply.next(&Message::Commit(commit), positions)
                    },
                )
            }
            // It was committed before a restart.
            PreparedState::Nothing if apply.is_behind(&commit.begin) => Ok(()),
            PreparedState::Nothing => Err(report!(ERRCODE_UNDEFINED_OBJECT, "prepared transaction \"{local_gid}\" does not exist")
            .detail(format!(
                "The provider has committed transaction {xid} (\"{}\"), but it was finished manually on this node.",
                commit.gid
            ))
            .hint("Re-create the subscription and resynchronize its tables with ha.sub_resync_table().")),
        }
    }

    pub(super) fn rollback_prepared(
        &mut self,
        rollback: &RollbackPrepared<'_>,
        apply: &mut Dispatcher,
        positions: &mut Positions,
        optimistic: &mut OptimisticInsert,
    ) -> Result<(), Report> {
        let (id, xid) = (self.subscription_id, rollback.xid);
        let local_gid = self.local_gid(xid, rollback.gid);
        let found = read(|| catalog::find(id, xid, &local_gid))?;
        let end = Begin {
            xid,
            commit_lsn: rollback.end_lsn,
            end_lsn: rollback.end_lsn,
            commit_ts: NO_TIME,
            origin: apply.provider(),
            origin_lsn: rollback.end_lsn,
            lane: 0,
            via: List::from(&[][..]),
            seen: List::from(&[][..]),
        };
        attempt(
            apply,
            positions,
            optimistic,
            |apply, _, _, positions| match found {
                PreparedState::Prepared => apply.finish(&local_gid, &end, false, positions),
                PreparedState::Deferred(_) => apply.instead_of(&end, positions, || remove_deferred(id, xid)),
                // It was never sent, or was rolled back before a restart.
                PreparedState::Nothing => apply.instead_of(&end, positions, || Ok(())),
            },
        )
    }
}

/// Prepares the transaction here. Returns the reason, with nothing done, if it must be deferred.
fn try_prepare(
    prepare: &Prepare<'_>,
    local_gid: &str,
    held: &SpooledTransaction,
    aborted: &HashSet<u32>,
    apply: &mut Dispatcher,
    positions: &mut Positions,
    optimistic: &mut OptimisticInsert,
) -> Result<Option<String>, Report> {
    let mut deferral = None;
    let outcome = attempts(
        apply,
        positions,
        optimistic,
        None,
        |apply, again, mode, positions| {
            apply.begin_prepare(&prepare.begin, again, mode)?;
            let played = held.play(aborted, apply, positions);
            match played.and_then(|()| apply.prepare(local_gid, positions)) {
                Ok(()) => {}
                Err(ApplierError::NotBeforeCommit(reason)) => {
                    apply.abort_prepare();
                    deferral = Some(reason);
                }
                Err(other) => return Err(other),
            }
            Ok(())
        },
    );
    match outcome {
        Ok(()) => Ok(deferral),
        // It may still be rolled back. If it commits, the error is handled then.
        Err(classified) if classified.class == Some(ErrorClass::Permanent) => {
            apply.abort_prepare();
            Ok(Some(classified.report.to_string()))
        }
        Err(classified) => Err(classified.report),
    }
}

/// Stores a deferred transaction in the catalog, in the open transaction.
fn defer(
    subscription_id: i32,
    prepare: &Prepare<'_>,
    reason: &str,
    held: &SpooledTransaction,
    aborted: &HashSet<u32>,
) -> Result<(), ApplierError> {
    let xid = prepare.begin.xid;
    let aborted: Vec<i64> = aborted.iter().map(|subxid| i64::from(*subxid)).collect();
    bgworker::with_latest_snapshot(|| {
        catalog::defer(
            subscription_id,
            xid,
            prepare.gid,
            prepare.begin.commit_ts.0,
            reason,
            aborted,
        )
    })?;
    let mut number = 0;
    held.each(|frame| {
        bgworker::handle_interrupts(0);
        bgworker::with_latest_snapshot(|| catalog::store_frame(subscription_id, xid, number, frame))?;
        number += 1;
        Ok(())
    })
}

/// Removes a deferred transaction from the catalog, in the open transaction.
fn remove_deferred(subscription_id: i32, xid: u32) -> Result<(), ApplierError> {
    Ok(bgworker::with_latest_snapshot(|| {
        catalog::remove(subscription_id, xid)
    })?)
}

/// Applies a deferred transaction, in the open transaction.
fn apply_deferred(
    subscription_id: i32,
    xid: u32,
    aborted: &HashSet<u32>,
    apply: &mut Dispatcher,
    positions: &mut Positions,
) -> Result<(), ApplierError> {
    each_deferred_frame(subscription_id, xid, &mut |frame| {
        chunk(frame, aborted, apply, positions)?;
        bgworker::handle_interrupts(0);
        Ok(())
    })
}

/// Visits the frames of a deferred transaction. Uses its own transactions if none is open.
fn each_deferred_frame(
    subscription_id: i32,
    xid: u32,
    visit: &mut dyn FnMut(&[u8]) -> Result<(), ApplierError>,
) -> Result<(), ApplierError> {
    let mut number = 0;
    loop {
        let frame = if bgworker::is_in_transaction() {
            bgworker::with_latest_snapshot(|| catalog::frame(subscription_id, xid, number))?
        } else {
            read(|| catalog::frame(subscription_id, xid, number)).map_err(ApplierError::Bookkeeping)?
        };
        let Some(frame) = frame else { return Ok(()) };
        visit(&frame)?;
        number += 1;
    }
}

/// A deferred transaction that has committed on the provider.
struct DeferredPrepared<'k> {
    subscription_id: i32,
    commit: &'k CommitPrepared<'k>,
    aborted: &'k HashSet<u32>,
}

impl Replay for DeferredPrepared<'_> {
    fn each(
        &self,
        visit: &mut dyn FnMut(&Message<'_>) -> Result<(), ApplierError>,
    ) -> Result<(), ApplierError> {
        let begin = &self.commit.begin;
        visit(&Message::Begin(*begin))?;
        each_deferred_frame(self.subscription_id, begin.xid, &mut |frame| {
            each_of_chunk(frame, self.aborted, visit)
        })?;
        visit(&Message::Commit(begin.commit(self.commit.wal_end)))
    }

    fn on_quarantine(&self) -> Result<(), ApplierError> {
        remove_deferred(self.subscription_id, self.commit.begin.xid)
    }
}

/// Runs work that must not be quarantined.
fn attempt(
    apply: &mut Dispatcher,
    positions: &mut Positions,
    optimistic: &mut OptimisticInsert,
    work: impl FnMut(&mut Dispatcher, bool, InsertMode, &mut Positions) -> Result<(), ApplierError>,
) -> Result<(), Report> {
    attempt_replayed(apply, positions, optimistic, None, work)
}
