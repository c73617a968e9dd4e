//! The files in `pg_logical/mappings`, by which decoding follows the rows of a catalog through VACUUM FULL or CLUSTER.
//!
//! Replay writes them, but a restartpoint removes all that no logical slot needs. So a standby that has had one before
//! its copy existed lacks them.

use std::fs;

use pg_ha_model::Lsn;

use crate::pg::server;

/// The positions of the rewrites that have left a file, in order.
pub(super) fn list() -> Vec<Lsn> {
    let Ok(listing) = fs::read_dir(server::data_directory().join("pg_logical/mappings")) else {
        return Vec::new();
    };
    let mut found: Vec<Lsn> = listing
        .filter_map(|entry| {
            // An empty file has no WAL record, so standbys never had it.
            let entry = entry
                .ok()
                .filter(|entry| entry.metadata().is_ok_and(|file| file.len() > 0))?;
            let name = entry.file_name();
            let position = name.to_str()?.strip_prefix("map-")?.split('-').nth(2)?;
            position.replace('_', "/").parse().ok()
        })
        .collect();
    found.sort_unstable();
    found.dedup();
    found
}
