//! The applier's side of `ha.sub_skip_lsn`: skips one remote transaction.
//!
//! The skip LSN is stored in the catalog. The local transaction that advances the progress past the skipped one also
//! clears it, so after a crash either both have happened or neither.

use pg_ha_model::Lsn;
use pg_ha_model::text::count;
use pg_ha_replication::apply::skip::{self, SkipAction};
use pg_ha_replication::protocol::codec::Begin;
use pgrx::prelude::*;

use super::exec;
use crate::logical::catalog::{subscriptions, worker_config};
use crate::node::events::{self, Severity};
use crate::pg::error::Report;
use crate::pg::{bgworker, spi};
use crate::shmem;

/// The skip request of one subscription.
pub(super) struct SkipRequest {
    subscription_id: i32,
    subscription: String,
    wanted: Option<Lsn>,
}

/// A transaction that is being skipped.
pub(super) struct SkippedTransaction {
    pub(super) xid: u32,
    pub(super) end_lsn: u64,
    /// Rows and truncates that are not applied.
    pub(super) changes: u64,
}

impl SkippedTransaction {
    pub(super) fn new(begin: &Begin<'_>) -> SkippedTransaction {
        SkippedTransaction {
            xid: begin.xid,
            end_lsn: begin.end_lsn.0,
            changes: 0,
        }
    }
}

impl SkipRequest {
    pub(super) fn new(subscription_id: i32, subscription: &str, wanted: Option<u64>) -> SkipRequest {
        SkipRequest {
            subscription_id,
            subscription: subscription.to_owned(),
            wanted: wanted.map(Lsn),
        }
    }

    /// Decides whether to skip a transaction. The request may have been withdrawn since this process started, so the
    /// catalog is read again before skipping. Call between transactions.
    pub(super) fn decide(&mut self, begin: &Begin<'_>) -> Result<SkipAction, Report> {
        let action = skip::decide(self.wanted, begin.commit_lsn, begin.end_lsn);
        if action == SkipAction::Skip {
            let found = bgworker::read(|| worker_config::subscriptions(Some(self.subscription_id)))
                .map_err(|error| error.prefixed("could not read skip LSN"))?
                .pop();
            self.wanted = found.and_then(|known| known.skip_lsn).map(Lsn);
            return Ok(skip::decide(self.wanted, begin.commit_lsn, begin.end_lsn));
        }
        Ok(action)
    }

    pub(super) fn is_pending(&self) -> bool {
        self.wanted.is_some()
    }

    /// A hint on how to skip the transaction.
    pub(super) fn hint(&self, end_lsn: u64) -> String {
        format!(
            "Run SELECT ha.sub_skip_lsn({}, '{}') to skip the transaction.",
            pgrx::spi::quote_literal(&self.subscription),
            Lsn(end_lsn)
        )
    }

    /// Starts the local transaction that replaces the skipped one, at that one's commit.
    pub(super) fn begin_replacement(&self) -> Result<(), spi::Error> {
        exec::begin();
        self.clear()
    }

    /// Clears the skip LSN in the current transaction. Call [`SkipRequest::report_skipped`] or
    /// [`SkipRequest::report_missed`] after its commit.
    pub(super) fn clear(&self) -> Result<(), spi::Error> {
        let Some(wanted) = self.wanted else { return Ok(()) };
        bgworker::with_latest_snapshot(|| subscriptions::clear_skip(self.subscription_id, wanted.0))
    }

    /// Reports the skipped transaction. The skip becomes durable like any other commit.
    pub(super) fn report_skipped(&mut self, skipped: &SkippedTransaction) {
        self.wanted = None;
        let what = format!(
            "subscription \"{}\" skipped transaction {} ending at {} with {}",
            self.subscription,
            skipped.xid,
            Lsn(skipped.end_lsn),
            count(skipped.changes, "change", "changes")
        );
        log!("pg_ha {what}, as requested by ha.sub_skip_lsn()");
        events::record(
            "transaction_skipped",
            Severity::Warning,
            &what,
            serde_json::json!({
                "subscription": self.subscription, "xid": skipped.xid, "end_lsn": Lsn(skipped.end_lsn).to_string(),
                "changes": skipped.changes,
            }),
        );
        shmem::catalog_changed();
    }

    /// Reports that the stream passed the skip LSN, and no transaction ended there.
    pub(super) fn report_missed(&mut self) {
        let Some(wanted) = self.wanted.take() else { return };
        let what = format!(
            "subscription \"{}\" skipped nothing: no transaction ends at skip LSN {wanted}",
            self.subscription
        );
        log!("pg_ha {what}");
        events::record(
            "transaction_skipped",
            Severity::Warning,
            &what,
            serde_json::json!({ "subscription": self.subscription, "lsn": wanted.to_string() }),
        );
        shmem::catalog_changed();
    }
}
