//! Advisory locks in this server's lock manager, with the tags that `pg_advisory_lock()` gives them.

use std::time::Duration;

use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::{self, LOCKMODE, LockAcquireResult};
use serde::{Deserialize, Serialize};

use super::error::SqlResult;
use super::{compat, server, session, subxact};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct AdvisoryLock {
    pub(crate) key: (u32, u32),
    /// The key is two integers rather than one bigint. The two kinds never conflict.
    pub(crate) is_pair: bool,
    pub(crate) is_shared: bool,
}

impl AdvisoryLock {
    pub(crate) fn exclusive(key: i64) -> AdvisoryLock {
        AdvisoryLock {
            key: ((key >> 32) as u32, key as u32),
            is_pair: false,
            is_shared: false,
        }
    }

    pub(crate) fn tag(self) -> pg_sys::LOCKTAG {
        pg_sys::LOCKTAG {
            locktag_field1: server::database_oid(),
            locktag_field2: self.key.0,
            locktag_field3: self.key.1,
            locktag_field4: 1 + u16::from(self.is_pair),
            locktag_type: pg_sys::LockTagType::LOCKTAG_ADVISORY as u8,
            locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
        }
    }

    fn mode(self) -> LOCKMODE {
        (if self.is_shared {
            pg_sys::ShareLock
        } else {
            pg_sys::ExclusiveLock
        }) as LOCKMODE
    }

    /// Whether this process holds it, for the transaction or the session.
    pub(crate) fn is_held(self) -> bool {
        compat::lock::is_held(&self.tag(), self.mode())
    }

    /// Whether this process holds it in either mode.
    pub(crate) fn is_held_in_any_mode(self) -> bool {
        [true, false]
            .into_iter()
            .any(|is_shared| AdvisoryLock { is_shared, ..self }.is_held())
    }

    /// The tag of a second lock with this key, whose holders are the sessions that wait for the exclusive mode.
    pub(crate) fn waiters_tag(self) -> pg_sys::LOCKTAG {
        pg_sys::LOCKTAG {
            locktag_type: pg_sys::LockTagType::LOCKTAG_USERLOCK as u8,
            ..self.tag()
        }
    }

    /// Shows this session as one of those waiters, until it is called with false or the session ends.
    pub(crate) fn set_waiting(self, is_waiting: bool) {
        let (tag, mode) = (self.waiters_tag(), pg_sys::RowExclusiveLock as LOCKMODE);
        // SAFETY: a session lock needs no transaction. Only `has_waiters` conflicts with it, for a moment.
        unsafe {
            if is_waiting {
                pg_sys::LockAcquire(&tag, mode, true, false);
            } else {
                pg_sys::LockRelease(&tag, mode, true);
            }
        }
    }

    /// Whether another session has called [`Self::set_waiting`].
    pub(crate) fn has_waiters(self) -> bool {
        let (tag, mode) = (self.waiters_tag(), pg_sys::ShareLock as LOCKMODE);
        // SAFETY: in a transaction; the lock is released only if it was granted.
        unsafe {
            pg_sys::LockAcquire(&tag, mode, false, true) == LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
                || !pg_sys::LockRelease(&tag, mode, false)
        }
    }

    /// Takes it if that is possible at once.
    pub(crate) fn try_lock(self, for_session: bool) -> bool {
        // SAFETY: in a transaction.
        unsafe {
            pg_sys::LockAcquire(&self.tag(), self.mode(), for_session, true)
                != LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
        }
    }

    /// Takes it for the transaction, unless that takes longer than `limit`. The server looks for a deadlock within that time.
    ///
    /// A session lock that is granted just before the timeout would stay unnoticed, so use [`Self::keep_for_session`].
    pub(crate) fn lock_within(self, limit: Duration) -> SqlResult<bool> {
        let [timeout, check] = [limit, limit / 2].map(|time| time.as_millis().max(1).to_string());
        let settings = [
            ("lock_timeout", timeout.as_str()),
            ("deadlock_timeout", &check),
            ("log_lock_waits", "off"),
        ];
        // SAFETY: in a transaction.
        let lock = || unsafe { pg_sys::LockAcquire(&self.tag(), self.mode(), false, limit.is_zero()) };
        match subxact::run(|| SqlResult::Ok(session::with_any_settings(&settings, lock))) {
            Ok(outcome) => Ok(outcome? != LockAcquireResult::LOCKACQUIRE_NOT_AVAIL),
            Err(caught) if caught.sqlstate == PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE => Ok(false),
            Err(caught) => Err(caught.into()),
        }
    }

    /// Takes [`Self::lock_within`] back.
    pub(crate) fn unlock(self) {
        // SAFETY: warns if the lock is not held. It has passed to the transaction, not to the running portal.
        unsafe {
            let owner = (&raw mut pg_sys::CurrentResourceOwner).replace(pg_sys::CurTransactionResourceOwner);
            pg_sys::LockRelease(&self.tag(), self.mode(), false);
            pg_sys::CurrentResourceOwner = owner;
        }
    }

    /// Turns the lock of [`Self::lock_within`] into one of the session.
    pub(crate) fn keep_for_session(self) {
        self.try_lock(true);
        self.unlock();
    }

    pub(crate) fn unlock_for_session(self) {
        // SAFETY: warns if the lock is not held.
        unsafe { pg_sys::LockRelease(&self.tag(), self.mode(), true) };
    }
}
