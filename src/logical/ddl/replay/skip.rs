//! Skipping a statement that cannot be replayed: `ha.ddl_skip`, and the hint that names it.

use crate::logical::catalog::ddl_log::Entry;
use crate::logical::catalog::membership::extension_relation;
use crate::logical::catalog::schema_mode;
use crate::logical::ddl::{privileged, sets};
use crate::pg::error::SqlResult;
use crate::pg::{session, systable};

/// The number by which `ha.ddl_skip` can name an entry, and the table of its requests. In a transaction.
fn skippable(entry: &Entry) -> Option<(i64, pgrx::pg_sys::Oid)> {
    let id = entry
        .id
        .filter(|_| entry.run().is_some() && schema_mode::is_automatic())?;
    Some((id, extension_relation(c"ddl_skips")?))
}

/// Whether the administrator has asked to go on without this statement.
pub(crate) fn is_skipped(entry: &Entry) -> bool {
    skippable(entry)
        .is_some_and(|(id, table)| systable::all(table, |row| row.bigint(c"ddl_id")).contains(&id))
}

/// Replicates the tables of a skipped statement that exist here, as they are replicated on the other nodes.
pub(crate) fn assign_sets(entry: &Entry) -> SqlResult<()> {
    privileged(|| {
        for ((schema, name), is_new) in entry.run().into_iter().flat_map(|run| &run.tables) {
            if let Some(table) = session::find_relation(schema, name) {
                sets::assign(table, *is_new)?;
            }
        }
        Ok(())
    })
}

/// The advice for an entry whose replay fails. `pg_ha status` finds the call in it.
pub(crate) fn hint(entry: &Entry) -> Option<String> {
    let (id, _) = skippable(entry)?;
    Some(format!(
        "Run SELECT ha.ddl_skip({id}) to go on without this statement."
    ))
}
