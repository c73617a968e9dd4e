//! Notifications, as `NOTIFY` raises them and `LISTEN` receives them.

use std::ffi::{CStr, CString, c_char, c_int};

use pgrx::pg_sys::{self, ffi::pg_guard_ffi_boundary};

use super::utility::Statement;
use super::{datum, encoding, xact};

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn Async_Notify(channel: *const c_char, payload: *const c_char);
    fn Async_Listen(channel: *const c_char);
    fn Async_Unlisten(channel: *const c_char);
    fn Async_UnlistenAll();
    static mut notifyInterruptPending: c_int;
}

/// Listens on a channel once the transaction commits. Its name is in the server's encoding.
pub(crate) fn listen(channel: &[u8]) {
    xact::require();
    let channel = CString::new(channel).unwrap_or_default();
    // SAFETY: in a transaction; the name is copied.
    unsafe { pg_guard_ffi_boundary(|| Async_Listen(channel.as_ptr())) }
}

/// The reverse of [`listen`].
pub(crate) fn unlisten(channel: &[u8]) {
    xact::require();
    let channel = CString::new(channel).unwrap_or_default();
    // SAFETY: in a transaction; the name is copied.
    unsafe { pg_guard_ffi_boundary(|| Async_Unlisten(channel.as_ptr())) }
}

/// `UNLISTEN *`.
pub(crate) fn unlisten_all() {
    xact::require();
    // SAFETY: in a transaction.
    unsafe { pg_guard_ffi_boundary(|| Async_UnlistenAll()) }
}

/// The rows of `pg_listening_channels()`, in the server's encoding.
pub(crate) fn channels() -> Vec<Vec<u8>> {
    xact::require();
    let mut channels = Vec::new();
    // SAFETY: the calls of a set-returning function without arguments, which returns texts until it says that it is done.
    unsafe {
        let mut function = pg_sys::FmgrInfo::default();
        pg_sys::fmgr_info(pg_sys::F_PG_LISTENING_CHANNELS.into(), &mut function);
        let mut set = pg_sys::ReturnSetInfo {
            type_: pg_sys::NodeTag::T_ReturnSetInfo,
            econtext: pg_sys::CreateStandaloneExprContext(),
            allowedModes: pg_sys::SetFunctionReturnMode::SFRM_ValuePerCall as i32,
            ..Default::default()
        };
        let mut call = pg_sys::FunctionCallInfoBaseData {
            flinfo: &raw mut function,
            resultinfo: (&raw mut set).cast(),
            ..Default::default()
        };
        loop {
            let name = pg_sys::pg_listening_channels(&mut call);
            if set.isDone == pg_sys::ExprDoneCond::ExprEndResult {
                break;
            }
            channels.push(
                CStr::from_ptr(pg_sys::text_to_cstring(name.cast_mut_ptr()))
                    .to_bytes()
                    .to_vec(),
            );
        }
        pg_sys::FreeExprContext(set.econtext, true);
    }
    channels
}

/// Makes this session read the queue before its next ReadyForQuery. A sender signals only after it has released its locks,
/// and from PostgreSQL 19 on not at all if another sender is about to.
pub(crate) fn read_queue_soon() {
    // SAFETY: a flag of this process, which its signal handler sets in the same way.
    unsafe { (&raw mut notifyInterruptPending).write_volatile(1) }
}

/// Takes the lock that a transaction holds from queueing its notifications until it has committed, if that is free.
pub(crate) fn try_lock_queue() -> bool {
    xact::require();
    let tag = pg_sys::LOCKTAG {
        locktag_field1: 0,
        locktag_field2: pg_sys::DatabaseRelationId.to_u32(),
        locktag_field3: 0,
        locktag_field4: 0,
        locktag_type: pg_sys::LockTagType::LOCKTAG_OBJECT as u8,
        locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
    };
    // SAFETY: in a transaction, whose end releases the lock.
    let result =
        unsafe { pg_sys::LockAcquire(&tag, pg_sys::AccessExclusiveLock as pg_sys::LOCKMODE, false, true) };
    result != pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL
}

/// Notifies the listeners of a channel when the transaction commits.
pub(crate) fn raise(channel: &str, payload: &str) {
    let [channel, payload] = [channel, payload].map(|text| encoding::c_string(text).unwrap_or_default());
    // SAFETY: in a transaction; both texts are checked and copied.
    unsafe {
        pg_guard_ffi_boundary(|| Async_Notify(channel.as_ptr(), payload.as_ptr()));
    }
}

/// The fraction of the server's queue that is in use. A commit that finds it full fails.
pub(crate) fn queue_usage() -> f64 {
    // SAFETY: the function has no argument, and returns a float8.
    unsafe { pgrx::direct_function_call(pg_sys::pg_notification_queue_usage, &[]) }.unwrap_or_default()
}

/// The channel and payload of a `NOTIFY`.
pub(crate) fn of(statement: &Statement) -> Option<(String, String)> {
    let notify = statement.node::<pg_sys::NotifyStmt>()?;
    // SAFETY: the grammar gives a name, and a string or null.
    let text = |text: *mut c_char| (!text.is_null()).then(|| unsafe { datum::identifier(text) });
    Some((
        text(notify.conditionname)?,
        text(notify.payload).unwrap_or_default(),
    ))
}
