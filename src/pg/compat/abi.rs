//! The layout of the server's structs, compared with that of the headers that this library was built with.
//!
//! PostgreSQL checks only the major version when it loads a library, but a minor release can change a struct.

use std::mem::offset_of;

use pgrx::pg_sys;

use crate::pg::server;

/// The releases whose `ResultRelInfo` is larger than in the ones before and after them.
const LARGER_RESULT_REL_INFO: [u32; 3] = [150_009, 160_005, 170_001];

/// The structs that are known or measured to differ. In a transaction.
pub(crate) fn differing_structs() -> Vec<&'static str> {
    let count = |setting: i32| usize::try_from(setting).unwrap_or_default();
    // SAFETY: a setting that is fixed while the server runs.
    let senders = count(unsafe { pg_sys::max_wal_senders });
    let built = [
        (
            "ReplicationSlot",
            count(super::slot::capacity()) * size_of::<pg_sys::ReplicationSlot>(),
        ),
        (
            "WalSnd",
            offset_of!(pg_sys::WalSndCtlData, walsnds) + senders * size_of::<pg_sys::WalSnd>(),
        ),
        ("WalRcvData", size_of::<pg_sys::WalRcvData>()),
    ];
    let mut differing: Vec<&str> = (built.into_iter().zip(running_sizes()))
        .filter(|((_, built), running)| running.is_some_and(|running| running != *built))
        .map(|((name, _), _)| name)
        .collect();
    if LARGER_RESULT_REL_INFO.contains(&server::version_number())
        != LARGER_RESULT_REL_INFO.contains(&server::running_version())
    {
        differing.push("ResultRelInfo");
    }
    differing
}

/// The bytes of shared memory that the server has for its slots, its walsenders and its walreceiver.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
fn running_sizes() -> [Option<usize>; 3] {
    // SAFETY: arithmetic on settings that are fixed while the server runs.
    unsafe {
        [
            pg_sys::ReplicationSlotsShmemSize(),
            pg_sys::WalSndShmemSize(),
            pg_sys::WalRcvShmemSize(),
        ]
    }
    .map(Some)
}

/// The same, from the server's list of allocations. None for one that it does not have.
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
fn running_sizes() -> [Option<usize>; 3] {
    let query = "SELECT size FROM pg_catalog.pg_shmem_allocations WHERE name OPERATOR(pg_catalog.=) $1";
    ["ReplicationSlot Ctl", "Wal Sender Ctl", "Wal Receiver Ctl"].map(|name| {
        let read = || crate::pg::spi::read_one(query, &[name.into()], |row| row.get::<i64>(1));
        usize::try_from(crate::pg::utility::as_extension_owner(read).ok()??).ok()
    })
}
