//! Conflict resolution in the applier: derives row versions and the writer's causal context, and calls the pure rules.

use std::cell::OnceCell;
use std::collections::HashMap;

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::{
    Conflict, ConflictType, LocalLookup, LocalRow, Resolution, Version, VersionVector,
};
use pg_ha_replication::conflict::{
    CausalKnowledge, ChangeKind, LocalRowState, Outcome, Placement, Plan, RejectReason, RemoteChange,
    Resolver, RowVersion, Side, TableRules, Tombstone, WriteAction, placement, rank_version, resolve,
    unique_conflict_type,
};
use pg_ha_replication::origin::dedup;
use pg_ha_replication::protocol::codec::Prior;

use super::exec::target::{LookupKey, Target};
use super::exec::unique_conflict::ConflictingRow;
use super::exec::{ApplyContext, ApplyError, CommitInfo, ConflictResolver, LookupResult};
use crate::logical::apply::exec::json::ConflictRows;
use crate::logical::catalog::conflict_rules::{self, ConflictSide};
use crate::logical::catalog::origins;
use crate::logical::conflict::frozen;
use crate::pg::origin::{Origin, oldest_commit_time};
use crate::pg::systable;
use crate::shmem::{seen_history, tombstone_hints, watermarks};

/// A cache of the nodes that the server's replication origin ids stand for.
pub(crate) struct OriginNodes {
    here: NodeId,
    known: HashMap<u16, NodeId>,
}

impl OriginNodes {
    pub(crate) fn new(here: NodeId) -> OriginNodes {
        OriginNodes {
            here,
            known: HashMap::new(),
        }
    }

    /// The local group.
    pub(crate) fn here(&self) -> NodeId {
        self.here
    }

    /// A row written without an origin, or with one that is not pg_ha's, belongs to the local group.
    fn node(&mut self, origin: u16) -> NodeId {
        if origin == 0 {
            return self.here;
        }
        if let Some(node) = self.known.get(&origin) {
            return *node;
        }
        // Do not cache a miss: the ids of dropped origins are reused.
        match Origin(origin).name().as_deref().and_then(origins::node_of_name) {
            Some(node) => {
                self.known.insert(origin, node);
                node
            }
            None => self.here,
        }
    }
}

impl OriginNodes {
    /// The row version for this commit information; None for the open transaction's own rows.
    pub(crate) fn version(&mut self, commit: CommitInfo) -> Option<RowVersion> {
        Some(match commit {
            CommitInfo::CurrentTransaction => return None,
            CommitInfo::Transaction {
                timestamp: Some(timestamp),
                origin,
            }
            | CommitInfo::InDoubt { timestamp, origin } => RowVersion::Known(Version {
                timestamp: PgTimestamp(timestamp),
                origin: self.node(origin),
            }),
            CommitInfo::Transaction { timestamp: None, .. } => {
                RowVersion::NotAfter(PgTimestamp(oldest_commit_time()))
            }
            CommitInfo::Recorded { timestamp, node } => RowVersion::Known(Version {
                timestamp: PgTimestamp(timestamp),
                origin: NodeId::new(u32::from(node)).unwrap_or(self.here),
            }),
            CommitInfo::NotAfter { timestamp } => RowVersion::NotAfter(PgTimestamp(timestamp)),
        })
    }
}

/// The changes that the writer of a transaction had seen.
pub(crate) enum CausalContext<'w> {
    /// Everything in the local table, which is a copy of the writer's.
    Copy {
        /// And nothing else: its node has applied no changes of others since.
        complete: bool,
    },
    /// The state that its node's stream reported.
    Stream {
        seen: &'w VersionVector,
        /// The forwarding node, if it is not the origin. `seen` then describes that node, not the writer.
        forwarder: Option<NodeId>,
        /// Whether everything that it had seen is applied here. Computed on first use.
        complete: &'w OnceCell<bool>,
        /// Its node has quarantined changes, none of them newer than this. Its version vector may then include them,
        /// or stop before them although it has later changes.
        gap_end: Option<PgTimestamp>,
        /// Up to when its node had then applied or quarantined the local node's changes.
        received: PgTimestamp,
        /// Its node has fetched rows that are newer than what is applied here from the other providers.
        ahead: bool,
        /// It was quarantined here or upstream, so later changes of its origin may have been applied before it.
        out_of_order: bool,
        /// The applied watermark of its node.
        watermark: PgTimestamp,
        /// The tombstone in the change's pre-image, if it predates this node's subscriptions and will never arrive.
        predates_subscription: Option<Tombstone>,
        /// Set for a retry: earlier changes of its transaction may have been committed without it, under this origin.
        /// (Changes of the transaction that other paths delivered may also be later ones.)
        resumes: Option<Origin>,
    },
}

/// The result of fetching a row from the provider.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FetchResult {
    /// The row as it is there now, with its true version.
    Row(RowVersion),
    /// The row no longer exists.
    Gone,
}

/// A conflict detected for a change.
pub(super) struct DetectedConflict {
    pub(crate) conflict: Conflict,
    pub(crate) rows: Option<ConflictRows>,
    /// The version of the local row or tombstone, if known.
    pub(crate) here: Option<Version>,
}

/// Resolves the conflicts of one change.
pub(crate) struct StreamResolver<'j> {
    /// The version of the change's transaction.
    own: Version,
    dedup_action: dedup::DedupAction,
    rules: TableRules,
    /// The table, and whether its rows have a key.
    relation: u32,
    keyed: bool,
    context: CausalContext<'j>,
    apply_context: &'j ApplyContext,
    prior: Option<Prior<'j>>,
    origins: &'j mut OriginNodes,
    fetched: Option<FetchResult>,
    /// The local version at the key. `left` is the one at the old key of a key change.
    here: Option<Version>,
    /// The step of the last resolved delete: its number among the transaction's deletes of that key.
    step: u32,
    /// See [`ConflictResolver::generation_start`].
    generation_start: Option<Tombstone>,
    left: Option<Version>,
    /// Whether the local version at the old key of a key change is older than the change's transaction.
    left_older: bool,
    /// The transaction is not visible on the provider yet, so no fetched row includes its changes.
    pub(super) unseen: bool,
    /// See [`ConflictResolver::is_settled`].
    pub(super) is_settled: bool,
    /// The true versions of frozen rows whose age was in doubt: at the change's key, and at the one that it leaves.
    dated: [Option<RowVersion>; 2],
    /// The change has met a row with another key that may be newer, or far older.
    pub(super) has_undated_rival: bool,
    detected: Vec<DetectedConflict>,
}

impl<'j> StreamResolver<'j> {
    pub(crate) fn new(
        own: Version,
        dedup_action: dedup::DedupAction,
        target: &Target,
        context: CausalContext<'j>,
        apply_context: &'j ApplyContext,
        origins: &'j mut OriginNodes,
    ) -> StreamResolver<'j> {
        StreamResolver {
            own,
            dedup_action,
            rules: TableRules {
                merges: !target.merges.is_empty(),
                resolvers: target.resolvers.resolvers(),
            },
            relation: target.oid.to_u32(),
            keyed: !matches!(target.key, LookupKey::Full),
            context,
            apply_context,
            prior: None,
            origins,
            fetched: None,
            here: None,
            step: 0,
            generation_start: None,
            left: None,
            left_older: false,
            unseen: false,
            is_settled: false,
            dated: [None; 2],
            has_undated_rival: false,
            detected: Vec::new(),
        }
    }

    /// For a key change: whether the row was at the old key before the transaction. A row that the transaction itself
    /// put there is here, unless a newer one is.
    pub(super) fn moves_an_older_row(&self) -> bool {
        self.left_older
    }

    /// Adds the change's pre-image.
    pub(crate) fn with_pre_image(mut self, prior: Option<Prior<'j>>) -> StreamResolver<'j> {
        self.prior = prior;
        self
    }

    /// Sets the fetched row, and discards the conflicts that were detected without it.
    pub(crate) fn set_fetched(&mut self, answer: FetchResult) {
        self.fetched = Some(answer);
        self.detected.clear();
    }

    /// Answers [`RejectReason::UnknownAge`].
    pub(super) fn set_dated(&mut self, kind: ChangeKind, version: RowVersion) {
        self.dated[usize::from(kind == ChangeKind::MoveAway)] = Some(version);
    }

    /// Replaces the version of a frozen row that would beat the change by what the provider has said of it.
    fn date(
        &self,
        kind: ChangeKind,
        found: LookupResult,
        local: &mut LocalRowState,
    ) -> Result<(), RejectReason> {
        if let LookupResult::Row(commit) | LookupResult::Reinserted(commit, _) = found
            && frozen::is_in_doubt(commit)
            && matches!(self.context, CausalContext::Stream { .. })
            && let Some(RowVersion::Known(version)) = local.row
            && version > self.own
        {
            let dated = self.dated[usize::from(kind == ChangeKind::MoveAway)];
            local.row = Some(dated.ok_or(RejectReason::UnknownAge(kind, version))?);
        }
        Ok(())
    }

    /// The detected conflicts.
    pub(super) fn into_detected(self) -> Vec<DetectedConflict> {
        self.detected
    }

    fn late(&self) -> bool {
        self.dedup_action != dedup::DedupAction::Apply
    }

    /// Whether a commit has the origin under which the rest of a retried transaction was committed.
    fn resumes(&self, commit: CommitInfo) -> bool {
        matches!((&self.context, commit), (CausalContext::Stream { resumes: Some(path), .. }, CommitInfo::Transaction { origin, .. })
            if path.0 == origin)
    }

    /// The row version for this commit information.
    fn version(&mut self, commit: CommitInfo) -> RowVersion {
        let Some(version) = self.origins.version(commit) else {
            return RowVersion::Known(self.own);
        };
        // A change that arrives in its origin's order but is older than that origin's row means that the clock there
        // stepped back. It still supersedes the row.
        if let (CommitInfo::Transaction { .. } | CommitInfo::InDoubt { .. }, RowVersion::Known(version)) =
            (commit, version)
            && version.origin == self.own.origin
            && version > self.own
            && !self.late()
            && !matches!(
                self.context,
                CausalContext::Stream {
                    out_of_order: true,
                    ..
                }
            )
        {
            return RowVersion::Known(self.own);
        }
        version
    }

    fn saw(&self, version: Version) -> bool {
        if version.origin == self.own.origin {
            return version.timestamp <= self.own.timestamp;
        }
        match &self.context {
            CausalContext::Copy { .. } => true,
            CausalContext::Stream { seen, forwarder, .. } => {
                seen.covers(version) || *forwarder == Some(version.origin)
            }
        }
    }

    /// Whether the writer had certainly seen a change of the local node that is newer than all in its quarantine.
    fn saw_beyond_gap(&self, version: Version) -> bool {
        matches!(self.context, CausalContext::Stream { forwarder: None, gap_end: Some(end), received, .. }
            if version.origin == self.origins.here && end < version.timestamp && version.timestamp <= received)
    }

    /// Whether the writer of this local version had seen the change.
    fn was_seen_by(&self, version: Version) -> bool {
        if version.origin == self.own.origin {
            return self.own.timestamp <= version.timestamp;
        }
        // A local writer cannot have seen a change that arrives only now.
        version.origin != self.origins.here
            && seen_history::saw(
                version.origin,
                version.timestamp,
                self.own.origin,
                self.own.timestamp,
            )
    }

    /// All that the writer had seen is applied here, and a quarantine there cannot have kept it from the local row.
    fn complete(&self, row: Option<RowVersion>) -> bool {
        match &self.context {
            CausalContext::Copy { complete } => *complete,
            CausalContext::Stream {
                seen,
                forwarder,
                complete,
                gap_end,
                ahead,
                watermark,
                ..
            } => {
                forwarder.is_none()
                    && gap_end.is_none_or(|end| {
                        // An entry that stops at the gap hides changes of a third node which may not be here yet.
                        is_outside_gap(row, self.own.origin, *watermark, end)
                            && seen
                                .iter()
                                .all(|(origin, time)| origin == self.origins.here || time > end)
                    })
                    && !ahead
                    && *complete.get_or_init(|| {
                        seen.iter().all(|(origin, timestamp)| {
                            origin == self.origins.here || watermarks::reached(origin) >= timestamp
                        })
                    })
            }
        }
    }

    /// Whether it is beyond doubt that the writer had seen the row, and that all it had seen is here.
    fn certain(&self, row: Option<RowVersion>) -> bool {
        let CausalContext::Stream { seen, watermark, .. } = &self.context else {
            return true;
        };
        let saw = match row {
            // The changes of its own node arrive in order.
            Some(RowVersion::Known(version)) => {
                version.origin == self.own.origin
                    || seen.surely_covers(version, *watermark)
                    || self.saw_beyond_gap(version)
            }
            _ => true,
        };
        saw && seen.iter().all(|(origin, timestamp)| {
            origin == self.origins.here || watermarks::surely_reached(origin, timestamp)
        })
    }

    fn knowledge(&mut self, local_state: &LocalRowState, wants_complete: bool) -> CausalKnowledge {
        let (saw_row, row_saw) = match local_state.row {
            Some(RowVersion::Known(version)) => {
                let older = version > self.own;
                (
                    self.saw(version) || self.saw_beyond_gap(version),
                    older && self.was_seen_by(version),
                )
            }
            Some(RowVersion::NotAfter(bound)) => {
                let version = Version {
                    timestamp: bound,
                    origin: self.origins.here,
                };
                (bound <= self.watermark() || self.saw(version), false)
            }
            None => (false, false),
        };
        let tombstone = local_state.tombstone.map(|tombstone| tombstone.version);
        let complete = wants_complete && self.complete(local_state.row);
        CausalKnowledge {
            saw_row,
            saw_tombstone: tombstone.is_some_and(|tombstone| self.saw(tombstone)),
            row_saw,
            tombstone_saw: tombstone
                .is_some_and(|tombstone| tombstone > self.own && self.was_seen_by(tombstone)),
            complete,
            certain: complete && saw_row && self.certain(local_state.row),
            cluster_watermark: watermarks::cluster_watermark(),
            force_pruned: self.force_pruned(),
            skipped_until: tombstone_hints::skipped_until(self.relation),
        }
    }

    /// The time up to which tombstones that matter for the change were force-pruned.
    fn force_pruned(&self) -> PgTimestamp {
        let up_to = watermarks::force_pruned();
        let tables = || systable::with_ancestors(self.relation.into());
        if up_to == PgTimestamp::BEGIN || !tables().into_iter().any(watermarks::is_force_pruned) {
            return PgTimestamp::BEGIN;
        }
        if !self.rules.merges {
            return up_to;
        }
        // For merge columns it matters only whether the writer knew them, which its version vector shows.
        watermarks::force_pruned_unless(|origin, timestamp| {
            origin.is_some_and(|origin| match &self.context {
                CausalContext::Copy { .. } => true,
                _ if origin == self.own.origin => timestamp <= self.own.timestamp,
                CausalContext::Stream { seen, forwarder, .. } => {
                    seen.explicitly_covers(Version { timestamp, origin }) || *forwarder == Some(origin)
                }
            })
        })
    }

    /// The newest tombstone of the key that the writer knew. Earlier deletes of its own node are implied, and have
    /// arrived before. `own`: the step of the last delete in its own transaction.
    fn after(
        &self,
        found: LookupResult,
        tombstone: Option<Tombstone>,
        own: Option<u32>,
    ) -> Option<Tombstone> {
        let reported = self.prior.and_then(|prior| prior.after);
        let mine = match own {
            Some(step) => Some(Tombstone {
                version: self.own,
                step,
            }),
            None => tombstone.filter(|tombstone| {
                tombstone.version.origin == self.own.origin && tombstone.version < self.own
            }),
        };
        // Until this stream has reported its applied watermark, rely on its version vector. The node may omit
        // tombstones below the cluster watermark, which this node is still recomputing.
        let unreported = match &self.context {
            CausalContext::Stream { watermark, .. } => *watermark == PgTimestamp::BEGIN,
            // Tombstones that came with the copy have a recorded version.
            CausalContext::Copy { .. } => {
                matches!(found, LookupResult::Deleted(dead) | LookupResult::Reinserted(_, dead)
                if matches!(dead.newest.0, CommitInfo::Recorded { .. }))
            }
        };
        let foreign = tombstone.filter(|tombstone| tombstone.version.origin != self.own.origin);
        let applied = foreign.filter(|tombstone| unreported && self.saw(tombstone.version));
        let after = reported.max(mine).max(applied);
        // If that delete was applied here and its tombstone pruned, the local row is later than it, so use the local
        // tombstone instead. The same holds for a delete that predates this node's initial rows.
        let predates_subscription = matches!(self.context, CausalContext::Stream { predates_subscription, .. } if predates_subscription == after);
        match after {
            Some(known) if after > tombstone && (predates_subscription || self.was_here(known.version)) => {
                tombstone
            }
            after => after,
        }
    }

    /// Whether a delete without a tombstone was applied here. The cluster watermark cannot decide that: it starts again
    /// after a restart or a new subscription, while pruned tombstones stay pruned.
    fn was_here(&self, Version { timestamp, origin }: Version) -> bool {
        // The rows of a copy are not as far as the streams are.
        let by_streams = matches!(self.context, CausalContext::Stream { .. });
        by_streams && (origin == self.origins.here || watermarks::has_applied(origin, timestamp))
            || watermarks::may_be_force_pruned(origin, timestamp)
    }

    /// The time up to which the writer knew all deletes; or the forwarder, which sends the row generation that it had.
    fn watermark(&self) -> PgTimestamp {
        match &self.context {
            CausalContext::Stream { watermark, .. } => *watermark,
            CausalContext::Copy { .. } => PgTimestamp::BEGIN,
        }
    }

    fn local_state(&mut self, found: LookupResult) -> LocalRowState {
        match found {
            LookupResult::Missing => LocalRowState::default(),
            LookupResult::Row(commit) => LocalRowState {
                row: Some(self.version(commit)),
                tombstone: None,
            },
            LookupResult::Reinserted(row, tombstone) => LocalRowState {
                row: Some(self.version(row)),
                tombstone: Some(self.tombstone_of(tombstone.newest)),
            },
            LookupResult::Deleted(dead) => LocalRowState {
                row: None,
                tombstone: Some(self.tombstone_of(dead.newest)),
            },
        }
    }

    fn tombstone_of(&mut self, (commit, step): (CommitInfo, u32)) -> Tombstone {
        Tombstone::of(self.version(commit), step)
    }
}

impl ConflictResolver for StreamResolver<'_> {
    fn apply_context(&self) -> &ApplyContext {
        self.apply_context
    }

    fn resolve(&mut self, kind: ChangeKind, found: LookupResult, incomplete: bool) -> Outcome {
        let mut local_state = self.local_state(found);
        if let Err(doubt) = self.date(kind, found, &mut local_state) {
            return Outcome::Reject(doubt);
        }
        if let (CausalContext::Copy { .. }, Some(RowVersion::NotAfter(bound))) =
            (&self.context, &mut local_state.row)
        {
            // The change has already won against that row on the provider, however old it is.
            *bound = PgTimestamp::BEGIN;
        }
        let here = match (local_state.row, local_state.tombstone) {
            (Some(RowVersion::Known(version)), _) => Some(version),
            (None, Some(tombstone)) => Some(tombstone.version),
            _ => None,
        };
        match kind {
            ChangeKind::MoveAway => {
                self.left = here;
                self.left_older = here.is_none_or(|here| here < self.own);
            }
            _ => self.here = here,
        }
        if self.late() && dedup::is_superseded(self.dedup_action, self.own, local(found, local_state.row)) {
            return Outcome::Execute(nothing(&local_state, None));
        }
        if !self.keyed && !found.exists() && kind != ChangeKind::Insert {
            // Without a key, a missing row cannot be distinguished from a changed one.
            let kind = if kind.deletes() {
                ConflictType::DeleteMissing
            } else {
                ConflictType::UpdateMissing
            };
            return Outcome::Execute(nothing(&local_state, Some(kind)));
        }
        let own = match found {
            LookupResult::Deleted(dead) | LookupResult::Reinserted(_, dead) => match self.context {
                // A tombstone known only from a third node's pre-image has not been applied yet.
                CausalContext::Stream { .. } if !self.resumes(dead.newest.0) => dead.own,
                // The local transaction covers only a part of the remote one, or all that a table copy catches up on.
                _ => local_state
                    .tombstone
                    .filter(|tombstone| tombstone.version == self.own)
                    .map(|tombstone| tombstone.step)
                    .max(dead.own),
            },
            LookupResult::Missing | LookupResult::Row(_) => None,
        };
        self.step = match own {
            Some(step) if kind.deletes() => step.saturating_add(1),
            _ => 0,
        };
        let change = RemoteChange {
            kind,
            version: self.own,
            row_version: RowVersion::Known(self.own),
            step: self.step,
            after: self.after(found, local_state.tombstone, own),
            applied_watermark: self.watermark(),
            incomplete,
        };
        let change = match self.fetched {
            Some(FetchResult::Row(version)) if kind != ChangeKind::MoveAway => change.with_row(version),
            Some(FetchResult::Gone) if kind != ChangeKind::MoveAway => change.gone(),
            _ => change,
        };
        let known = self.knowledge(&local_state, incomplete || local_state.row.is_none());
        let outcome = resolve(&change, &local_state, &self.rules, &known);
        if let Outcome::Execute(plan) = &outcome {
            self.generation_start = plan
                .tombstone
                .max(local_state.tombstone)
                .filter(|tombstone| tombstone.version != self.own);
        }
        match (outcome, self.dedup_action) {
            // The conflict was reported at the first delivery.
            (
                Outcome::Execute(plan),
                dedup::DedupAction::Reapply | dedup::DedupAction::RecheckDelete | dedup::DedupAction::Skip,
            ) => Outcome::Execute(Plan {
                conflict: None,
                ..plan
            }),
            _ => outcome,
        }
    }

    fn follows(&mut self, commit: CommitInfo) -> bool {
        matches!(self.origins.version(commit), Some(RowVersion::Known(version))
            if version.timestamp < self.own.timestamp && self.saw(version))
    }

    fn unchanged_columns_match(&mut self, found: LookupResult) -> bool {
        let local_state = self.local_state(found);
        match local_state.row {
            // A fetch may have returned the transaction's final row at this key, which is a different row.
            Some(RowVersion::Known(version)) if version == self.own => self.unseen,
            // Changes of an ended row generation may have been skipped on either node; see `Change::gone`.
            Some(RowVersion::Known(_)) => !self.rules.merges && self.knowledge(&local_state, true).certain,
            _ => false,
        }
    }

    fn call_resolver(
        &mut self,
        target: &Target,
        kind: ConflictType,
        rows: ConflictRows,
    ) -> Result<(), ApplyError> {
        let text = |row: Vec<u8>| crate::pg::encoding::decode(&row);
        let local = ConflictSide {
            row: rows.local.map(text),
            version: self.here,
        };
        let remote = ConflictSide {
            // A delete has only the key.
            row: Some(text(rows.remote.unwrap_or(rows.key))),
            version: Some(self.own),
        };
        let answer = match target.resolvers.function(kind) {
            Some(function) => conflict_rules::call_resolver(function, kind, &local, &remote)
                .unwrap_or_else(|error| Some(error.to_string()))
                .unwrap_or_else(|| "NULL".to_owned()),
            None => "nothing".to_owned(),
        };
        let resolver = match answer.as_str() {
            "apply_remote" => Resolver::ApplyRemote,
            "keep_local" => Resolver::KeepLocal,
            other => {
                return Err(ApplyError::Resolver {
                    table: target.name.clone(),
                    conflict: kind.as_str(),
                    answer: other.to_owned(),
                });
            }
        };
        self.rules.resolvers.set(kind, resolver);
        Ok(())
    }

    fn pre_image(&self) -> Option<Prior<'_>> {
        self.prior
    }

    fn newest(&mut self, one: (CommitInfo, u32), other: (CommitInfo, u32)) -> (CommitInfo, u32) {
        // Of two entries for one delete, prefer that of the resumed transaction, then the one from a table copy.
        let mut rank = |entry: (CommitInfo, u32)| {
            (
                self.tombstone_of(entry),
                self.resumes(entry.0),
                matches!(entry.0, CommitInfo::Recorded { .. }),
            )
        };
        if rank(other) > rank(one) { other } else { one }
    }

    fn step(&self) -> u32 {
        self.step
    }

    fn generation_start(&self) -> Option<Tombstone> {
        self.generation_start
    }

    fn is_settled(&self) -> bool {
        self.is_settled
    }

    fn own_version(&self) -> Version {
        self.own
    }

    fn version_of(&mut self, commit: CommitInfo) -> RowVersion {
        self.has_undated_rival |=
            matches!(commit, CommitInfo::InDoubt { timestamp, .. } if timestamp >= self.own.timestamp.0);
        // This is a row with another key, which the same origin may have changed while this change was quarantined.
        self.origins
            .version(commit)
            .unwrap_or(RowVersion::Known(self.own))
    }

    fn resolve_unique(
        &mut self,
        kind: ChangeKind,
        (version, key): (RowVersion, &[u8]),
        conflicting: &[ConflictingRow],
    ) -> (Placement, Option<Conflict>) {
        // Rows that its own transaction wrote are in an intermediate state.
        let others = conflicting.iter().filter(|rival| !rival.own);
        let ranks = others
            .clone()
            .map(|rival| (rank_version(rival.version), rival.key.exact.as_slice()));
        let placement = placement(&(rank_version(version), key), ranks);
        let concurrent = others.clone().any(|rival| match rival.version {
            RowVersion::Known(other) => !(self.saw(other) || other > self.own && self.was_seen_by(other)),
            RowVersion::NotAfter(bound) => bound > self.watermark(),
        });
        if !concurrent
            || self.dedup_action != dedup::DedupAction::Apply && self.dedup_action != dedup::DedupAction::Late
        {
            return (placement, None);
        }
        self.here = others
            .filter_map(|rival| match rival.version {
                RowVersion::Known(version) => Some(version),
                RowVersion::NotAfter(_) => None,
            })
            .max();
        let conflict = unique_conflict_type(kind, conflicting.len()).map(|kind| Conflict {
            kind,
            resolution: match placement {
                Placement::InTable => Resolution::ApplyRemote,
                Placement::Parked => Resolution::KeepLocal,
            },
        });
        (placement, conflict)
    }

    fn report_conflict(&mut self, kind: ChangeKind, conflict: Conflict, rows: Option<ConflictRows>) {
        self.detected.push(DetectedConflict {
            conflict,
            rows,
            here: match kind {
                ChangeKind::MoveAway => self.left,
                _ => self.here,
            },
        });
    }
}

/// Whether the local row's last change is certainly not in the quarantine of `writer`, whose changes are newer than
/// `watermark` and no newer than `end`. A missing row may have been deleted by one of them.
fn is_outside_gap(row: Option<RowVersion>, writer: NodeId, watermark: PgTimestamp, end: PgTimestamp) -> bool {
    match row {
        Some(RowVersion::Known(version)) => {
            version.origin == writer || version.timestamp <= watermark || version.timestamp > end
        }
        Some(RowVersion::NotAfter(bound)) => bound <= watermark,
        None => false,
    }
}

fn local(found: LookupResult, row: Option<RowVersion>) -> LocalLookup {
    match (found, row) {
        (
            LookupResult::Row(CommitInfo::CurrentTransaction)
            | LookupResult::Reinserted(CommitInfo::CurrentTransaction, _),
            _,
        ) => LocalLookup::SameTransaction,
        (_, Some(RowVersion::Known(version))) => LocalLookup::Present(LocalRow { version }),
        _ => LocalLookup::Missing,
    }
}

fn nothing(local_state: &LocalRowState, conflict: Option<ConflictType>) -> Plan {
    Plan {
        write: WriteAction::Nothing,
        plain: Side::Local,
        merge_local: true,
        version: local_state.row,
        tombstone: None,
        conflict: conflict.map(|kind| Conflict {
            kind,
            resolution: Resolution::Skip,
        }),
    }
}
