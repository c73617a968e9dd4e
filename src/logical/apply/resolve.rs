//! Judging a change: what was found becomes versions, what the stream told becomes knowledge, and the rule decides.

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

/// The nodes that the server's origin numbers stand for, as far as they were met.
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

    /// What was written without an origin, or with one that is not ours, is the local group's.
    fn node(&mut self, origin: u16) -> NodeId {
        if origin == 0 {
            return self.here;
        }
        if let Some(node) = self.known.get(&origin) {
            return *node;
        }
        // What is not ours now may be later: numbers of dropped origins are used again.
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
    /// The version of what a stamp is on; None: the open transaction's own.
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

/// What the writer of a transaction had seen.
pub(crate) enum Witness<'w> {
    /// Everything that is here: it is a copy of the writer's table.
    Copy {
        /// And nothing else: its node has applied no changes of others since.
        complete: bool,
    },
    /// What its node's stream told.
    Stream {
        seen: &'w SeenVersions,
        /// The node that passed it on, where that is not its origin. What the writer had seen is not known then, but what
        /// that node had.
        forwarder: Option<NodeId>,
        /// Whether all that it had seen is applied here, once that was asked.
        complete: &'w OnceCell<bool>,
        /// Its node has changes in quarantine, so that it may lack some of what it tells as seen.
        gaps: bool,
        /// By what it had asked for it was ahead of what is here of all others.
        ahead: bool,
        /// It had been set aside, here or on its way: later changes of its origin may have come before it.
        out_of_turn: bool,
        /// Up to when its node had everything of everybody.
        settled: PgTimestamp,
        /// The delete that the change tells of, if that is from before this node's time and never comes.
        bygone: Option<Death>,
        /// It is retried, and what came before it in its transaction may have been committed without it, under this
        /// origin. (What other ways have brought of the transaction may as well come after it.)
        resumes: Option<Origin>,
    },
}

/// What the provider said of a row that it was asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Answer {
    /// The row as it is there now, with its true version.
    Row(RowVersion),
    /// There is none any more.
    Gone,
}

/// A conflict that a change met.
pub(super) struct Met {
    pub(crate) conflict: Conflict,
    pub(crate) rows: Option<Rows>,
    /// The version of what was here, the row or its delete, as far as it is known.
    pub(crate) here: Option<Version>,
}

/// Judges one change.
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
    /// What was here: at the key, and at the one that a changed key leaves.
    here: Option<Version>,
    /// Which delete of its key in its transaction it is that was judged last.
    step: u32,
    /// See [`Judge::life`].
    life: Option<Death>,
    left: Option<Version>,
    /// Whether what was at the key that a changed key leaves is older than the change's transaction.
    left_older: bool,
    /// Sessions of the provider do not see the transaction yet: no answer has shown anything of it.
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

    /// Whether the change's transaction found the row that it gives another key at the old one, rather than having put it
    /// there: what it puts there is here, unless something newer is.
    pub(super) fn moves_an_older_row(&self) -> bool {
        self.left_older
    }

    /// What the writer told besides.
    pub(crate) fn knowing(mut self, prior: Option<Prior<'j>>) -> Judging<'j> {
        self.prior = prior;
        self
    }

    /// What the provider said, which counts from now on.
    pub(crate) fn answered(&mut self, answer: Answer) {
        self.answer = Some(answer);
        self.met.clear();
    }

    /// The conflicts that were met.
    pub(super) fn into_met(self) -> Vec<Met> {
        self.met
    }

    fn late(&self) -> bool {
        self.verdict != dedup::Verdict::Apply
    }

    /// Whether a stamp is of the way on which the rest of a retried transaction was committed.
    fn resumes(&self, stamp: Stamp) -> bool {
        matches!((&self.witness, stamp), (Witness::Stream { resumes: Some(way), .. }, Stamp::Transaction { origin, .. })
            if way.0 == origin)
    }

    /// The version of what a stamp is on.
    fn version(&mut self, stamp: Stamp) -> RowVersion {
        let Some(version) = self.origins.version(stamp) else {
            return RowVersion::Known(self.own);
        };
        // Where it comes in the order of its origin and is the older all the same, the clock there stepped back, and it
        // continues what it finds.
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

    /// Whether the writer of what is here had seen the change.
    fn was_seen_by(&self, version: Version) -> bool {
        if version.origin == self.own.origin {
            return self.own.timestamp <= version.timestamp;
        }
        // What is written here had not seen what arrives only now.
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
            // Its own node's changes have come in their order.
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

    /// Up to when deletes were forgotten too early that matter for the change.
    fn forgotten(&self) -> PgTimestamp {
        if !self.rules.merges {
            return watermarks::forgotten();
        }
        // Here it matters whether the writer knew them, and beside what everybody had it told how far it was with each.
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

    /// The newest delete of the key that the writer knew. What its own node had deleted before, it knew without saying so,
    /// and that has come before. `own`: the last one that came with its transaction.
    fn after(&self, found: Found, death: Option<Death>, own: Option<u32>) -> Option<Death> {
        let told = self.prior.and_then(|prior| prior.after);
        let mine = match own {
            Some(step) => Some(Death {
                version: self.own,
                step,
            }),
            None => death.filter(|death| death.version.origin == self.own.origin && death.version < self.own),
        };
        // Until this stream has told up to when its node had everything, what it had applied, by its own word, counts: the
        // node may tell no deletes any more which everybody had acknowledged, and this one counts them anew.
        let untold = match &self.witness {
            Witness::Stream { settled, .. } => *settled == PgTimestamp::BEGIN,
            // Those that came with the copy name their version.
            Witness::Copy { .. } => matches!(found, Found::Deleted(dead) | Found::Reborn(_, dead)
                if matches!(dead.newest.0, Stamp::True { .. })),
        };
        let foreign = death.filter(|death| death.version.origin != self.own.origin);
        let applied = foreign.filter(|death| untold && self.saw(death.version));
        let after = told.max(mine).max(applied);
        // One that was applied here and has been forgotten since is as if all were as old as what is remembered: what stands
        // here came after it. So is one that the rows had behind them with which this node began.
        let bygone = matches!(self.witness, Witness::Stream { bygone, .. } if bygone == after);
        match after {
            Some(known) if after > death && (bygone || self.was_here(known.version)) => death,
            after => after,
        }
    }

    /// Whether a delete that is not remembered has been carried out here all the same. What is *acknowledged* does not tell:
    /// that begins anew with a restart or a new subscription, and what was forgotten by it stays so.
    fn was_here(&self, Version { timestamp, origin }: Version) -> bool {
        // The rows of a copy are not as far as the streams are.
        let by_streams = matches!(self.witness, Witness::Stream { .. });
        by_streams && (origin == self.origins.here || watermarks::has_applied(origin, timestamp))
            || watermarks::may_be_forgotten(origin, timestamp)
    }

    /// Deletes up to here were known to the writer, or to who forwards the change: that tells its life as it was there.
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
            // It has won over that row where both come from, however old it is.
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
            // Of rows without a key nobody can tell whether they are missing or changed.
            let kind = if kind.deletes() {
                ConflictType::DeleteMissing
            } else {
                ConflictType::UpdateMissing
            };
            return Outcome::Do(nothing(&standing, Some(kind)));
        }
        let own = match found {
            Found::Deleted(dead) | Found::Reborn(_, dead) => match self.witness {
                // One that a third node has told of has not been carried out yet.
                Witness::Stream { .. } if !self.resumes(dead.newest.0) => dead.own,
                // The open transaction is that of a part of its changes, or of all that a copy catches up with.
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
            // It was judged, and told of, when it first came.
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
            // An answer may have brought what the transaction leaves at this key in the end, which is another row.
            Some(RowVersion::Known(version)) if version == self.own => self.unseen,
            // Of a life that is over changes are left out here and there, see `Change::gone`.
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
            // Of a delete there is the key.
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
        // Of one that is remembered twice, the entry that a copy has brought; or that of the transaction which is resumed.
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
        // Of another key, which may well have been changed by the same origin while this waited in quarantine.
        self.origins.version(stamp).unwrap_or(RowVersion::Known(self.own))
    }

    fn place(
        &mut self,
        kind: Kind,
        (version, key): (RowVersion, &[u8]),
        rivals: &[Rival],
    ) -> (Placement, Option<Conflict>) {
        // What its own transaction wrote before is on its way to something else.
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
