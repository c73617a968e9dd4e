//! Checks of this server's disk: damaged pages, and the room for WAL.

use std::collections::BTreeMap;

use pg_ha_model::{marker, text};

use crate::group::{scrub, wal_reserve};
use crate::node::prerequisites::Check;
use crate::pg::{pages, server};
use crate::{guc, shmem, status};

pub(super) fn checks() -> Vec<Check> {
    let mut checks = vec![data_pages()];
    if wal_reserve::is_refusing() && !server::in_recovery() {
        checks.push(Check::new(
            "room for WAL",
            false,
            format!("writes are refused: {}", marker::DISK_FULL),
            "room for WAL, and for the reserve that lets the server start",
            "Repair the archive, or free some space on the disk of pg_wal. Never remove files from pg_wal. Writes then \
             resume by themselves.",
        ));
    }
    checks
}

fn data_pages() -> Check {
    const WANTED: &str = "none is damaged";
    scrub::comparison::refresh();
    let mut objects: BTreeMap<(String, bool), usize> = BTreeMap::new();
    for mark in scrub::load().marks {
        let key = (scrub::object_of(&mark), mark.missing > 0);
        *objects.entry(key).or_default() += mark.missing.max(1) as usize;
    }
    if objects.is_empty() {
        let found = if !pages::have_checksums() {
            marker::UNCHECKED
        } else if guc::scrub_interval().is_none() {
            "checked only by queries, since ha.scrub_interval is 0"
        } else {
            WANTED
        };
        return Check::new("data pages", true, found, WANTED, "");
    }
    let damage = objects.iter().map(|((object, is_missing), count)| {
        let pages = text::count(count, "page", "pages");
        format!(
            "{pages} {} {object}",
            if *is_missing { "missing from" } else { "of" }
        )
    });
    let own = status::nodes().into_iter().find(|row| row.is_local);
    let reinit = format!(
        "pg_ha reinit {}",
        text::shell_word(&own.map(|row| row.node_name).unwrap_or_default())
    );
    let cure = if server::in_recovery() {
        format!("Check this host's disk. Then rebuild the member: {reinit}")
    } else if shmem::is_group_of_several() {
        format!(
            "Check this host's disk. Switch over to a standby without damage, and then run: {reinit}. If there is none, \
                 REINDEX repairs an index, and a table needs a backup."
        )
    } else {
        "Check this host's disk. REINDEX repairs an index, and a table needs a backup.".to_owned()
    };
    Check::new(
        "data pages",
        false,
        format!("damaged: {}", Vec::from_iter(damage).join("; ")),
        WANTED,
        cure,
    )
}
