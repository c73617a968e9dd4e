//! The schema mode in `ha.schema_state`: whether DDL is replicated and tables join replication sets by themselves.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use super::membership::extension_relation;
use crate::pg::spi::{Error, execute};
use crate::pg::systable::scan;
use crate::pg::{server, xact};
use crate::shmem;

/// Whether the mode is `automatic`, as last committed. False without the extension. In a transaction; needs no
/// privilege and no snapshot.
pub(crate) fn is_automatic() -> bool {
    let mut automatic = false;
    if let Some(table) = extension_relation(c"schema_state").filter(|_| server::has_extension()) {
        // SAFETY: in a transaction; the table exists.
        unsafe {
            scan(table, pg_sys::InvalidOid, None, |row| {
                automatic = row.boolean(c"automatic");
            });
        }
    }
    automatic
}

/// Whether tables without a key replicate their updates and deletes: in mode `automatic`. Decoding can ask too.
/// It may see the catalog of a release before 0.3.0, where the mode is in no user catalog table and covers none. In a
/// database with the extension.
pub(crate) fn covers_keyless_tables() -> bool {
    let Some(table) = extension_relation(c"schema_state") else {
        return false;
    };
    let (lock, mut automatic) = (pg_sys::AccessShareLock as i32, false);
    // SAFETY: in a transaction; the options of a plain table are the standard ones, and are read while it is open.
    unsafe {
        let relation = pg_sys::relation_open(table, lock);
        let options = (*relation).rd_options.cast::<pg_sys::StdRdOptions>();
        if (*(*relation).rd_rel).relkind as u8 == pg_sys::RELKIND_RELATION
            && options.as_ref().is_some_and(|options| options.user_catalog_table)
        {
            scan(table, pg_sys::InvalidOid, None, |row| {
                automatic = row.boolean(c"automatic");
            });
        }
        pg_sys::relation_close(relation, lock);
    }
    automatic
}

/// Sets the mode of this node alone.
pub(crate) fn set(automatic: bool) -> Result<(), Error> {
    xact::after_commit(shmem::catalog_changed);
    execute("UPDATE ha.schema_state SET automatic = $1", &[automatic.into()]).map(drop)
}

/// Returns to the state of a database that is no node.
pub(crate) fn reset() -> Result<(), Error> {
    super::choices::reset()?;
    execute("SELECT ha.ddl_start_at(0, 'manual')", &[]).map(drop)
}
