//! The model applier: gathers the causal knowledge for a remote change, resolves it and executes the plan.

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::conflict::{
    CausalKnowledge, ChangeKind, ColumnAction, LocalRowState, MergeRule, Outcome, Plan, RemoteChange,
    RowVersion, Side, TableRules, Tombstone, WriteAction, greater, lesser, nullable_sum, resolve,
};

use super::history::World;
use super::join::copy_version;
use super::node::Candidate;
use super::{Breakage, Key, Row, RowStep, Step, Transaction, index_of, version};

impl World {
    /// Applies a transaction of node `from` on node `index`.
    pub(super) fn apply(&mut self, index: usize, from: usize, number: usize) {
        let Some(transaction) = self.logs.get(from).and_then(|log| log.get(number)).cloned() else {
            return;
        };
        for step in &transaction.steps {
            match step {
                Step::Row(step) => self.apply_row(index, from, number, &transaction, step),
                Step::Truncate => self.apply_truncate(index, from, number, &transaction),
            }
        }
        // Rows are unparked with this transaction or later. No random draw, so that seeds keep their histories.
        let unparks = transaction.version.timestamp.0 % 2 == 0;
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        if unparks {
            node.unpark(transaction.version);
        } else {
            node.park_losers();
        }
        if let Some(limit) = self.settings.tombstone_limit {
            node.limit_tombstones(limit);
        }
        let state = &mut node.state;
        let timestamp = transaction.version.timestamp.0;
        if let Some(progress) = state.progress.get_mut(from) {
            *progress = (*progress).max(number + 1);
        }
        for (index, value) in [
            (&mut state.applied, timestamp),
            (&mut state.applied_until, timestamp),
            (&mut state.reported_watermarks, transaction.applied_watermark),
        ] {
            if let Some(known) = index.get_mut(from) {
                *known = value.max(*known);
            }
        }
        state.floor = state.floor.max(timestamp);
    }

    /// A TRUNCATE deletes older rows; newer rows and rows of a later generation stay.
    fn apply_truncate(&mut self, index: usize, from: usize, number: usize, transaction: &Transaction) {
        let tombstone = Tombstone {
            version: transaction.version,
            step: 0,
        };
        let keys = self.nodes.get(index).map(|node| node.keys()).unwrap_or_default();
        for key in keys {
            if self.broken == Breakage::TruncateTakesAll {
                if let Some(node) = self.nodes.get_mut(index) {
                    node.remove(key);
                }
                continue;
            }
            let step = RowStep {
                key,
                kind: ChangeKind::Delete,
                step: 0,
                after: None,
                true_after: None,
                new: Row {
                    plain: 0,
                    large: 0,
                    unique: [None; 2],
                    count: None,
                    bound: None,
                },
                old_count: None,
                unchanged: false,
            };
            self.apply_row(index, from, number, transaction, &step);
        }
        if let Some(node) = self.nodes.get_mut(index) {
            node.truncate(tombstone, self.settings.keys);
        }
    }

    fn apply_row(
        &mut self,
        index: usize,
        from: usize,
        number: usize,
        transaction: &Transaction,
        step: &RowStep,
    ) {
        let Some(node) = self.nodes.get(index) else { return };
        let rules = TableRules {
            merges: self.settings.merges.is_some(),
            ..TableRules::default()
        };
        let mut change = RemoteChange {
            kind: step.kind,
            version: transaction.version,
            row_version: RowVersion::Known(transaction.version),
            step: step.step,
            after: step.after,
            applied_watermark: PgTimestamp(transaction.applied_watermark),
            incomplete: step.unchanged,
        };
        let local_state = self.local_state(index, step.key, transaction.version);
        let known = self.knowledge(index, from, number, transaction, &local_state);
        if self.broken == Breakage::OneGeneration && !step.kind.deletes() {
            change.after = local_state.tombstone;
        }
        let local = node.candidate(step.key);
        // The applier takes a copied row without a version for one that every writer has seen.
        if local_state.row == Some(RowVersion::Known(copy_version()))
            && let Some(omitted) = self.newcomer.as_ref().and_then(|it| it.omitted.get(&step.key))
            && !transaction.saw(*omitted)
        {
            self.hidden_conflicts += 1;
        }
        let mut remote_row = Candidate {
            row: step.new.clone(),
            version: RowVersion::Known(transaction.version),
            null_in_newest: step.new.count.is_none(),
        };
        let mut outcome = resolve(&change, &local_state, &rules, &known);
        if outcome == Outcome::NeedRow {
            self.fetched += 1;
            let provider = self.nodes.get(from);
            match provider.and_then(|node| node.candidate(step.key)) {
                Some(row) => {
                    change = change.with_row(row.version);
                    remote_row = row;
                }
                None => {
                    change = change.gone();
                    let deleted_by = provider.map_or(i64::MIN, |node| node.state.floor);
                    if let Some(node) = self.nodes.get_mut(index) {
                        node.state.skipped_until = node.state.skipped_until.max(deleted_by);
                    }
                }
            }
            // Later local writes have seen the fetched row.
            let learned = change.row_version.timestamp().0;
            if let Some(node) = self.nodes.get_mut(index)
                && self.broken != Breakage::FetchNotAnnounced
            {
                node.state.fetched_until = node.state.fetched_until.max(learned);
            }
            if let Some(node) = self.nodes.get_mut(index)
                && self.broken != Breakage::FetchBelowFloor
            {
                node.state.floor = node.state.floor.max(learned);
            }
            outcome = resolve(&change, &local_state, &rules, &known);
        }
        match outcome {
            Outcome::Execute(plan) => {
                if let Some(conflict) = plan.conflict {
                    self.conflicts.push((conflict.kind, conflict.resolution));
                }
                self.execute_plan(index, &change, step, plan, local, remote_row);
            }
            Outcome::Reject(_) | Outcome::NeedRow | Outcome::CallResolver(_) => self.quarantined += 1,
        }
    }

    /// The local state of a key, as it is passed to the rule.
    fn local_state(&self, index: usize, key: Key, remote: Version) -> LocalRowState {
        let Some(node) = self.nodes.get(index) else {
            return LocalRowState::default();
        };
        let mut local_state = node.local_state(key);
        local_state.row = local_state.row.map(|row| match (row, self.broken) {
            (RowVersion::Known(local), Breakage::TieByNode)
                if local.timestamp == remote.timestamp && local.origin != remote.origin =>
            {
                RowVersion::Known(version(local.timestamp.0, pg_ha_model::NodeId::MAX))
            }
            (RowVersion::Known(local), Breakage::LastArrivalWins) if local.origin != remote.origin => {
                RowVersion::Known(version(i64::MIN, local.origin))
            }
            (RowVersion::NotAfter(_), Breakage::FrozenIsNewest) => {
                RowVersion::Known(version(i64::MAX, pg_ha_model::NodeId::MAX))
            }
            _ => row,
        });
        local_state
    }

    /// Which versions each writer had seen. A server knows this from its streams; the model reads the logs.
    fn knowledge(
        &self,
        index: usize,
        from: usize,
        number: usize,
        transaction: &Transaction,
        local_state: &LocalRowState,
    ) -> CausalKnowledge {
        let saw = |version: Version| version == copy_version() || transaction.saw(version);
        let seen_by = |version: Version| {
            self.written(version)
                .and_then(|writer| writer.seen.get(from))
                .is_some_and(|seen| *seen > number)
        };
        let node = self.nodes.get(index);
        let complete = node.is_some_and(|node| {
            let progress = node.state.progress.iter().enumerate();
            let seen = transaction.seen.iter();
            progress
                .zip(seen)
                .all(|((origin, here), provider)| origin == from || here >= provider)
                && node.has_all_but(from) >= transaction.fetched_until
        });
        let (saw_row, row_saw) = match local_state.row {
            Some(RowVersion::Known(version)) => (saw(version), seen_by(version)),
            Some(RowVersion::NotAfter(bound)) => (bound.0 <= transaction.applied_watermark, false),
            None => (false, false),
        };
        let tombstone = local_state.tombstone.map(|tombstone| tombstone.version);
        CausalKnowledge {
            saw_row,
            saw_tombstone: tombstone.is_some_and(saw),
            row_saw,
            tombstone_saw: tombstone.is_some_and(seen_by),
            complete: complete || self.broken == Breakage::UnchangedFromAnywhere,
            // Its logs are in the order of their times, and progress is counted in transactions.
            certain: true,
            cluster_watermark: PgTimestamp(node.map_or(i64::MIN, |node| node.cluster_watermark())),
            force_pruned: PgTimestamp(node.map_or(i64::MIN, |node| node.state.force_pruned)),
            skipped_until: PgTimestamp(node.map_or(i64::MIN, |node| node.state.skipped_until)),
        }
    }

    /// The transaction of a version.
    fn written(&self, version: Version) -> Option<&Transaction> {
        let log = self.logs.get(index_of(version.origin))?;
        let index = log
            .binary_search_by_key(&version.timestamp, |transaction| transaction.version.timestamp)
            .ok()?;
        log.get(index)
    }

    fn execute_plan(
        &mut self,
        index: usize,
        change: &RemoteChange,
        step: &RowStep,
        plan: Plan,
        local: Option<Candidate>,
        remote_row: Candidate,
    ) {
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        let is_plain = self.settings.merges.is_none() || self.broken == Breakage::SkipsWithMergeColumns;
        let is_settled = is_plain
            && step.kind == ChangeKind::Delete
            && !node.has_parked()
            && node.is_settled(change.version);
        match plan.write {
            WriteAction::Nothing => {}
            WriteAction::Delete => node.remove(step.key),
            WriteAction::Insert | WriteAction::Update => {
                if plan.plain == Side::Local && self.broken == Breakage::LosersNotMerged {
                    return;
                }
                let candidate = build_row(
                    change,
                    step,
                    plan,
                    local.as_ref(),
                    &remote_row,
                    self.settings.merges,
                    self.broken,
                );
                node.put(step.key, candidate, change.version);
            }
        }
        match plan.tombstone {
            Some(tombstone) if is_settled => {
                node.note_delete(step.key, tombstone);
                self.skipped_tombstones += 1;
            }
            Some(tombstone) => node.record_tombstone(step.key, tombstone),
            None => {}
        }
    }
}

/// The row that a plan makes.
fn build_row(
    change: &RemoteChange,
    step: &RowStep,
    plan: Plan,
    local: Option<&Candidate>,
    remote_row: &Candidate,
    merges: Option<MergeRule>,
    broken: Breakage,
) -> Candidate {
    let here = local.unwrap_or(remote_row);
    let plain = if plan.plain == Side::Remote {
        remote_row
    } else {
        here
    };
    let large = if change.incomplete {
        here.row.large
    } else {
        plain.row.large
    };
    let null_in_newest = plain.null_in_newest && broken != Breakage::NoNull;
    let number =
        |rule, here: Option<i64>, remote_row: Option<i64>, new: Option<i64>, old: Option<i64>| match plan
            .column_action(change.kind, rule)
        {
            ColumnAction::Remote if rule == MergeRule::LastUpdate => remote_row,
            ColumnAction::Remote => new,
            ColumnAction::Local => here,
            ColumnAction::Sum { local, minus_old } => {
                let zero = |value: Option<i64>, counts| value.filter(|_| counts).unwrap_or(0);
                let sum = zero(here, local) + zero(new, true) - zero(old, minus_old);
                nullable_sum(sum, sum == 0, null_in_newest)
            }
            ColumnAction::Greater => greater(here, new),
            ColumnAction::Lesser => lesser(here, new),
        };
    let count_rule = merges.map_or(MergeRule::LastUpdate, |_| MergeRule::Delta);
    let bound_rule = merges.unwrap_or_default();
    let new = &step.new;
    Candidate {
        row: Row {
            plain: plain.row.plain,
            large,
            unique: plain.row.unique,
            count: number(
                count_rule,
                here.row.count,
                remote_row.row.count,
                new.count,
                step.old_count,
            ),
            bound: number(bound_rule, here.row.bound, remote_row.row.bound, new.bound, None),
        },
        version: plan.version.unwrap_or(RowVersion::Known(change.version)),
        null_in_newest,
    }
}
