//! The replicated databases in shared memory, and which of the entries is this process's.
//!
//! The *first* database is the one in which the server became a node. Each *further* one has an entry while the group
//! lists it (see [`crate::group::databases`]). All others share one entry that stays empty. Until the supervisor has
//! confirmed the first database, they count as that one: it must not write as if it were not replicated.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};

use super::layout::{Database, NodeView};
use super::tombstone_hints::TombstoneScope;
use crate::pg::shmem::AreaArray;
use crate::pg::{latch, server};

const FIRST: usize = 0;
const UNREPLICATED: usize = 1;
const FURTHER: usize = 2;

/// The most further databases. More could not have their slots copied to standbys.
pub(crate) const MAX_FURTHER: usize = super::layout::MAX_SLOTS;

/// The background workers of a database with one subscription: supervisor, receiver and applier.
pub(crate) const WORKERS_PER_DATABASE: usize = 3;

/// Set by the shared memory startup hook.
pub(crate) static ENTRIES: AreaArray<Database> = AreaArray::null();

/// One more than the index of a worker's entry, which it keeps to its end; 0 in other processes.
static PINNED: AtomicUsize = AtomicUsize::new(0);

/// Which database each entry belongs to.
#[repr(C)]
pub(crate) struct Directory {
    /// 0 for a free entry, and for the first database while it is not confirmed.
    oids: [AtomicU32; FURTHER + MAX_FURTHER],
    /// No further entry from this number on has been used.
    used: AtomicUsize,
    /// How often an entry was emptied.
    resets: AtomicU64,
}

/// A further database, as its group lists it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Registration {
    pub(crate) oid: u32,
    pub(crate) name: String,
    /// See [`pg_ha_model::uid`].
    pub(crate) salt: u64,
}

/// How many further databases fit. A standby has at least the workers of its primary, and so as many entries.
pub(crate) fn room() -> usize {
    (server::max_worker_processes() / WORKERS_PER_DATABASE).clamp(1, MAX_FURTHER)
}

/// The length of [`ENTRIES`].
pub(crate) fn length() -> usize {
    FURTHER + room()
}

/// Prepares the entries that always exist. Called while shared memory is initialized.
pub(crate) fn initialize() {
    reset(FIRST);
    if let Some(unreplicated) = reset(UNREPLICATED) {
        unreplicated.clock_alone.store(1, Relaxed);
        let generation = unreplicated.catalog_generation.load(Relaxed);
        unreplicated.tokens.none_at.store(generation + 1, Relaxed);
        let hints = &unreplicated.tombstone_hints;
        hints.counted.store(1, Relaxed);
        hints.wanted.store(TombstoneScope::Nothing as u32, Relaxed);
    }
}

fn directory() -> Option<&'static Directory> {
    super::area().map(|area| &area.directory)
}

/// Empties an entry. Its counters start at values that no process can have remembered from another entry.
fn reset(index: usize) -> Option<&'static Database> {
    let start = directory()?.resets.fetch_add(1, AcqRel) << 40;
    let entry = ENTRIES.zeroed(index)?;
    entry.assign_locks();
    entry.catalog_generation.store(start, Release);
    entry.freeze.count_from(start);
    Some(entry)
}

/// The index and the database of each further entry that is in use.
fn further_oids() -> impl Iterator<Item = (usize, u32)> {
    let used = directory().map_or(&[][..], |all| {
        &all.oids[FURTHER..FURTHER + all.used.load(Acquire)]
    });
    let oids = (FURTHER..).zip(used.iter().map(|oid| oid.load(Acquire)));
    oids.filter(|(_, oid)| *oid != 0)
}

/// The first database, once the supervisor has confirmed it.
pub(crate) fn first_oid() -> Option<u32> {
    Some(directory()?.oids[FIRST].load(Acquire)).filter(|oid| *oid != 0)
}

/// Sets [`first_oid`].
pub(crate) fn set_first_oid(oid: Option<u32>) {
    if let Some(directory) = directory() {
        directory.oids[FIRST].store(oid.unwrap_or(0), Release);
    }
}

/// Every query asks several times.
#[inline(always)]
fn index_of(oid: u32) -> usize {
    let first = first_oid();
    if oid == 0 || first == Some(oid) {
        return FIRST;
    }
    index_beyond_first(oid, first.is_some())
}

#[inline(never)]
fn index_beyond_first(oid: u32, is_first_known: bool) -> usize {
    match further_oids().find(|(_, known)| *known == oid) {
        Some((index, _)) => index,
        None if !is_first_known => FIRST,
        None => UNREPLICATED,
    }
}

pub(super) fn own_index() -> usize {
    let pinned = PINNED.load(Relaxed).checked_sub(1);
    pinned.unwrap_or_else(|| index_of(server::database_oid()))
}

/// This process's entry. One without a database has that of the first.
pub(super) fn own() -> Option<&'static Database> {
    ENTRIES.get(own_index())
}

/// The entry of a database, which is an empty one if it is not replicated.
pub(crate) fn of(oid: u32) -> Option<&'static Database> {
    ENTRIES.get(index_of(oid))
}

/// The entry of the first database.
pub(crate) fn first() -> Option<&'static Database> {
    ENTRIES.get(FIRST)
}

/// Whether this process is in a database that is known not to be replicated.
pub(crate) fn is_unreplicated() -> bool {
    own_index() == UNREPLICATED
}

/// Makes a database's entry this worker's. False if it has none.
pub(crate) fn pin(oid: u32) -> bool {
    let index = index_of(oid);
    PINNED.store(index + 1, Relaxed);
    directory().is_some_and(|all| all.oids[index].load(Acquire) == oid)
}

/// Makes the first database's entry this worker's. It need not be confirmed.
pub(crate) fn pin_first() {
    PINNED.store(FIRST + 1, Relaxed);
}

fn registration_at(index: usize) -> Option<Registration> {
    let entry = ENTRIES.get(index).filter(|_| index >= FURTHER)?;
    let (oid, name, salt) = entry.registration.read(|stored| *stored);
    let name = name.as_str().to_owned();
    Some(Registration { oid, name, salt })
}

/// This process's database, if it is a further one.
pub(crate) fn own_registration() -> Option<Registration> {
    registration_at(own_index())
}

/// Whether this process is in a further database.
pub(crate) fn is_further() -> bool {
    own_index() >= FURTHER
}

/// The further databases.
pub(crate) fn further() -> Vec<Registration> {
    let known = further_oids().filter_map(|(index, _)| registration_at(index));
    known.collect()
}

/// The entries of all replicated databases.
pub(crate) fn all() -> impl Iterator<Item = &'static Database> {
    let indexes = further_oids().map(|(index, _)| index);
    std::iter::once(FIRST)
        .chain(indexes)
        .filter_map(|index| ENTRIES.get(index))
}

/// The entries of all replicated databases but this process's.
pub(crate) fn others() -> impl Iterator<Item = &'static Database> {
    let own = own().map(std::ptr::from_ref);
    all().filter(move |entry| Some(std::ptr::from_ref(*entry)) != own)
}

/// Whether the server replicates more than one database.
pub(crate) fn are_several() -> bool {
    further_oids().next().is_some()
}

/// Gives these databases an entry each, and frees the others. Returns the freed ones' databases. Only the controller
/// calls this, and the postmaster before it.
pub(crate) fn set_further(wanted: &[Registration]) -> Vec<u32> {
    let Some(directory) = directory() else {
        return Vec::new();
    };
    let mut freed = Vec::new();
    for (index, oid) in further_oids() {
        if registration_at(index).is_none_or(|known| !wanted.contains(&known)) {
            directory.oids[index].store(0, Release);
            ENTRIES.get(index).inspect(|entry| entry.wake_supervisor());
            freed.push(oid);
        }
    }
    for new in wanted.iter().filter(|new| index_of(new.oid) < FURTHER) {
        let is_free = |index: &usize| {
            *index >= FURTHER + directory.used.load(Acquire)
                || directory.oids[*index].load(Acquire) == 0
                    && ENTRIES.get(*index).is_some_and(|entry| !entry.has_workers())
        };
        // An entry that was never used is not touched, and takes no memory.
        let Some((index, entry)) = (FURTHER..length())
            .find(is_free)
            .and_then(|index| Some((index, reset(index)?)))
        else {
            break;
        };
        entry.registration.write(|(oid, name, salt)| {
            (*oid, *salt) = (new.oid, new.salt);
            name.set(&new.name);
        });
        directory.oids[index].store(new.oid, Release);
        directory.used.fetch_max(index + 1 - FURTHER, AcqRel);
        first().inspect(|first| first.wake_supervisor());
    }
    freed
}

impl Database {
    pub(crate) fn wake_supervisor(&self) {
        latch::wake(self.supervisor_pid.load(Acquire));
    }

    /// Makes its supervisor, its appliers and its sessions read the catalogs again.
    pub(crate) fn note_catalog_change(&self) {
        self.tombstone_hints.wanted.store(0, Release);
        self.catalog_generation.fetch_add(1, AcqRel);
        self.wake_supervisor();
    }

    /// Whether a worker of this database runs, other than this process.
    pub(crate) fn has_workers(&self) -> bool {
        let pids = [
            &self.supervisor_pid,
            &self.cleanup_worker_pid,
            &self.join_worker_pid,
            &self.tokens.worker_pid,
            &self.tombstone_hints.unpark_worker_pid,
        ];
        let copiers = self.copies.iter().map(|copy| &copy.pid);
        pids.into_iter()
            .chain(copiers)
            .any(|pid| ![0, server::process_id()].contains(&pid.load(Acquire)))
            || self.subscriptions.iter().any(|entry| entry.has_stream())
    }

    /// How many subscriptions its supervisor knows.
    pub(crate) fn subscription_count(&self) -> usize {
        let entries = self.subscriptions.iter();
        entries.filter(|entry| entry.id.load(Acquire) != 0).count()
    }

    /// Whether one of them has this provider.
    pub(crate) fn subscribes_to(&self, node_id: u32) -> bool {
        let mut entries = self.subscriptions.iter();
        entries.any(|entry| entry.id.load(Acquire) != 0 && entry.provider_node.load(Acquire) == node_id)
    }

    /// The nodes that it knows.
    pub(crate) fn known_nodes(&self) -> Vec<NodeView> {
        // Nothing is allocated under the lock.
        let mut found = Vec::with_capacity(super::layout::MAX_NODES);
        self.nodes
            .read(|nodes| found.extend(nodes.iter().filter(|view| view.node_id != 0)));
        found
    }
}
