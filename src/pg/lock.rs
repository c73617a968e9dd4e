//! Heavyweight locks: named locks of pg_ha, and table locks that wait for a limited time.

use std::ffi::CString;
use std::time::Duration;

use pg_ha_replication::ddl::freeze::Table;
use pgrx::pg_sys::{self, LOCKMODE, LockAcquireResult, Oid};

use super::{bgworker, compat, server, spi};

/// A lock of this database. `pg_locks` shows it as an object of class `pg_extension`, with `key` as `objid` and `kind`
/// as `objsubid`. Users cannot take it, and an abort releases it even if it belongs to the session.
#[derive(Clone, Copy)]
pub(crate) struct NamedLock {
    pub(crate) kind: u16,
    pub(crate) key: u32,
}

impl NamedLock {
    /// Kinds from this one on are shared by all databases.
    pub(crate) const SERVER_WIDE: u16 = 0x100;

    pub(crate) fn tag(self) -> pg_sys::LOCKTAG {
        pg_sys::LOCKTAG {
            locktag_field1: if self.kind < Self::SERVER_WIDE {
                server::database_oid()
            } else {
                0
            },
            locktag_field2: pg_sys::ExtensionRelationId.to_u32(),
            locktag_field3: self.key,
            locktag_field4: self.kind,
            locktag_type: pg_sys::LockTagType::LOCKTAG_OBJECT as u8,
            locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
        }
    }

    fn acquire(self, for_session: bool, wait: bool) -> LockAcquireResult::Type {
        // SAFETY: in a transaction.
        unsafe { pg_sys::LockAcquire(&self.tag(), pg_sys::ExclusiveLock as LOCKMODE, for_session, !wait) }
    }

    /// Waits for the lock. Returns false if this process held it already.
    pub(crate) fn lock(self, for_session: bool) -> bool {
        self.acquire(for_session, true) == LockAcquireResult::LOCKACQUIRE_OK
    }

    /// Takes the lock for the transaction if that is possible at once.
    pub(crate) fn try_lock(self) -> bool {
        self.acquire(false, false) != LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
    }

    /// Shares the lock with others until the transaction ends, if that is possible at once.
    pub(crate) fn try_share(self) -> bool {
        // SAFETY: in a transaction.
        unsafe {
            pg_sys::LockAcquire(&self.tag(), pg_sys::ShareLock as LOCKMODE, false, true)
                != LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
        }
    }

    /// Waits until the lock can be shared with others.
    pub(crate) fn share(self, for_session: bool) {
        // SAFETY: in a transaction.
        unsafe { pg_sys::LockAcquire(&self.tag(), pg_sys::ShareLock as LOCKMODE, for_session, false) };
    }

    pub(crate) fn is_locked_here(self) -> bool {
        compat::lock::is_held(&self.tag(), pg_sys::ExclusiveLock as LOCKMODE)
    }

    pub(crate) fn is_shared_here(self) -> bool {
        compat::lock::is_held(&self.tag(), pg_sys::ShareLock as LOCKMODE)
    }

    /// Takes the last [`Self::share`] or [`Self::try_share`] back.
    pub(crate) fn unshare(self, for_session: bool) {
        // SAFETY: warns if the lock is not held.
        unsafe { pg_sys::LockRelease(&self.tag(), pg_sys::ShareLock as LOCKMODE, for_session) };
    }

    pub(crate) fn unlock(self, for_session: bool) {
        // SAFETY: warns if the lock is not held.
        unsafe { pg_sys::LockRelease(&self.tag(), pg_sys::ExclusiveLock as LOCKMODE, for_session) };
    }
}

/// A lock that keeps writers out of a table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableLock {
    pub(crate) table: Oid,
    /// ACCESS EXCLUSIVE, which keeps readers out too; otherwise SHARE ROW EXCLUSIVE.
    pub(crate) exclusive: bool,
}

impl From<Table> for TableLock {
    fn from(table: Table) -> TableLock {
        TableLock {
            table: Oid::from_u32(table.oid),
            exclusive: table.exclusive,
        }
    }
}

impl From<TableLock> for Table {
    fn from(lock: TableLock) -> Table {
        Table {
            oid: lock.table.to_u32(),
            exclusive: lock.exclusive,
        }
    }
}

impl Ord for TableLock {
    fn cmp(&self, other: &TableLock) -> std::cmp::Ordering {
        Table::from(*self).cmp(&Table::from(*other))
    }
}

impl PartialOrd for TableLock {
    fn partial_cmp(&self, other: &TableLock) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

fn lock_within(table: Oid, mode: LOCKMODE, timeout: Duration) {
    let timeout = CString::new(timeout.as_millis().max(1).to_string()).unwrap_or_default();
    // SAFETY: in a transaction; locking an oid that is gone is harmless.
    server::with_settings(&[(c"lock_timeout", &timeout)], || unsafe {
        pg_sys::LockRelationOid(table, mode);
    });
}

fn relation_id(table: Oid) -> pg_sys::LockRelId {
    pg_sys::LockRelId {
        relId: table,
        dbId: Oid::from_u32(server::database_oid()),
    }
}

impl TableLock {
    fn mode(self) -> LOCKMODE {
        if self.exclusive {
            pg_sys::AccessExclusiveLock as LOCKMODE
        } else {
            pg_sys::ShareRowExclusiveLock as LOCKMODE
        }
    }

    /// Locks until the end of the transaction. Raises `lock_not_available` after `timeout`.
    pub(crate) fn lock(self, timeout: Duration) {
        lock_within(self.table, self.mode(), timeout);
    }

    pub(crate) fn is_held(self) -> bool {
        compat::lock::is_held(&relation_tag(self.table), self.mode())
    }

    /// Keeps a lock of this transaction after its commit. An abort of any later transaction releases it.
    pub(crate) fn keep_for_session(self) {
        // SAFETY: the server copies the id. The lock is held, so this does not wait.
        unsafe { pg_sys::LockRelationIdForSession(&mut relation_id(self.table), self.mode()) };
    }

    pub(crate) fn unlock_for_session(self) {
        // SAFETY: the server copies the id, and warns if the lock is not held.
        unsafe { pg_sys::UnlockRelationIdForSession(&mut relation_id(self.table), self.mode()) };
    }

    /// Has standbys take a lock that this process holds, until the current transaction ends.
    pub(crate) fn log_for_standbys(self) {
        if self.exclusive {
            // SAFETY: in a transaction on a primary; it assigns the transaction id under which it logs the lock.
            unsafe { pg_sys::LogAccessExclusiveLock(relation_id(self.table).dbId, self.table) };
        }
    }

    /// Releases a lock that was taken in a subtransaction which has committed.
    pub(crate) fn unlock(self) {
        // SAFETY: warns if the lock is not held. It has passed to the transaction, not to the running portal.
        unsafe {
            let owner = (&raw mut pg_sys::CurrentResourceOwner).replace(pg_sys::CurTransactionResourceOwner);
            pg_sys::UnlockRelationOid(self.table, self.mode());
            pg_sys::CurrentResourceOwner = owner;
        }
    }
}

/// Takes a table's ROW EXCLUSIVE for the session, until [`unpin`] or an abort. Raises `lock_not_available` after `timeout`.
pub(crate) fn pin(table: Oid, timeout: Duration) {
    let mode = pg_sys::RowExclusiveLock as LOCKMODE;
    // For the transaction first: a session lock that is granted just before the timeout would stay unnoticed.
    lock_within(table, mode, timeout);
    // SAFETY: the server copies the id. The lock is held, so this does not wait.
    unsafe { pg_sys::LockRelationIdForSession(&mut relation_id(table), mode) };
}

pub(crate) fn unpin(table: Oid) {
    // SAFETY: the server copies the id, and warns if the lock is not held.
    unsafe {
        pg_sys::UnlockRelationIdForSession(&mut relation_id(table), pg_sys::RowExclusiveLock as LOCKMODE)
    };
}

/// Call it at exit after [`pin`] or [`TableLock::keep_for_session`]. The server releases such locks only with an abort,
/// so they would outlast a process that exits between two transactions.
pub(crate) fn release_session_locks() {
    // SAFETY: needs no transaction, and leaves the locks of an open one.
    unsafe { pg_sys::LockReleaseSession(pg_sys::DEFAULT_LOCKMETHOD as pg_sys::LOCKMETHODID) };
}

/// Takes the SHARE UPDATE EXCLUSIVE of a concurrent build for the session, until [`release_at_commit`] or an abort.
pub(crate) fn hold_against_ddl(table: Oid) {
    let mode = pg_sys::ShareUpdateExclusiveLock as LOCKMODE;
    // SAFETY: in a transaction; the server copies the id.
    unsafe {
        pg_sys::LockRelationOid(table, mode);
        pg_sys::LockRelationIdForSession(&mut relation_id(table), mode);
    }
}

/// Passes the lock of [`hold_against_ddl`] to the current transaction.
pub(crate) fn release_at_commit(table: Oid) {
    let mode = pg_sys::ShareUpdateExclusiveLock as LOCKMODE;
    // SAFETY: as above. The lock is held, so this does not wait.
    unsafe {
        pg_sys::LockRelationOid(table, mode);
        pg_sys::UnlockRelationIdForSession(&mut relation_id(table), mode);
    }
}

pub(crate) fn relation_tag(relation: Oid) -> pg_sys::LOCKTAG {
    pg_sys::LOCKTAG {
        locktag_field1: server::database_oid(),
        locktag_field2: relation.to_u32(),
        locktag_field3: 0,
        locktag_field4: 0,
        locktag_type: pg_sys::LockTagType::LOCKTAG_RELATION as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
    }
}

/// Whether this process holds a table in the mode of row changes, or in that of TRUNCATE.
pub(crate) fn is_held_for_writing(table: Oid) -> bool {
    let tag = relation_tag(table);
    let modes = [pg_sys::RowExclusiveLock, pg_sys::AccessExclusiveLock];
    modes
        .iter()
        .any(|mode| compat::lock::is_held(&tag, *mode as LOCKMODE))
}

/// Whether this process has the lock of [`lock_for_rows`].
pub(crate) fn is_held_for_rows(table: Oid) -> bool {
    compat::lock::is_held(&relation_tag(table), pg_sys::RowExclusiveLock as LOCKMODE)
}

/// Locks a table for row changes. Without `wait`, returns false if that is not possible at once.
pub(crate) fn lock_for_rows(table: Oid, wait: bool) -> bool {
    let mode = pg_sys::RowExclusiveLock as LOCKMODE;
    // SAFETY: in a transaction; locking an oid that is gone is harmless.
    unsafe {
        if wait {
            pg_sys::LockRelationOid(table, mode);
        }
        wait || pg_sys::ConditionalLockRelationOid(table, mode)
    }
}

/// A process that waits for a lock of this one, if any. Cheap while no process waits for any lock. In a transaction.
pub(crate) fn waiter_for_this_process() -> Result<Option<i32>, spi::Error> {
    // SAFETY: process entries are never freed. The fields are read without a lock and only select candidates.
    let waiting: Vec<i32> = unsafe {
        let (entries, count) = ((*pg_sys::ProcGlobal).allProcs, (*pg_sys::ProcGlobal).allProcCount);
        (0..count as usize)
            .map(|number| entries.add(number))
            .filter(|entry| !(&raw const (**entry).waitLock).read_volatile().is_null())
            .map(|entry| (&raw const (*entry).pid).read_volatile())
            .collect()
    };
    if waiting.is_empty() {
        return Ok(None);
    }
    bgworker::with_latest_snapshot(|| {
        spi::read_one(
            "SELECT pid FROM pg_catalog.unnest($1) AS pid \
              WHERE pg_catalog.pg_backend_pid() = ANY (pg_catalog.pg_blocking_pids(pid)) LIMIT 1",
            &[waiting.into()],
            |row| row.get(1),
        )
    })
}

/// The session's `lock_timeout`, if it has one.
pub(crate) fn timeout() -> Option<Duration> {
    // SAFETY: the value of a setting.
    let milliseconds = unsafe { pg_sys::LockTimeout };
    (milliseconds > 0).then(|| Duration::from_millis(milliseconds.unsigned_abs().into()))
}

/// Runs `work` while these relations cannot be dropped. None if that would need a wait. In a transaction.
pub(crate) fn if_readable<R>(relations: &[Oid], work: impl FnOnce() -> R) -> Option<R> {
    const MODE: i32 = pg_sys::AccessShareLock as i32;
    // SAFETY: locking an oid that is gone is harmless.
    let is_locked = |relation: &Oid| unsafe { pg_sys::ConditionalLockRelationOid(*relation, MODE) };
    let locked = Vec::from_iter(relations.iter().copied().take_while(is_locked));
    let result = (locked.len() == relations.len()).then(work);
    for relation in locked {
        // SAFETY: it was locked above. After an error the abort releases it.
        unsafe { pg_sys::UnlockRelationOid(relation, MODE) };
    }
    result
}

/// The session's `deadlock_timeout`.
pub(crate) fn deadlock_timeout() -> Duration {
    // SAFETY: the value of a setting.
    Duration::from_millis(unsafe { pg_sys::DeadlockTimeout }.unsigned_abs().into())
}

/// The tag of an advisory lock that users cannot take. Other locks of pg_ha change its second field.
pub(crate) fn origin_lock_tag(origin: u16) -> pg_sys::LOCKTAG {
    // Users' advisory locks have 1 or 2 in the last field.
    pg_sys::LOCKTAG {
        // SAFETY: a variable of this process.
        locktag_field1: unsafe { pg_sys::MyDatabaseId }.to_u32(),
        locktag_field2: 0x6861,
        locktag_field3: u32::from(origin),
        locktag_field4: 3,
        locktag_type: pg_sys::LockTagType::LOCKTAG_ADVISORY as u8,
        locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
    }
}

/// Sends SIGTERM to every client backend that waits for a heavyweight lock. A signal handler may call it.
pub(crate) fn terminate_waiting_sessions() {
    // SAFETY: the entries live as long as the server, and single words of them are read without a lock. An entry's free list
    // tells its kind, and never changes. As in `pg_terminate_backend()`, the process may be exiting just now.
    unsafe {
        let header = pg_sys::ProcGlobal;
        for index in 0..(*header).allProcCount as usize {
            let entry = (*header).allProcs.add(index);
            if (*entry).procgloballist == &raw mut (*header).freeProcs
                && !(&raw const (*entry).waitLock).read_volatile().is_null()
            {
                super::latch::terminate((&raw const (*entry).pid).read_volatile());
            }
        }
    }
}

/// `SET LOCAL lock_timeout = 0`.
pub(crate) fn disable_timeout() {
    if timeout().is_none() {
        return;
    }
    super::xact::require();
    // SAFETY: a setting of this process, in a transaction; nul-terminated literals.
    unsafe {
        pg_sys::set_config_option(
            c"lock_timeout".as_ptr(),
            c"0".as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_SESSION,
            pg_sys::GucAction::GUC_ACTION_LOCAL,
            true,
            0,
            false,
        );
    }
}
