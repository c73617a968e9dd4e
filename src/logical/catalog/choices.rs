//! The owner's [`Choices`] in `ha.schema_state`, and `ha.local_unlogged`.

use pg_ha_join::terms::Choices;
use pgrx::pg_sys::Oid;

use super::membership::extension_relation;
use super::schema_mode;
use crate::node::release::has_catalog;
use crate::pg::spi::{Error, execute, read};
use crate::pg::{systable, xact};
use crate::shmem;

/// The choices, and whether this group awaits its clients.
fn stored() -> Option<(Choices, bool)> {
    let table = extension_relation(c"schema_state").filter(|_| has_catalog())?;
    let mut found = None;
    systable::each(table, |row| {
        let choices = Choices {
            has_level: row.boolean(c"has_level"),
            defers_level: row.boolean(c"defers_level"),
            has_local_large_objects: row.boolean(c"has_local_large_objects"),
            join_sends_large_objects: row.boolean(c"join_sends_large_objects"),
        };
        found = Some((choices, row.boolean(c"awaits_clients")));
    });
    found
}

/// The choices as last committed. In a transaction; needs no privilege and no snapshot.
pub(crate) fn get() -> Option<Choices> {
    stored().map(|(choices, _)| choices)
}

/// Whether this node subscribes to another group, as last committed.
pub(crate) fn has_provider() -> bool {
    extension_relation(c"subscription_catalog").is_some_and(|table| !systable::all(table, |_| ()).is_empty())
}

/// The choices, if several groups take writes at a named level, in schema mode `automatic`. Groups that were connected by
/// hand have none until their owner names one.
pub(crate) fn of_writable_groups() -> Option<Choices> {
    get().filter(|choices| {
        choices.has_level && !choices.defers_level && schema_mode::is_automatic() && has_provider()
    })
}

/// Changes the choices of this node alone. Needs a superuser.
pub(crate) fn change(edit: impl FnOnce(&mut Choices)) -> Result<(), Error> {
    let Some(before) = get() else { return Ok(()) };
    let mut after = before;
    edit(&mut after);
    let columns = [
        ("has_level", before.has_level, after.has_level),
        ("defers_level", before.defers_level, after.defers_level),
        (
            "has_local_large_objects",
            before.has_local_large_objects,
            after.has_local_large_objects,
        ),
        (
            "join_sends_large_objects",
            before.join_sends_large_objects,
            after.join_sends_large_objects,
        ),
    ];
    let mut changed = columns.into_iter().filter(|(_, before, after)| before != after);
    changed.try_for_each(|(column, _, value)| set(column, value))
}

fn set(column: &str, value: bool) -> Result<(), Error> {
    xact::after_commit(shmem::catalog_changed);
    execute(
        &format!("UPDATE ha.schema_state SET {column} = $1"),
        &[value.into()],
    )
    .map(drop)
}

/// Records that the owner has named a level, so that every group may take writes.
pub(crate) fn note_level() -> Result<(), Error> {
    change(|choices| (choices.has_level, choices.defers_level) = (true, false))?;
    set_awaits_clients(false)
}

/// Whether this group has joined for a major upgrade, and has not got the clients yet.
pub(crate) fn awaits_clients() -> bool {
    stored().is_some_and(|(_, awaits)| awaits) && has_provider()
}

pub(crate) fn set_awaits_clients(awaits: bool) -> Result<(), Error> {
    match stored() {
        Some((_, before)) if before != awaits => set("awaits_clients", awaits),
        _ => Ok(()),
    }
}

/// Returns to the state of a database that is no node.
pub(crate) fn reset() -> Result<(), Error> {
    change(|choices| *choices = Choices::default())?;
    set_awaits_clients(false)
}

/// The unlogged relations that are declared local, quoted and qualified. Needs a superuser.
pub(crate) fn local_unlogged() -> Result<Vec<String>, Error> {
    read(
        "SELECT format('%I.%I', nspname, relname) FROM ha.local_unlogged JOIN pg_class c ON c.oid = relation \
           JOIN pg_namespace n ON n.oid = relnamespace WHERE relpersistence = 'u'",
        &[],
        |row| row.get(1),
    )
}

/// Declares those of these relations local that are unlogged. Needs a superuser.
pub(crate) fn declare_local(relations: Vec<Oid>) -> Result<(), Error> {
    if !relations.is_empty() {
        let sql = "INSERT INTO ha.local_unlogged SELECT oid FROM pg_class WHERE oid = ANY ($1) AND relpersistence = 'u' \
                   ON CONFLICT DO NOTHING";
        execute(sql, &[relations.into()])?;
    }
    Ok(())
}
