//! The release of the local catalog, which lags behind the library until `ALTER EXTENSION pg_ha UPDATE`.

use pg_ha_model::{CatalogState, Release};
use pgrx::pg_sys;

use super::entries;
use crate::pg::error::SqlResult;
use crate::pg::process_cell::ProcessCell;
use crate::pg::{bgworker, inval, server, systable};

/// An invalidation generation, and the release at that time. The end of each script raises the generation.
static KNOWN: ProcessCell<Option<(u64, Option<Release>)>> = ProcessCell::new(None);

fn read() -> Option<Release> {
    let mut release = None;
    systable::each(pg_sys::ExtensionRelationId, |row| {
        if row.name(c"extname") == "pg_ha" {
            release = row
                .text(c"extversion")
                .and_then(|version| Release::of(version.to_str().ok()?));
        }
    });
    release
}

fn installed() -> Option<Release> {
    inval::register();
    let generation = inval::generation();
    let known = KNOWN.get().filter(|known| known.0 == generation);
    let installed = known.map_or_else(read, |known| known.1);
    KNOWN.set(Some((generation, installed)));
    installed
}

/// The release of this database's catalog; None without one, or while a script of ours runs. Code that uses a new
/// object first asks `catalog_release() > Some(Release::PREVIOUS)`. In a transaction; needs no privilege and no snapshot.
pub(crate) fn catalog_release() -> Option<Release> {
    // The server records the new version before it runs the script, which may be one that creates everything.
    if server::runs_own_script() {
        None
    } else {
        installed()
    }
}

/// The state of this database's catalog, on the same conditions.
pub(crate) fn catalog_state() -> CatalogState {
    match catalog_release() {
        None if server::runs_own_script() => CatalogState::Outdated,
        release => CatalogState::of(release),
    }
}

/// Whether this database has a catalog that the library works on: that of [`Release::PREVIOUS`], or the current one.
pub(crate) fn has_catalog() -> bool {
    catalog_state() >= CatalogState::Previous
}

/// The group's entry with the release of its first database's catalog. All members read it, also without a database.
const GROUP_ENTRY: &str = "catalog_release";

/// Whether the group's catalog has been updated, after which no member can run [`Release::PREVIOUS`] any more.
pub(crate) fn is_group_updated() -> bool {
    entries::get(GROUP_ENTRY).and_then(|version| Release::of(&version)) > Some(Release::PREVIOUS)
}

/// Tells the group of its updated catalog, and returns whether it knows. For a worker in the primary's first database.
pub(crate) fn publish_to_group() -> SqlResult<bool> {
    if is_group_updated() {
        return Ok(true);
    }
    let release = bgworker::read(|| SqlResult::Ok(catalog_release()))?;
    let Some(release) = release.filter(|release| *release > Release::PREVIOUS) else {
        return Ok(false);
    };
    entries::set(GROUP_ENTRY, Some(&release.to_string())).map(|()| true)
}
