//! Conflict resolution in the applier: derives row versions and the writer's causal context, and calls the pure rules.

use std::cell::OnceCell;
use std::collections::HashMap;

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::{
    Conflict, ConflictType, Local, LocalRow, Resolution, SeenVersions, Version,
};
use pg_ha_replication::conflict::{
    Change, Death, Kind, Knowledge, Outcome, Placement, Plan, Resolver, RowVersion, Rules, Standing, Whose,
    Write, place, ranked, report, resolve,
};
use pg_ha_replication::origin::dedup;
use pg_ha_replication::protocol::codec::Prior;

use super::conflict::json::Rows;
use super::exec::target::{Key, Target};
use super::exec::unique_conflict::Rival;
use super::exec::{ApplyError, Found, Judge, Stamp};
use crate::logical::catalog::conflict_rules::{self, Side};
use crate::logical::catalog::origins;
use crate::pg::origin::{Origin, oldest_commit_time};
use crate::shmem::{seen_history, tombstone_hints, watermarks};

/// A cache of the nodes that the server's replication origin ids stand for.
pub(crate) struct Origins {
    here: NodeId,
    known: HashMap<u16, NodeId>,
}

impl Origins {
    pub(crate) fn new(here: NodeId) -> Origins {
        Origins {
            here,
            known: HashMap::new(),
        }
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

impl Origins {
    /// The row version for this commit information; None for the open transaction's own rows.
    pub(crate) fn version(&mut self, stamp: Stamp) -> Option<RowVersion> {
        Some(match stamp {
            Stamp::Own => return None,
            Stamp::Transaction {
                timestamp: Some(timestamp),
                origin,
            } => RowVersion::Known(Version {
                timestamp: PgTimestamp(timestamp),
                origin: self.node(origin),
            }),
            Stamp::Transaction { timestamp: None, .. } => {
                RowVersion::NotAfter(PgTimestamp(oldest_commit_time()))
            }
            Stamp::True { timestamp, node } => RowVersion::Known(Version {
                timestamp: PgTimestamp(timestamp),
                origin: NodeId::new(u32::from(node)).unwrap_or(self.here),
            }),
            Stamp::NotAfter { timestamp } => RowVersion::NotAfter(PgTimestamp(timestamp)),
        })
    }
}

/// The changes that the writer of a transaction had seen.
pub(crate) enum Witness<'w> {
    /// Everything in the local table, which is a copy of the writer's.
    Copy {
        /// And nothing else: its node has applied no changes of others since.
        complete: bool,
    },
    /// The state that its node's stream reported.
    Stream {
        seen: &'w SeenVersions,
        /// The forwarding node, if it is not the origin. `seen` then describes that node, not the writer.
        forwarder: Option<NodeId>,
        /// Whether everything that it had seen is applied here. Computed on first use.
        complete: &'w OnceCell<bool>,
        /// Its node has quarantined changes, so it may lack some that it reports as seen.
        gaps: bool,
        /// Its node has fetched rows that are newer than what is applied here from the other providers.
        ahead: bool,
        /// It was quarantined here or upstream, so later changes of its origin may have been applied before it.
        out_of_turn: bool,
        /// The applied watermark of its node.
        settled: PgTimestamp,
        /// The tombstone in the change's pre-image, if it predates this node's subscriptions and will never arrive.
        bygone: Option<Death>,
        /// Set for a retry: earlier changes of its transaction may have been committed without it, under this origin.
        /// (Changes of the transaction that other paths delivered may also be later ones.)
        resumes: Option<Origin>,
    },
}

/// The result of fetching a row from the provider.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Answer {
    /// The row as it is there now, with its true version.
    Row(RowVersion),
    /// The row no longer exists.
    Gone,
}

/// A conflict detected for a change.
pub(super) struct Met {
    pub(crate) conflict: Conflict,
    pub(crate) rows: Option<Rows>,
    /// The version of the local row or tombstone, if known.
    pub(crate) here: Option<Version>,
}

/// Resolves the conflicts of one change.
pub(crate) struct Judging<'j> {
    /// The version of the change's transaction.
    own: Version,
    verdict: dedup::Verdict,
    rules: Rules,
    /// The table, and whether its rows have a key.
    relation: u32,
    keyed: bool,
    witness: Witness<'j>,
    prior: Option<Prior<'j>>,
    origins: &'j mut Origins,
    answer: Option<Answer>,
    /// The local version at the key. `left` is the one at the old key of a key change.
    here: Option<Version>,
    /// The step of the last resolved delete: its number among the transaction's deletes of that key.
    step: u32,
    /// See [`ConflictResolver::generation_start`].
    life: Option<Death>,
    left: Option<Version>,
    /// Whether the local version at the old key of a key change is older than the change's transaction.
    left_older: bool,
    /// The transaction is not visible on the provider yet, so no fetched row includes its changes.
    pub(super) unseen: bool,
    met: Vec<Met>,
}

impl<'j> Judging<'j> {
    pub(crate) fn new(
        own: Version,
        verdict: dedup::Verdict,
        target: &Target,
        witness: Witness<'j>,
        origins: &'j mut Origins,
    ) -> Judging<'j> {
        Judging {
            own,
            verdict,
            rules: Rules {
                merges: !target.merges.is_empty(),
                resolvers: target.resolvers.resolvers(),
            },
            relation: target.oid.to_u32(),
            keyed: !matches!(target.key, Key::Full),
            witness,
            prior: None,
            origins,
            answer: None,
            here: None,
            step: 0,
            life: None,
            left: None,
            left_older: false,
            unseen: false,
            met: Vec::new(),
        }
    }

    /// For a key change: whether the row was at the old key before the transaction. A row that the transaction itself
    /// put there is here, unless a newer one is.
    pub(super) fn moves_an_older_row(&self) -> bool {
        self.left_older
    }

    /// Adds the change's pre-image.
    pub(crate) fn knowing(mut self, prior: Option<Prior<'j>>) -> Judging<'j> {
        self.prior = prior;
        self
    }

    /// Sets the fetched row, and discards the conflicts that were detected without it.
    pub(crate) fn answered(&mut self, answer: Answer) {
        self.answer = Some(answer);
        self.met.clear();
    }

    /// The detected conflicts.
    pub(super) fn into_met(self) -> Vec<Met> {
        self.met
    }

    fn late(&self) -> bool {
        self.verdict != dedup::Verdict::Apply
    }

    /// Whether a commit has the origin under which the rest of a retried transaction was committed.
    fn resumes(&self, stamp: Stamp) -> bool {
        matches!((&self.witness, stamp), (Witness::Stream { resumes: Some(way), .. }, Stamp::Transaction { origin, .. })
            if way.0 == origin)
    }

    /// The row version for this commit information.
    fn version(&mut self, stamp: Stamp) -> RowVersion {
        let Some(version) = self.origins.version(stamp) else {
            return RowVersion::Known(self.own);
        };
        // A change that arrives in its origin's order but is older than that origin's row means that the clock there
        // stepped back. It still supersedes the row.
        if let (Stamp::Transaction { .. }, RowVersion::Known(version)) = (stamp, version)
            && version.origin == self.own.origin
            && version > self.own
            && !self.late()
            && !matches!(
                self.witness,
                Witness::Stream {
                    out_of_turn: true,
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
        match &self.witness {
            Witness::Copy { .. } => true,
            Witness::Stream { seen, forwarder, .. } => {
                seen.covers(version) || *forwarder == Some(version.origin)
            }
        }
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

    /// All that the writer had seen is applied here.
    fn complete(&self) -> bool {
        match &self.witness {
            Witness::Copy { complete } => *complete,
            Witness::Stream {
                seen,
                forwarder,
                complete,
                gaps,
                ahead,
                ..
            } => {
                forwarder.is_none()
                    && !gaps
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
        let Witness::Stream { seen, .. } = &self.witness else {
            return true;
        };
        let saw = match row {
            // The changes of its own node arrive in order.
            Some(RowVersion::Known(version)) => {
                version.origin == self.own.origin || seen.surely_covers(version)
            }
            _ => true,
        };
        saw && seen.iter().all(|(origin, timestamp)| {
            origin == self.origins.here || watermarks::surely_reached(origin, timestamp)
        })
    }

    fn knowledge(&mut self, standing: &Standing, wants_complete: bool) -> Knowledge {
        let (saw_row, row_saw) = match standing.row {
            Some(RowVersion::Known(version)) => {
                let older = version > self.own;
                (self.saw(version), older && self.was_seen_by(version))
            }
            Some(RowVersion::NotAfter(bound)) => {
                let version = Version {
                    timestamp: bound,
                    origin: self.origins.here,
                };
                (bound <= self.settled() || self.saw(version), false)
            }
            None => (false, false),
        };
        let death = standing.death.map(|death| death.version);
        let complete = wants_complete && self.complete();
        Knowledge {
            saw_row,
            saw_death: death.is_some_and(|death| self.saw(death)),
            row_saw,
            death_saw: death.is_some_and(|death| death > self.own && self.was_seen_by(death)),
            complete,
            certain: complete && saw_row && self.certain(standing.row),
            acknowledged: watermarks::acknowledged(),
            forgotten: self.forgotten(),
            left_out: tombstone_hints::left_out(self.relation),
        }
    }

    /// The time up to which tombstones that matter for the change were force-pruned.
    fn forgotten(&self) -> PgTimestamp {
        if !self.rules.merges {
            return watermarks::forgotten();
        }
        // For merge columns it matters only whether the writer knew them, which its version vector shows.
        watermarks::forgotten_unless(|origin, timestamp| {
            origin.is_some_and(|origin| match &self.witness {
                Witness::Copy { .. } => true,
                _ if origin == self.own.origin => timestamp <= self.own.timestamp,
                Witness::Stream { seen, forwarder, .. } => {
                    seen.was_told(Version { timestamp, origin }) || *forwarder == Some(origin)
                }
            })
        })
    }

    /// The newest tombstone of the key that the writer knew. Earlier deletes of its own node are implied, and have
    /// arrived before. `own`: the step of the last delete in its own transaction.
    fn after(&self, found: Found, death: Option<Death>, own: Option<u32>) -> Option<Death> {
        let told = self.prior.and_then(|prior| prior.after);
        let mine = match own {
            Some(step) => Some(Death {
                version: self.own,
                step,
            }),
            None => death.filter(|death| death.version.origin == self.own.origin && death.version < self.own),
        };
        // Until this stream has reported its applied watermark, rely on its version vector. The node may omit
        // tombstones below the cluster watermark, which this node is still recomputing.
        let untold = match &self.witness {
            Witness::Stream { settled, .. } => *settled == PgTimestamp::BEGIN,
            // Tombstones that came with the copy have a recorded version.
            Witness::Copy { .. } => matches!(found, Found::Deleted(dead) | Found::Reborn(_, dead)
                if matches!(dead.newest.0, Stamp::True { .. })),
        };
        let foreign = death.filter(|death| death.version.origin != self.own.origin);
        let applied = foreign.filter(|death| untold && self.saw(death.version));
        let after = told.max(mine).max(applied);
        // If that delete was applied here and its tombstone pruned, the local row is later than it, so use the local
        // tombstone instead. The same holds for a delete that predates this node's initial rows.
        let bygone = matches!(self.witness, Witness::Stream { bygone, .. } if bygone == after);
        match after {
            Some(known) if after > death && (bygone || self.was_here(known.version)) => death,
            after => after,
        }
    }

    /// Whether a delete without a tombstone was applied here. The cluster watermark cannot decide that: it starts again
    /// after a restart or a new subscription, while pruned tombstones stay pruned.
    fn was_here(&self, Version { timestamp, origin }: Version) -> bool {
        // The rows of a copy are not as far as the streams are.
        let by_streams = matches!(self.witness, Witness::Stream { .. });
        by_streams && (origin == self.origins.here || watermarks::has_applied(origin, timestamp))
            || watermarks::may_be_forgotten(origin, timestamp)
    }

    /// The time up to which the writer knew all deletes; or the forwarder, which sends the row generation that it had.
    fn settled(&self) -> PgTimestamp {
        match &self.witness {
            Witness::Stream { settled, .. } => *settled,
            Witness::Copy { .. } => PgTimestamp::BEGIN,
        }
    }

    fn standing(&mut self, found: Found) -> Standing {
        match found {
            Found::Missing => Standing::default(),
            Found::Row(stamp) => Standing {
                row: Some(self.version(stamp)),
                death: None,
            },
            Found::Reborn(row, death) => Standing {
                row: Some(self.version(row)),
                death: Some(self.death(death.newest)),
            },
            Found::Deleted(dead) => Standing {
                row: None,
                death: Some(self.death(dead.newest)),
            },
        }
    }

    fn death(&mut self, (stamp, step): (Stamp, u32)) -> Death {
        Death {
            version: match self.version(stamp) {
                RowVersion::Known(version) => version,
                RowVersion::NotAfter(bound) => Version {
                    timestamp: bound,
                    origin: NodeId::MAX,
                },
            },
            step,
        }
    }
}

impl Judge for Judging<'_> {
    fn judge(&mut self, kind: Kind, found: Found, incomplete: bool) -> Outcome {
        let mut standing = self.standing(found);
        if let (Witness::Copy { .. }, Some(RowVersion::NotAfter(bound))) = (&self.witness, &mut standing.row)
        {
            // The change has already won against that row on the provider, however old it is.
            *bound = PgTimestamp::BEGIN;
        }
        let here = match (standing.row, standing.death) {
            (Some(RowVersion::Known(version)), _) => Some(version),
            (None, Some(death)) => Some(death.version),
            _ => None,
        };
        match kind {
            Kind::MoveAway => {
                self.left = here;
                self.left_older = here.is_none_or(|here| here < self.own);
            }
            _ => self.here = here,
        }
        if self.late() && dedup::overtaken(self.verdict, self.own, local(found, standing.row)) {
            return Outcome::Do(nothing(&standing, None));
        }
        if !self.keyed && !found.stands() && kind != Kind::Insert {
            // Without a key, a missing row cannot be distinguished from a changed one.
            let kind = if kind.deletes() {
                ConflictType::DeleteMissing
            } else {
                ConflictType::UpdateMissing
            };
            return Outcome::Do(nothing(&standing, Some(kind)));
        }
        let own = match found {
            Found::Deleted(dead) | Found::Reborn(_, dead) => match self.witness {
                // A tombstone known only from a third node's pre-image has not been applied yet.
                Witness::Stream { .. } if !self.resumes(dead.newest.0) => dead.own,
                // The local transaction covers only a part of the remote one, or all that a table copy catches up on.
                _ => standing
                    .death
                    .filter(|death| death.version == self.own)
                    .map(|death| death.step)
                    .max(dead.own),
            },
            Found::Missing | Found::Row(_) => None,
        };
        self.step = match own {
            Some(step) if kind.deletes() => step.saturating_add(1),
            _ => 0,
        };
        let change = Change {
            kind,
            version: self.own,
            row_version: RowVersion::Known(self.own),
            step: self.step,
            after: self.after(found, standing.death, own),
            settled: self.settled(),
            incomplete,
        };
        let change = match self.answer {
            Some(Answer::Row(version)) if kind != Kind::MoveAway => change.with_row(version),
            Some(Answer::Gone) if kind != Kind::MoveAway => change.gone(),
            _ => change,
        };
        let known = self.knowledge(&standing, incomplete || standing.row.is_none());
        let outcome = resolve(&change, &standing, &self.rules, &known);
        if let Outcome::Do(plan) = &outcome {
            self.life = plan
                .death
                .max(standing.death)
                .filter(|death| death.version != self.own);
        }
        match (outcome, self.verdict) {
            // The conflict was reported at the first delivery.
            (Outcome::Do(plan), dedup::Verdict::Again | dedup::Verdict::Remains | dedup::Verdict::Skip) => {
                Outcome::Do(Plan {
                    conflict: None,
                    ..plan
                })
            }
            _ => outcome,
        }
    }

    fn follows(&mut self, stamp: Stamp) -> bool {
        matches!(self.origins.version(stamp), Some(RowVersion::Known(version))
            if version.timestamp < self.own.timestamp && self.saw(version))
    }

    fn same_before(&mut self, found: Found) -> bool {
        let standing = self.standing(found);
        match standing.row {
            // A fetch may have returned the transaction's final row at this key, which is a different row.
            Some(RowVersion::Known(version)) if version == self.own => self.unseen,
            // Changes of an ended row generation may have been skipped on either node; see `Change::gone`.
            Some(RowVersion::Known(_)) => !self.rules.merges && self.knowledge(&standing, true).certain,
            _ => false,
        }
    }

    fn ask(&mut self, target: &Target, kind: ConflictType, rows: Rows) -> Result<(), ApplyError> {
        let text = |row: Vec<u8>| crate::pg::encoding::decode(&row);
        let local = Side {
            row: rows.local.map(text),
            version: self.here,
        };
        let remote = Side {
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

    fn prior(&self) -> Option<Prior<'_>> {
        self.prior
    }

    fn newest(&mut self, one: (Stamp, u32), other: (Stamp, u32)) -> (Stamp, u32) {
        // Of two entries for one delete, prefer that of the resumed transaction, then the one from a table copy.
        let mut rank = |entry: (Stamp, u32)| {
            (
                self.death(entry),
                self.resumes(entry.0),
                matches!(entry.0, Stamp::True { .. }),
            )
        };
        if rank(other) > rank(one) { other } else { one }
    }

    fn step(&self) -> u32 {
        self.step
    }

    fn life(&self) -> Option<Death> {
        self.life
    }

    fn own(&self) -> Version {
        self.own
    }

    fn version_of(&mut self, stamp: Stamp) -> RowVersion {
        // This is a row with another key, which the same origin may have changed while this change was quarantined.
        self.origins.version(stamp).unwrap_or(RowVersion::Known(self.own))
    }

    fn place(
        &mut self,
        kind: Kind,
        (version, key): (RowVersion, &[u8]),
        rivals: &[Rival],
    ) -> (Placement, Option<Conflict>) {
        // Rows that its own transaction wrote are in an intermediate state.
        let others = rivals.iter().filter(|rival| !rival.own);
        let ranks = others
            .clone()
            .map(|rival| (ranked(rival.version), rival.key.exact.as_slice()));
        let placement = place(&(ranked(version), key), ranks);
        let concurrent = others.clone().any(|rival| match rival.version {
            RowVersion::Known(other) => !(self.saw(other) || other > self.own && self.was_seen_by(other)),
            RowVersion::NotAfter(bound) => bound > self.settled(),
        });
        if !concurrent || self.verdict != dedup::Verdict::Apply && self.verdict != dedup::Verdict::Late {
            return (placement, None);
        }
        self.here = others
            .filter_map(|rival| match rival.version {
                RowVersion::Known(version) => Some(version),
                RowVersion::NotAfter(_) => None,
            })
            .max();
        let conflict = report(kind, rivals.len()).map(|kind| Conflict {
            kind,
            resolution: match placement {
                Placement::Stands => Resolution::ApplyRemote,
                Placement::Waits => Resolution::KeepLocal,
            },
        });
        (placement, conflict)
    }

    fn met(&mut self, kind: Kind, conflict: Conflict, rows: Option<Rows>) {
        self.met.push(Met {
            conflict,
            rows,
            here: match kind {
                Kind::MoveAway => self.left,
                _ => self.here,
            },
        });
    }
}

fn local(found: Found, row: Option<RowVersion>) -> Local {
    match (found, row) {
        (Found::Row(Stamp::Own) | Found::Reborn(Stamp::Own, _), _) => Local::SameTransaction,
        (_, Some(RowVersion::Known(version))) => Local::Present(LocalRow { version }),
        _ => Local::Missing,
    }
}

fn nothing(standing: &Standing, conflict: Option<ConflictType>) -> Plan {
    Plan {
        write: Write::Nothing,
        plain: Whose::Local,
        merge_local: true,
        version: standing.row,
        death: None,
        conflict: conflict.map(|kind| Conflict {
            kind,
            resolution: Resolution::Skip,
        }),
    }
}
