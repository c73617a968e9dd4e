//! The replication set of each table in schema mode `automatic`: `default`. After a switch to mode `manual`, a table
//! without a key is in `default_insert_only`.
//!
//! A table that the user has given a column list or a row filter, or has taken out of both sets, is left alone.

use pgrx::pg_sys::Oid;

use super::transaction;
use crate::logical::catalog::repset_tables::{self as members, DEFAULT, Member};
use crate::logical::catalog::{extensions, membership, schema_mode};
use crate::pg::error::SqlResult;
use crate::pg::relation::{self, Relation};
use crate::pg::{server, spi};

/// The id of the predefined set `default_insert_only`.
const INSERT_ONLY: i32 = 2;

/// Adds every table that is in no set, and moves those whose key has come or gone. Returns the former.
pub(crate) fn add_all_tables() -> SqlResult<Vec<Oid>> {
    let tables: Vec<(Oid, bool)> = spi::read(
        "SELECT c.oid, c.oid NOT IN (SELECT coalesce(pg_catalog.pg_partition_root(relation), relation)::oid \
                                       FROM ha.replication_set_tables) \
           FROM pg_catalog.pg_class c \
          WHERE c.relkind IN ('r', 'p') AND c.oid >= 16384 AND NOT c.relispartition ORDER BY 1",
        &[],
        columns!(_, _),
    )?;
    members::without_event_triggers(|| {
        tables
            .iter()
            .try_for_each(|(table, is_new)| assign(*table, *is_new))
    })?;
    let added = tables
        .into_iter()
        .filter(|(table, is_new)| *is_new && membership::of(*table).is_some());
    Ok(added.map(|(table, _)| table).collect())
}

/// Moves the tables without a key to the predefined set that fits the schema mode, which has changed.
pub(crate) fn assign_keyless_tables() -> SqlResult<()> {
    let is_covered = schema_mode::covers_keyless_tables();
    let tables: Vec<(Oid, bool)> = spi::read(
        "SELECT t.relation::oid, bool_or(t.set_id NOT IN ($1, $2) AND (s.replicate_update OR s.replicate_delete)) \
           FROM ha.replication_set_tables t JOIN ha.replication_sets s USING (set_id) GROUP BY 1 ORDER BY 1",
        &[DEFAULT.into(), INSERT_ONLY.into()],
        columns!(_, _),
    )?;
    for (oid, is_in_own_set) in tables {
        let Some(table) = relation::by_oid(oid)? else {
            continue;
        };
        if has_key(&table)? {
            continue;
        }
        assign(oid, false)?;
        if !is_covered && (is_in_own_set || members::contains(DEFAULT, oid)?) {
            report!(
                ERRCODE_WARNING,
                "updates and deletes of table {} are no longer replicated",
                table.quoted()
            )
            .detail("In schema mode manual they need a primary key or a replica identity.")
            .hint("Add a primary key, or set REPLICA IDENTITY using ALTER TABLE.")
            .warn();
        }
    }
    // The mode decides what identifies a row, also in tables that stay in their sets.
    server::invalidate_all_relations();
    Ok(())
}

/// Puts a table into the set that fits its definition. Unless `is_new`, it must be in one of the two already.
pub(crate) fn assign(table: Oid, is_new: bool) -> SqlResult<()> {
    let Some(table) = relation::by_oid(table)?.filter(is_user_table) else {
        return Ok(());
    };
    let mut present = Vec::new();
    for set in [DEFAULT, INSERT_ONLY] {
        match members::member(set, table.oid)? {
            Some(member) if !is_whole(&member) => return Ok(()),
            Some(_) => present.push(set),
            None => {}
        }
    }
    if let Some(root) = table.partition_root {
        // The root's membership covers its partitions.
        if members::contains(DEFAULT, root)? || members::contains(INSERT_ONLY, root)? {
            for set in present {
                members::delete(set, table.oid)?;
            }
        }
        return assign(root, false);
    }
    let is_local = |extension: String| extensions::is_local(&extension);
    if present.is_empty() && (!is_new || members::extension_of(table.oid)?.is_some_and(is_local)) {
        return Ok(());
    }
    let wanted = if schema_mode::covers_keyless_tables() || has_key(&table)? {
        DEFAULT
    } else {
        INSERT_ONLY
    };
    // Added first, so that the table keeps its trigger.
    if !present.contains(&wanted) {
        members::insert(wanted, &Member::whole(table.oid))?;
    }
    for set in present.into_iter().filter(|set| *set != wanted) {
        members::delete(set, table.oid)?;
    }
    Ok(())
}

/// Whether a running statement will end with [`assign`] for this member of a set.
pub(crate) fn is_about_to_assign(set: i32, member: &Member) -> bool {
    set == DEFAULT
        && is_whole(member)
        && transaction::is_altering(member.relation)
        && schema_mode::is_automatic()
}

fn is_user_table(table: &Relation) -> bool {
    matches!(table.kind, 'r' | 'p') && table.persistence == 'p' && !table.is_system
}

fn is_whole(member: &Member) -> bool {
    member.columns.is_none() && member.row_filter.is_none() && member.include_partitions
}

/// Whether the updates and deletes of a table, and of all its partitions, carry what finds their rows.
fn has_key(table: &Relation) -> SqlResult<bool> {
    let partitions = match table.kind {
        'p' => relation::leaf_partitions(table.oid)?,
        _ => Vec::new(),
    };
    if !table.has_identity || !partitions.iter().all(|partition| partition.has_identity) {
        return Ok(false);
    }
    // Generated columns are not sent.
    let sent = relation::columns(table.oid)?;
    Ok(relation::identity_columns(table.oid)?
        .iter()
        .all(|column| sent.contains(column)))
}
