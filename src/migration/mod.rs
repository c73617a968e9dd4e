//! Migrations: what brings the files and the catalog of an earlier release to a form that this one works on.
//!
//! Only these modules and the readers of stored formats may name a release before the previous one.

mod auto_conf;
pub(crate) mod catalog;
mod install_script;
pub(crate) mod outcome;
pub(crate) mod scripts;

use crate::pg::error::SqlResult;

/// Migrates the files, in a postmaster that starts. A step finds by itself whether it has anything to do, since a backup
/// can bring old files back at any time.
pub(crate) fn files() -> SqlResult<()> {
    auto_conf::clean()
}
