//! The run id: a random number that identifies one run of one postmaster, and is never written to disk.
//!
//! A standby sends it in the startup packet of its WAL stream, and its controller sends it as part of the boot id. The
//! primary compares the two ([`pg_ha_failover::stream_owner`]). No copy of a member's files can produce a match.

use std::sync::OnceLock;

use pg_ha_model::Conninfo;

use crate::pg::compat::wal::SEND_ALL_AT_SHUTDOWN;
use crate::pg::{config, random};
use crate::shmem::streams;

/// Standbys have this name in their stored `primary_conninfo`.
const OPTION: &std::ffi::CStr = c"pg_ha.run_id";

/// The most that [`add_to`] adds to a connection string.
pub(super) const MAX_ADDED_BYTES: usize =
    " options='-c pg_ha.run_id=2147483647'".len() + SEND_ALL_AT_SHUTDOWN.len();

/// Set in the postmaster and inherited by its children.
static RUN_ID: OnceLock<u32> = OnceLock::new();

/// Between 1 and `i32::MAX`.
pub(super) fn get() -> u32 {
    *RUN_ID.get_or_init(|| ((random::number() >> 33) as u32).max(1))
}

/// Draws the run id and lets walsenders record those of their standbys. Called once, in `_PG_init`.
pub(super) fn register() {
    get();
    config::define_walsender_option(OPTION, c"Run id of the standby at the other end.", |id| {
        streams::record_run_id(id.unsigned_abs());
    });
}

/// A boot id for a controller that starts: the run id in the upper half, and a random lower half.
pub(super) fn new_boot_id() -> u64 {
    u64::from(get()) << 32 | random::number() >> 32
}

/// The run id in a boot id.
pub(super) fn of_boot_id(boot_id: u64) -> u32 {
    (boot_id >> 32) as u32
}

/// Adds the run id to a `primary_conninfo`, and what lets a switchover get the last record. An empty one stays empty.
pub(super) fn add_to(conninfo: &str) -> String {
    let added = || {
        let mut parsed = Conninfo::parse(conninfo).ok().filter(|_| !conninfo.is_empty())?;
        let own = parsed.get("options").unwrap_or_default();
        let options = format!(
            "{own}{SEND_ALL_AT_SHUTDOWN} -c {}={}",
            OPTION.to_string_lossy(),
            get()
        );
        parsed.set("options", options.trim_start()).ok()?;
        Some(parsed.to_conninfo())
    };
    added().unwrap_or_else(|| conninfo.to_owned())
}
