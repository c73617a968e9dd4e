//! The layout of the server's structs, compared with that of the headers that this library was built with.
//!
//! PostgreSQL checks only the major version when it loads a library, but a minor release can change a struct.

use std::mem::offset_of;

use pgrx::pg_sys;

use crate::pg::server;

/// The releases whose `ResultRelInfo` is larger than in the ones before and after them.
const LARGER_RESULT_REL_INFO: [u32; 3] = [150_009, 160_005, 170_001];

/// The structs that are known or measured to differ.
pub(crate) fn differing_structs() -> Vec<&'static str> {
    let count = |setting: i32| usize::try_from(setting).unwrap_or_default();
    // SAFETY: arithmetic on settings that are fixed while the server runs.
    let measured = unsafe {
        [
            (
                "ReplicationSlot",
                pg_sys::ReplicationSlotsShmemSize(),
                count(pg_sys::max_replication_slots) * size_of::<pg_sys::ReplicationSlot>(),
            ),
            (
                "WalSnd",
                pg_sys::WalSndShmemSize(),
                offset_of!(pg_sys::WalSndCtlData, walsnds)
                    + count(pg_sys::max_wal_senders) * size_of::<pg_sys::WalSnd>(),
            ),
            (
                "WalRcvData",
                pg_sys::WalRcvShmemSize(),
                size_of::<pg_sys::WalRcvData>(),
            ),
        ]
    };
    let mut differing: Vec<&str> = measured
        .into_iter()
        .filter(|(_, running, built)| running != built)
        .map(|(name, _, _)| name)
        .collect();
    if LARGER_RESULT_REL_INFO.contains(&server::version_number())
        != LARGER_RESULT_REL_INFO.contains(&server::running_version())
    {
        differing.push("ResultRelInfo");
    }
    differing
}
