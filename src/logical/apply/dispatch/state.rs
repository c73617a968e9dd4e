//! State of the dispatcher, grouped by lifetime: the stream, the open transaction and the current attempt.

use std::cell::OnceCell;
use std::collections::HashMap;

use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::{Version, VersionVector};
use pg_ha_replication::origin::dedup::{DedupResult, DedupState};
use pg_ha_replication::protocol::validate::StreamCheck;

use crate::logical::apply::exec::table::InsertMode;
use crate::logical::apply::paths::{OverlappingSubscriptions, PathOrigin, PathOrigins};
use crate::logical::apply::preimage::OwnedPreImage;
use crate::logical::apply::resolve::OriginNodes;
use crate::logical::apply::skip::{SkipRequest, SkippedTransaction};
use crate::logical::apply::stats::Counts;
use crate::logical::catalog::ddl_log::Entry;
use crate::pg::origin::Origin;
use crate::shmem::layout;

/// State that lasts as long as the stream. An abort does not reset it.
pub(super) struct StreamState {
    pub(super) shared: &'static layout::Subscription,
    pub(super) subscription_id: i32,
    pub(super) replication_sets: Vec<String>,
    pub(super) provider: NodeId,
    /// The replication origin and progress of each replication path.
    pub(super) paths: PathOrigins,
    pub(super) overlapping: OverlappingSubscriptions,
    pub(super) origins: OriginNodes,
    pub(super) check: StreamCheck,
    pub(super) skip: SkipRequest,
    /// This is a writer of parallel apply, which leaves every conflict to the applier.
    pub(super) is_writer: bool,
    /// In the quarantine retry worker: the origin under which retried transactions commit.
    pub(super) retry: Option<PathOrigin>,
    /// If only a part of a transaction is retried: the origin under which the rest was committed.
    pub(super) resumes: Option<Origin>,
    /// Row counts of the transactions that this process has prepared, by GID.
    pub(super) prepared_counts: HashMap<String, Counts>,
    /// The provider's version vector: how far it has applied each other origin.
    pub(super) seen: VersionVector,
    pub(super) seen_changed: bool,
    pub(super) causality: super::causality::Causality,
    /// When to look whether the DDL log ends with an index that is still to be created.
    pub(super) index_due_at: Option<std::time::Instant>,
    pub(super) confirmations: super::consistency::Confirmations,
    /// The provider's applied watermark, as last reported.
    pub(super) provider_watermark: PgTimestamp,
    /// No transaction in the provider's quarantine is newer than its reported gap.
    pub(super) knows_gap_end: bool,
    /// Up to when the provider has applied or quarantined this node's transactions, while it has a gap.
    pub(super) provider_received: PgTimestamp,
    /// The earliest floor that the provider has reported whose time has not come here.
    pub(super) future_floor: Option<PgTimestamp>,
}

/// State of the current remote transaction. An abort resets all of it.
#[derive(Default)]
pub(super) struct TransactionState {
    pub(super) open: Option<OpenTransaction>,
    /// The end LSN of the transaction being applied. Unlike `open`, it is still set if the commit fails.
    pub(super) current_end_lsn: Option<u64>,
    /// The pre-image of the next change.
    pub(super) pre_image: Option<OwnedPreImage>,
    /// The transaction has requested a table copy.
    pub(super) copy_requested: bool,
    pub(super) has_ddl: bool,
    /// The DDL of a transaction that `ha.sub_skip_lsn` names.
    pub(super) skipped_ddl: Vec<Entry>,
}

/// State of the attempts to apply one frame or one spooled transaction. The retry loop controls it.
pub(super) struct AttemptState {
    /// Messages seen in this attempt.
    pub(super) number: u64,
    /// Messages that have passed the stream check, in this attempt or an earlier one.
    pub(super) checked: u64,
    pub(super) insert_mode: InsertMode,
    /// Each change runs in a subtransaction, and is quarantined if it fails.
    pub(super) by_rows: bool,
}

/// A remote transaction between its BEGIN and its COMMIT.
pub(super) struct OpenTransaction {
    pub(super) xid: u32,
    pub(super) commit_lsn: Lsn,
    pub(super) end_lsn: u64,
    pub(super) origin_lsn: u64,
    /// The origin LSN that identifies it on all paths. `origin_lsn` may be higher if it was quarantined upstream.
    pub(super) position: u64,
    pub(super) version: Version,
    /// Its changes are ignored: it was applied before a restart, or `ha.sub_skip_lsn` names it.
    pub(super) skip: bool,
    /// It is applied at PREPARE, so nothing may depend on its commit timestamp.
    pub(super) is_prepare: bool,
    pub(super) path: PathOrigin,
    /// The provider's id of the replication path; 0 for its own transactions.
    pub(super) path_id: u16,
    /// The nodes that forwarded it before the provider.
    pub(super) via: Vec<NodeId>,
    /// Set if other subscriptions can deliver it too.
    pub(super) dedup: Option<DedupState>,
    /// Deduplication results for the current message, by table.
    pub(super) dedup_results: Vec<(u32, DedupResult)>,
    /// It was quarantined upstream, and may be only a part of what other paths have delivered.
    pub(super) quarantined_upstream: bool,
    /// Set if `ha.sub_skip_lsn` names it.
    pub(super) skipped: Option<SkippedTransaction>,
    /// It ends beyond the skip LSN, which is cleared when it commits.
    pub(super) clears_skip: bool,
    pub(super) changes: u64,
    /// Whether everything that its writer had seen is applied here. Computed on first use.
    pub(super) complete: OnceCell<bool>,
}
