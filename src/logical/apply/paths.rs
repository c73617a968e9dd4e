//! Replication paths: the origins under which this applier commits, and the other subscriptions of this node that may
//! deliver the same transactions.

use std::collections::HashMap;
use std::ffi::CStr;
use std::sync::atomic::Ordering::Acquire;

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::origin::dedup::{DedupState, TableShape};
use pg_ha_replication::origin::forwarding::SubscriptionOrigins;
use pg_ha_replication::protocol::codec::{
    Begin, CommitPrepared, Decoder, Message, Prepare, StreamCommit, is_chunk,
};
use pgrx::PgSqlErrorCode;

use super::exec;
use crate::logical::catalog::applied_changes::{self, TransactionId};
use crate::logical::catalog::worker_errors::origin_not_created;
use crate::logical::catalog::{origins, subscription_tables, worker_config};
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::{bgworker, spi};
use crate::shmem;

/// How long to wait for another applier's origin lock before returning to the main loop.
const LOCK_TIMEOUT: &CStr = c"200ms";

/// The replication origin of one path, and the LSN up to which its transactions are processed.
#[derive(Clone, Copy)]
pub(super) struct PathOrigin {
    pub(super) origin: Origin,
    pub(super) progress: u64,
}

/// All replication paths through this subscription's provider.
pub(super) struct PathOrigins {
    here: NodeId,
    provider: NodeId,
    provider_uid: String,
    pub(super) own: PathOrigin,
    forwarded: HashMap<(NodeId, u16), PathOrigin>,
}

impl PathOrigins {
    pub(super) fn new(here: NodeId, provider: NodeId, provider_uid: &str, own: PathOrigin) -> PathOrigins {
        PathOrigins {
            here,
            provider,
            provider_uid: provider_uid.to_owned(),
            own,
            forwarded: HashMap::new(),
        }
    }

    /// The path of a transaction; an error if this provider cannot have sent it. Call between transactions.
    pub(super) fn of(&mut self, begin: &Begin<'_>) -> Result<&mut PathOrigin, PathError> {
        if begin.lane == 0 && begin.origin == self.provider {
            return Ok(&mut self.own);
        }
        if begin.lane == 0 || begin.origin == self.here || begin.origin == self.provider {
            return Err(PathError::Origin(begin.origin));
        }
        let key = (begin.origin, begin.lane);
        if !self.forwarded.contains_key(&key) {
            let mut path: Vec<NodeId> = begin.via.iter().collect();
            path.push(self.provider);
            let replication_path = origins::ReplicationPath {
                node: begin.origin,
                provider_uid: &self.provider_uid,
                path_id: i32::from(begin.lane),
                path,
            };
            let origin = bgworker::read(|| origins::ensure_for_path(&replication_path))
                .map_err(PathError::Catalog)?
                .ok_or_else(|| PathError::Catalog(origin_not_created()))?;
            let path_origin = PathOrigin {
                origin,
                progress: origin.durable_progress(),
            };
            // Other appliers of this origin must learn of the new path.
            shmem::catalog_changed();
            self.forwarded.insert(key, path_origin);
        }
        self.forwarded
            .get_mut(&key)
            .ok_or(PathError::Origin(begin.origin))
    }

    /// Sets the progress of a path.
    pub(super) fn set_progress(&mut self, origin: &NodeId, path_id: u16, position: u64) {
        let path_origin = match path_id {
            0 => Some(&mut self.own),
            path_id => self.forwarded.get_mut(&(*origin, path_id)),
        };
        if let Some(path_origin) = path_origin {
            path_origin.progress = position;
        }
    }
}

/// The reason why a transaction has no path.
pub(super) enum PathError {
    Origin(NodeId),
    Catalog(Report),
}

/// A subscription of this node, with the origins that it delivers.
struct SubscriptionInfo {
    subscription_id: i32,
    provider_uid: String,
    sources: SubscriptionOrigins,
    created: PgTimestamp,
}

/// The other subscriptions of this node, enabled or not. A change that several of them deliver is applied once.
pub(super) struct OverlappingSubscriptions {
    subscription_id: i32,
    provider_uid: String,
    /// The catalog generation of this data; None before the first load. (Generations restart at 0 after a crash.)
    generation: Option<u64>,
    paths: Vec<SubscriptionInfo>,
    /// The subscriptions that share an origin with this one.
    ids: Vec<i32>,
    /// The origins that have recorded digests, perhaps from a subscription that was dropped since.
    recorded_origins: Vec<NodeId>,
    /// The time of each table's last copy, by name digest. A copy replaces the rows that were applied before it.
    copied: HashMap<u64, u64>,
    /// The origin whose lock this applier holds.
    locked: Option<NodeId>,
    /// A cache of all paths of shared origins.
    path_origins: HashMap<NodeId, Vec<(String, Origin)>>,
    /// The provider's deletes up to this time are known to be settled, given these subscriptions.
    settled_until: PgTimestamp,
}

impl OverlappingSubscriptions {
    pub(super) fn new(subscription_id: i32, provider_uid: &str) -> OverlappingSubscriptions {
        OverlappingSubscriptions {
            subscription_id,
            provider_uid: provider_uid.to_owned(),
            generation: None,
            paths: Vec::new(),
            ids: Vec::new(),
            recorded_origins: Vec::new(),
            copied: HashMap::new(),
            locked: None,
            path_origins: HashMap::new(),
            settled_until: PgTimestamp::BEGIN,
        }
    }

    /// Reloads the subscriptions if the catalogs changed; otherwise one atomic load. Call between transactions.
    pub(super) fn refresh(&mut self) -> Result<(), Report> {
        let current = Some(generation());
        if self.generation != current {
            bgworker::read(|| self.reload())
                .map_err(|error| error.prefixed("could not read replication paths"))?;
            self.generation = current;
        }
        Ok(())
    }

    fn reload(&mut self) -> Result<(), spi::Error> {
        let (nodes, subscriptions) = (worker_config::nodes()?, worker_config::subscriptions(None)?);
        self.ids = worker_config::overlapping(self.subscription_id, &subscriptions, &nodes);
        self.paths = subscriptions
            .into_iter()
            .filter_map(|subscription| {
                Some(SubscriptionInfo {
                    subscription_id: subscription.id,
                    created: PgTimestamp(subscription.created_at),
                    sources: subscription.sources(&nodes)?,
                    provider_uid: subscription.provider_uid,
                })
            })
            .collect();
        self.copied = subscription_tables::copied()?
            .into_iter()
            .map(|(schema, name, at)| (TableShape::new(&schema, &name, []).table(), at.cast_unsigned()))
            .collect();
        self.recorded_origins = applied_changes::origins()?;
        self.path_origins.clear();
        self.settled_until = PgTimestamp::BEGIN;
        Ok(())
    }

    /// A salt for the table's digests, so that changes applied before its last copy do not count as duplicates.
    pub(super) fn copy_salt(&self, shape: &TableShape) -> u64 {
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
    pub(super) fn ids(&self) -> &[i32] {
        &self.ids
    }

    /// Whether another subscription may have delivered changes of this origin.
    pub(super) fn share(&self, origin: NodeId) -> bool {
        self.others_deliver(origin) || self.recorded_origins.contains(&origin)
    }

    /// Whether another subscription can deliver changes of this origin.
    pub(super) fn others_deliver(&self, origin: NodeId) -> bool {
        let others = self.paths.iter();
        others
            .filter(|path| path.subscription_id != self.subscription_id)
            .any(|path| path.sources.delivers(origin))
    }

    /// Whether a commit predates all subscriptions that deliver its origin. Its effect is then in this node's initial
    /// rows.
    pub(super) fn predates_subscriptions(&self, version: Version) -> bool {
        let mut paths = self
            .paths
            .iter()
            .filter(|path| path.sources.delivers(version.origin))
            .peekable();
        // Another forwarder may have lagged and may still deliver it. This provider would have sent it by now.
        let certain = |path: &SubscriptionInfo| {
            path.sources.provider == version.origin || path.subscription_id == self.subscription_id
        };
        paths.peek().is_some() && paths.all(|path| certain(path) && version.timestamp < path.created)
    }

    /// Whether this provider forwards the origin's changes, and no other subscription delivers them.
    pub(super) fn only_forwarded(&self, origin: NodeId) -> bool {
        let mut brought = self.paths.iter().filter(|path| path.sources.delivers(origin));
        let by_us = |path: &&SubscriptionInfo| {
            path.subscription_id == self.subscription_id && path.sources.provider != origin
        };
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

    /// The providers of all subscriptions, this one's too.
    pub(super) fn providers(&self) -> Vec<NodeId> {
        self.paths.iter().map(|path| path.sources.provider).collect()
    }

    /// Whether a delete that the provider committed at this time is [settled](pg_ha_replication::conflict::settled).
    pub(super) fn is_settled(&mut self, time: PgTimestamp) -> bool {
        if time > self.settled_until {
            self.settled_until = self.settled_beyond(time).unwrap_or(self.settled_until);
        }
        time <= self.settled_until
            && !shmem::tombstone_hints::subscription_is_beginning()
            && self.generation == Some(generation())
    }

    /// The time up to which the provider's deletes are settled, if that is at least `time`.
    fn settled_beyond(&self, time: PgTimestamp) -> Option<PgTimestamp> {
        let mut until = PgTimestamp(i64::MAX);
        let mut others = self
            .paths
            .iter()
            .filter(|path| path.subscription_id != self.subscription_id);
        // The reports come first, since only in a backlog are they so far.
        for other in others.clone() {
            let shared = shmem::subscription::find(other.subscription_id)?;
            let reported = PgTimestamp(shared.peer.settled_until.load(Acquire));
            until = Some(until.min(reported)).filter(|until| *until >= time)?;
        }
        // A forwarded change, a second subscription to a provider or a retry can arrive out of its origin's order.
        let is_only_path = |path: &SubscriptionInfo| {
            let to_provider = self
                .paths
                .iter()
                .filter(|it| it.sources.provider == path.sources.provider);
            path.sources.wanted.is_empty() && to_provider.count() == 1
        };
        if !self.has_others()
            || !self.paths.iter().all(is_only_path)
            || shmem::watermarks::any_held().is_some()
        {
            return None;
        }
        // A report's floor counts only when its time has come.
        others.try_fold(until, |until, other| {
            let applied = shmem::watermarks::applied_watermark_of(other.sources.provider);
            Some(until.min(applied)).filter(|until| *until >= time)
        })
    }

    /// Locks the origin of the transaction that begins in a frame, if other appliers can deliver it too. Returns false
    /// on timeout, so that the caller can serve processes that wait for it. Call between transactions.
    pub(super) fn lock_origin(&mut self, frame: &[u8]) -> Result<bool, Report> {
        self.refresh()?;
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
        if !self.share(origin) || self.locked == Some(origin) {
            return Ok(true);
        }
        let number = origin.get();
        let mut taken = bgworker::in_transaction(|| exec::lock_origin(number, false));
        if let Ok(false) = taken {
            bgworker::set(c"lock_timeout", LOCK_TIMEOUT);
            taken = bgworker::in_transaction(|| exec::lock_origin(number, true));
            bgworker::set(c"lock_timeout", c"0");
        }
        if matches!(&taken, Err(caught) if caught.sqlstate == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE) {
            // The lock may have been granted just as the timeout fired.
            taken = bgworker::in_transaction(|| exec::lock_origin(number, false));
        }
        let taken = taken?;
        self.locked = taken.then_some(origin);
        Ok(taken)
    }

    /// Releases the origin lock at the end of a transaction.
    pub(super) fn unlock_origin(&mut self) {
        if let Some(origin) = self.locked.take() {
            exec::unlock_origin(origin.get());
        }
    }

    /// Loads what other paths have applied of a transaction. Call in the local transaction, before the first change.
    pub(super) fn load_dedup_state(&mut self, id: TransactionId) -> Result<DedupState, spi::Error> {
        // The origin was not known to be shared when the frame arrived.
        if self.locked != Some(id.origin) {
            self.unlock_origin();
            exec::lock_origin(id.origin.get(), true);
            self.locked = Some(id.origin);
        }
        let current = Some(generation());
        bgworker::with_latest_snapshot(|| {
            // Other appliers may have added paths while this one waited.
            if self.generation != current {
                self.reload()?;
                self.generation = current;
            }
            let path_origins = match self.path_origins.entry(id.origin) {
                std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
                std::collections::hash_map::Entry::Vacant(free) => free.insert(origins::paths_of(id.origin)?),
            };
            // The LSNs of a path increase, so only a path that has reached this one can have delivered the transaction.
            let delivered = path_origins
                .iter()
                .filter(|(uid, _)| *uid != self.provider_uid)
                .any(|(_, path_origin)| path_origin.progress() >= id.position);
            // Two paths of this provider may deliver parts of one transaction, but never the same part.
            Ok(if delivered {
                DedupState::late(applied_changes::recorded_digests(id)?)
            } else {
                DedupState::first()
            })
        })
    }

    /// Prunes the digests of transactions that cannot arrive again or are older than `oldest`. Returns true if there
    /// may be more. Call between transactions.
    pub(super) fn prune_digests(&mut self, oldest: PgTimestamp) -> Result<bool, Report> {
        bgworker::read(|| -> Result<bool, spi::Error> {
            let mut more = false;
            for origin in applied_changes::origins()? {
                let paths: Vec<&SubscriptionInfo> = self
                    .paths
                    .iter()
                    .filter(|path| path.sources.delivers(origin))
                    .collect();
                if !paths.is_empty()
                    && !paths
                        .iter()
                        .any(|path| path.subscription_id == self.subscription_id)
                {
                    continue;
                }
                let path_origins = origins::paths_of(origin)?;
                let passed = paths.iter().map(|path| {
                    let of_path = path_origins.iter().filter(|(uid, _)| *uid == path.provider_uid);
                    of_path
                        .map(|(_, path_origin)| path_origin.progress())
                        .max()
                        .unwrap_or(0)
                });
                // A forwarder that is past a transaction may still deliver it: by another path, or after a retry there.
                let forwarders = paths.iter().filter(|path| path.sources.provider != origin);
                let watermarks =
                    forwarders.map(|path| shmem::watermarks::reported_watermark(path.sources.provider));
                let up_to = (
                    passed.min().unwrap_or(u64::MAX),
                    watermarks.min().unwrap_or(PgTimestamp(i64::MAX)),
                );
                more |= applied_changes::prune(origin, up_to, oldest)?;
            }
            self.recorded_origins = applied_changes::origins()?;
            Ok(more)
        })
    }
}

fn generation() -> u64 {
    shmem::database().map_or(0, |database| database.catalog_generation.load(Acquire))
}
