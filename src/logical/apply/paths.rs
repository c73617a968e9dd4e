//! By which ways transactions come: the origins under which this process commits them, and the other appliers of this
//! node that may bring the same.

use std::collections::HashMap;
use std::ffi::CStr;
use std::sync::atomic::Ordering::Acquire;

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::origin::dedup::{Arrival, Shape};
use pg_ha_replication::origin::forwarding::Sources;
use pg_ha_replication::protocol::codec::{
    Begin, CommitPrepared, Decoder, Message, Prepare, StreamCommit, is_chunk,
};
use pgrx::PgSqlErrorCode;

use super::error::origin_not_created;
use super::exec;
use crate::logical::catalog::applied_changes::{self, TransactionId};
use crate::logical::catalog::{origins, subscription_tables, worker_config};
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::{bgworker, spi};
use crate::shmem;

/// How long to wait for another applier before looking around.
const PATIENCE: &CStr = c"200ms";

/// One way: what its commits are stamped with, and up to where its transactions are dealt with.
#[derive(Clone, Copy)]
pub(super) struct Lane {
    pub(super) origin: Origin,
    pub(super) progress: u64,
}

/// All ways that lead through this subscription's provider.
pub(super) struct Lanes {
    here: NodeId,
    provider: NodeId,
    provider_uid: String,
    pub(super) own: Lane,
    forwarded: HashMap<(NodeId, u16), Lane>,
}

impl Lanes {
    pub(super) fn new(here: NodeId, provider: NodeId, provider_uid: &str, own: Lane) -> Lanes {
        Lanes {
            here,
            provider,
            provider_uid: provider_uid.to_owned(),
            own,
            forwarded: HashMap::new(),
        }
    }

    /// The lane of a transaction; Err for one that cannot come from this provider. Between two transactions.
    pub(super) fn of(&mut self, begin: &Begin<'_>) -> Result<&mut Lane, Stray> {
        if begin.lane == 0 && begin.origin == self.provider {
            return Ok(&mut self.own);
        }
        if begin.lane == 0 || begin.origin == self.here || begin.origin == self.provider {
            return Err(Stray::Origin(begin.origin));
        }
        let key = (begin.origin, begin.lane);
        if !self.forwarded.contains_key(&key) {
            let mut path: Vec<NodeId> = begin.via.iter().collect();
            path.push(self.provider);
            let way = origins::Way {
                node: begin.origin,
                provider_uid: &self.provider_uid,
                lane: i32::from(begin.lane),
                path,
            };
            let origin = bgworker::read(|| origins::ensure_way(&way))
                .map_err(Stray::Catalog)?
                .ok_or_else(|| Stray::Catalog(origin_not_created()))?;
            let lane = Lane {
                origin,
                progress: origin.durable_progress(),
            };
            // Other appliers of this origin have one more to reckon with.
            shmem::catalog_changed();
            self.forwarded.insert(key, lane);
        }
        self.forwarded.get_mut(&key).ok_or(Stray::Origin(begin.origin))
    }

    /// A lane's transactions are dealt with up to here.
    pub(super) fn passed(&mut self, origin: &NodeId, lane: u16, position: u64) {
        let lane = match lane {
            0 => Some(&mut self.own),
            lane => self.forwarded.get_mut(&(*origin, lane)),
        };
        if let Some(lane) = lane {
            lane.progress = position;
        }
    }
}

/// Why a transaction has no lane.
pub(super) enum Stray {
    Origin(NodeId),
    Catalog(Report),
}

/// A subscription of this node, as far as it matters by which ways changes come.
struct Path {
    subscription_id: i32,
    provider_uid: String,
    sources: Sources,
    created: PgTimestamp,
}

/// The other subscriptions of this node, enabled or not: what comes by one of them too is applied once.
pub(super) struct Rivals {
    subscription_id: i32,
    provider_uid: String,
    /// As of which generation of the catalogs; none: not known yet. (After a crash they are counted from 0 again.)
    generation: Option<u64>,
    paths: Vec<Path>,
    /// Those of them that bring any origin which this one does.
    beside: Vec<i32>,
    /// The origins of which anything is noted, perhaps by a subscription that was dropped since.
    noted: Vec<NodeId>,
    /// When tables, by the digests of their names, were copied last: what was applied before is not in them any more.
    copied: HashMap<u64, u64>,
    /// The origin that others are kept from.
    claimed: Option<NodeId>,
    /// The ways of origins that others bring, as far as they were asked for.
    lanes: HashMap<NodeId, Vec<(String, Origin)>>,
}

impl Rivals {
    pub(super) fn new(subscription_id: i32, provider_uid: &str) -> Rivals {
        Rivals {
            subscription_id,
            provider_uid: provider_uid.to_owned(),
            generation: None,
            paths: Vec::new(),
            beside: Vec::new(),
            noted: Vec::new(),
            copied: HashMap::new(),
            claimed: None,
            lanes: HashMap::new(),
        }
    }

    /// Learns what has changed. One load where nothing has. Between two transactions.
    pub(super) fn attend(&mut self) -> Result<(), Report> {
        let current = Some(generation());
        if self.generation != current {
            bgworker::read(|| self.look())
                .map_err(|error| error.prefixed("could not read replication paths"))?;
            self.generation = current;
        }
        Ok(())
    }

    fn look(&mut self) -> Result<(), spi::Error> {
        let (nodes, subscriptions) = (worker_config::nodes()?, worker_config::subscriptions(None)?);
        self.beside = worker_config::beside(self.subscription_id, &subscriptions, &nodes);
        self.paths = subscriptions
            .into_iter()
            .filter_map(|subscription| {
                Some(Path {
                    subscription_id: subscription.id,
                    created: PgTimestamp(subscription.created_at),
                    sources: subscription.sources(&nodes)?,
                    provider_uid: subscription.provider_uid,
                })
            })
            .collect();
        self.copied = subscription_tables::copied()?
            .into_iter()
            .map(|(schema, name, at)| (Shape::new(&schema, &name, []).table(), at.cast_unsigned()))
            .collect();
        self.noted = applied_changes::origins()?;
        self.lanes.clear();
        Ok(())
    }

    /// Tells the changes of a table from those that were applied before it was copied, and went with its rows.
    pub(super) fn era(&self, shape: &Shape) -> u64 {
        let copied = self.copied.get(&shape.table()).copied().unwrap_or_default();
        copied.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// Whether changes come to this node by other subscriptions too.
    pub(super) fn has_others(&self) -> bool {
        self.paths
            .iter()
            .any(|path| path.subscription_id != self.subscription_id)
    }

    /// The other subscriptions that can bring changes which this one does.
    pub(super) fn beside(&self) -> &[i32] {
        &self.beside
    }

    /// Whether changes of this origin may have come by another subscription.
    pub(super) fn share(&self, origin: NodeId) -> bool {
        self.bring_too(origin) || self.noted.contains(&origin)
    }

    /// Whether another subscription can bring changes of this origin.
    pub(super) fn bring_too(&self, origin: NodeId) -> bool {
        let others = self.paths.iter();
        others
            .filter(|path| path.subscription_id != self.subscription_id)
            .any(|path| path.sources.brings(origin))
    }

    /// Whether something was committed before any of the subscriptions was made that bring its origin: what it did is in the
    /// rows that this node began with.
    pub(super) fn began_after(&self, version: Version) -> bool {
        let mut paths = self
            .paths
            .iter()
            .filter(|path| path.sources.brings(version.origin))
            .peekable();
        // Another forwarder may have been behind, and bring it still. This provider had it, and would have by now.
        let certain = |path: &Path| {
            path.sources.provider == version.origin || path.subscription_id == self.subscription_id
        };
        paths.peek().is_some() && paths.all(|path| certain(path) && version.timestamp < path.created)
    }

    /// Whether changes of an origin come from this subscription's provider, as forwarded, and from nobody else.
    pub(super) fn only_forwarded(&self, origin: NodeId) -> bool {
        let mut brought = self.paths.iter().filter(|path| path.sources.brings(origin));
        let by_us =
            |path: &&Path| path.subscription_id == self.subscription_id && path.sources.provider != origin;
        brought.next().as_ref().is_some_and(by_us) && brought.next().is_none()
    }

    /// Up to when everything of the providers of all other subscriptions is applied here.
    pub(super) fn others_reached(&self) -> PgTimestamp {
        let others = self.paths.iter();
        others
            .filter(|path| path.subscription_id != self.subscription_id)
            .map(|path| shmem::watermarks::reached(path.sources.provider))
            .min()
            .unwrap_or(PgTimestamp(i64::MAX))
    }

    /// Before a frame, between two transactions: keeps others from the origin of the transaction that begins in it, if
    /// they can bring it too. False if one of them was at it for as long as this waits; meanwhile others may want
    /// something of this process.
    pub(super) fn claim(&mut self, frame: &[u8]) -> Result<bool, Report> {
        self.attend()?;
        if self.paths.len() < 2 {
            return Ok(true);
        }
        if is_chunk(frame) {
            return Ok(true);
        }
        let mut decoder = Decoder::new(frame);
        let origin = loop {
            match decoder.next() {
                Ok(Some(
                    Message::Begin(begin)
                    | Message::StreamCommit(StreamCommit { begin, .. })
                    | Message::Prepare(Prepare { begin, .. })
                    | Message::CommitPrepared(CommitPrepared { begin, .. }),
                )) => break begin.origin,
                Ok(Some(_)) => {}
                // What cannot be read is for others to complain of.
                Ok(None) | Err(_) => return Ok(true),
            }
        };
        if !self.share(origin) || self.claimed == Some(origin) {
            return Ok(true);
        }
        let number = origin.get();
        let mut taken = bgworker::in_transaction(|| exec::claim(number, false));
        if let Ok(false) = taken {
            bgworker::set(c"lock_timeout", PATIENCE);
            taken = bgworker::in_transaction(|| exec::claim(number, true));
            bgworker::set(c"lock_timeout", c"0");
        }
        if matches!(&taken, Err(caught) if caught.sqlstate == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE) {
            // It may have been granted as the time was over.
            taken = bgworker::in_transaction(|| exec::claim(number, false));
        }
        let taken = taken?;
        self.claimed = taken.then_some(origin);
        Ok(taken)
    }

    /// The transaction has ended.
    pub(super) fn release(&mut self) {
        if let Some(origin) = self.claimed.take() {
            exec::release(origin.get());
        }
    }

    /// Looks what others have applied of this transaction. In its local transaction, before the first change.
    pub(super) fn meet(&mut self, id: TransactionId) -> Result<Arrival, spi::Error> {
        // Where it was not known before that others can bring it.
        if self.claimed != Some(id.origin) {
            self.release();
            exec::claim(id.origin.get(), true);
            self.claimed = Some(id.origin);
        }
        let current = Some(generation());
        bgworker::with_latest_snapshot(|| {
            // Others may have found new ways while this process waited.
            if self.generation != current {
                self.look()?;
                self.generation = current;
            }
            let lanes = match self.lanes.entry(id.origin) {
                std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
                std::collections::hash_map::Entry::Vacant(free) => free.insert(origins::ways_of(id.origin)?),
            };
            // Positions of one way grow; where no other one has come as far, this transaction cannot have come.
            let came = lanes
                .iter()
                .filter(|(uid, _)| *uid != self.provider_uid)
                .any(|(_, lane)| lane.progress() >= id.position);
            // Two lanes of this provider may bring parts of one transaction, but never the same part.
            Ok(match came {
                true => Arrival::late(applied_changes::noted(id)?),
                false => Arrival::first(),
            })
        })
    }

    /// Forgets what was noted of transactions that cannot come again, and of those older than `oldest`. Between two
    /// transactions. True if there may be more.
    pub(super) fn forget(&mut self, oldest: PgTimestamp) -> Result<bool, Report> {
        bgworker::read(|| -> Result<bool, spi::Error> {
            let mut more = false;
            for origin in applied_changes::origins()? {
                let paths: Vec<&Path> = self
                    .paths
                    .iter()
                    .filter(|path| path.sources.brings(origin))
                    .collect();
                if !paths.is_empty()
                    && !paths
                        .iter()
                        .any(|path| path.subscription_id == self.subscription_id)
                {
                    continue;
                }
                let lanes = origins::ways_of(origin)?;
                let passed = paths.iter().map(|path| {
                    let of_path = lanes.iter().filter(|(uid, _)| *uid == path.provider_uid);
                    of_path.map(|(_, lane)| lane.progress()).max().unwrap_or(0)
                });
                // A forwarder that has passed a transaction may still bring it: by another lane, or once it is retried there.
                let forwarders = paths.iter().filter(|path| path.sources.provider != origin);
                let settled = forwarders.map(|path| shmem::watermarks::told_settled(path.sources.provider));
                let up_to = (
                    passed.min().unwrap_or(u64::MAX),
                    settled.min().unwrap_or(PgTimestamp(i64::MAX)),
                );
                more |= applied_changes::forget(origin, up_to, oldest)?;
            }
            self.noted = applied_changes::origins()?;
            Ok(more)
        })
    }
}

fn generation() -> u64 {
    shmem::area().map_or(0, |area| area.catalog_generation.load(Acquire))
}
