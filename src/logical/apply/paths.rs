//! Replication paths: the origins under which this applier commits, and the other subscriptions of this node that may
//! deliver the same transactions.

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

/// How long to wait for another applier's origin lock before returning to the main loop.
const PATIENCE: &CStr = c"200ms";

/// The replication origin of one path, and the LSN up to which its transactions are processed.
#[derive(Clone, Copy)]
pub(super) struct Lane {
    pub(super) origin: Origin,
    pub(super) progress: u64,
}

/// All replication paths through this subscription's provider.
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

    /// The path of a transaction; an error if this provider cannot have sent it. Call between transactions.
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
            // Other appliers of this origin must learn of the new path.
            shmem::catalog_changed();
            self.forwarded.insert(key, lane);
        }
        self.forwarded.get_mut(&key).ok_or(Stray::Origin(begin.origin))
    }

    /// Sets the progress of a path.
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

/// The reason why a transaction has no path.
pub(super) enum Stray {
    Origin(NodeId),
    Catalog(Report),
}

/// A subscription of this node, with the origins that it delivers.
struct Path {
    subscription_id: i32,
    provider_uid: String,
    sources: Sources,
    created: PgTimestamp,
}

/// The other subscriptions of this node, enabled or not. A change that several of them deliver is applied once.
pub(super) struct Rivals {
    subscription_id: i32,
    provider_uid: String,
    /// The catalog generation of this data; None before the first load. (Generations restart at 0 after a crash.)
    generation: Option<u64>,
    paths: Vec<Path>,
    /// The subscriptions that share an origin with this one.
    beside: Vec<i32>,
    /// The origins that have recorded digests, perhaps from a subscription that was dropped since.
    noted: Vec<NodeId>,
    /// The time of each table's last copy, by name digest. A copy replaces the rows that were applied before it.
    copied: HashMap<u64, u64>,
    /// The origin whose lock this applier holds.
    claimed: Option<NodeId>,
    /// A cache of all paths of shared origins.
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

    /// Reloads the subscriptions if the catalogs changed; otherwise one atomic load. Call between transactions.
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

    /// A salt for the table's digests, so that changes applied before its last copy do not count as duplicates.
    pub(super) fn era(&self, shape: &Shape) -> u64 {
        let copied = self.copied.get(&shape.table()).copied().unwrap_or_default();
        copied.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// Whether this node has other subscriptions.
    pub(super) fn has_others(&self) -> bool {
        self.paths
            .iter()
            .any(|path| path.subscription_id != self.subscription_id)
    }

    /// The other subscriptions that can deliver the same changes as this one.
    pub(super) fn beside(&self) -> &[i32] {
        &self.beside
    }

    /// Whether another subscription may have delivered changes of this origin.
    pub(super) fn share(&self, origin: NodeId) -> bool {
        self.bring_too(origin) || self.noted.contains(&origin)
    }

    /// Whether another subscription can deliver changes of this origin.
    pub(super) fn bring_too(&self, origin: NodeId) -> bool {
        let others = self.paths.iter();
        others
            .filter(|path| path.subscription_id != self.subscription_id)
            .any(|path| path.sources.brings(origin))
    }

    /// Whether a commit predates all subscriptions that deliver its origin. Its effect is then in this node's initial
    /// rows.
    pub(super) fn began_after(&self, version: Version) -> bool {
        let mut paths = self
            .paths
            .iter()
            .filter(|path| path.sources.brings(version.origin))
            .peekable();
        // Another forwarder may have lagged and may still deliver it. This provider would have sent it by now.
        let certain = |path: &Path| {
            path.sources.provider == version.origin || path.subscription_id == self.subscription_id
        };
        paths.peek().is_some() && paths.all(|path| certain(path) && version.timestamp < path.created)
    }

    /// Whether this provider forwards the origin's changes, and no other subscription delivers them.
    pub(super) fn only_forwarded(&self, origin: NodeId) -> bool {
        let mut brought = self.paths.iter().filter(|path| path.sources.brings(origin));
        let by_us =
            |path: &&Path| path.subscription_id == self.subscription_id && path.sources.provider != origin;
        brought.next().as_ref().is_some_and(by_us) && brought.next().is_none()
    }

    /// The time up to which the changes of all other subscriptions' providers are applied here.
    pub(super) fn others_reached(&self) -> PgTimestamp {
        let others = self.paths.iter();
        others
            .filter(|path| path.subscription_id != self.subscription_id)
            .map(|path| shmem::watermarks::reached(path.sources.provider))
            .min()
            .unwrap_or(PgTimestamp(i64::MAX))
    }

    /// Locks the origin of the transaction that begins in a frame, if other appliers can deliver it too. Returns false
    /// on timeout, so that the caller can serve processes that wait for it. Call between transactions.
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
                // The dispatcher reports undecodable frames.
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
            // The lock may have been granted just as the timeout fired.
            taken = bgworker::in_transaction(|| exec::claim(number, false));
        }
        let taken = taken?;
        self.claimed = taken.then_some(origin);
        Ok(taken)
    }

    /// Releases the origin lock at the end of a transaction.
    pub(super) fn release(&mut self) {
        if let Some(origin) = self.claimed.take() {
            exec::release(origin.get());
        }
    }

    /// Loads what other paths have applied of a transaction. Call in the local transaction, before the first change.
    pub(super) fn meet(&mut self, id: TransactionId) -> Result<Arrival, spi::Error> {
        // The origin was not known to be shared when the frame arrived.
        if self.claimed != Some(id.origin) {
            self.release();
            exec::claim(id.origin.get(), true);
            self.claimed = Some(id.origin);
        }
        let current = Some(generation());
        bgworker::with_latest_snapshot(|| {
            // Other appliers may have added paths while this one waited.
            if self.generation != current {
                self.look()?;
                self.generation = current;
            }
            let lanes = match self.lanes.entry(id.origin) {
                std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
                std::collections::hash_map::Entry::Vacant(free) => free.insert(origins::ways_of(id.origin)?),
            };
            // The LSNs of a path increase, so only a path that has reached this one can have delivered the transaction.
            let came = lanes
                .iter()
                .filter(|(uid, _)| *uid != self.provider_uid)
                .any(|(_, lane)| lane.progress() >= id.position);
            // Two paths of this provider may deliver parts of one transaction, but never the same part.
            Ok(match came {
                true => Arrival::late(applied_changes::noted(id)?),
                false => Arrival::first(),
            })
        })
    }

    /// Prunes the digests of transactions that cannot arrive again or are older than `oldest`. Returns true if there
    /// may be more. Call between transactions.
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
                // A forwarder that is past a transaction may still deliver it: by another path, or after a retry there.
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
