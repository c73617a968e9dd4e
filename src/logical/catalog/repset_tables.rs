//! `ha.replication_set_tables`: which tables belong to which sets.
//!
//! Every change invalidates the tables concerned. The invalidation is in the WAL with the commit, so that running
//! decoding sessions notice it at exactly that position.

use pgrx::pg_sys::Oid;

use crate::pg::spi::{Error, Row, execute, look_up, read, read_one, write};
use crate::pg::{event_trigger, server, session};

/// The id of the predefined set `default`.
pub(crate) const DEFAULT: i32 = 1;

/// Whether the table is in the set.
pub(crate) fn contains(set_id: i32, relation: Oid) -> Result<bool, Error> {
    Ok(read_one(
        "SELECT 1 FROM ha.replication_set_tables WHERE set_id = $1 AND relation = $2::oid::regclass",
        &[set_id.into(), relation.into()],
        |row| row.get::<i32>(1),
    )?
    .is_some())
}

/// The extension that a table belongs to.
pub(crate) fn extension_of(relation: Oid) -> Result<Option<String>, Error> {
    read_one(
        "SELECT e.extname::text FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_extension e ON e.oid = d.refobjid \
          WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = $1 AND d.deptype = 'e'",
        &[relation.into()],
        |row| row.get(1),
    )
}

/// The tables of a set, as far as they exist.
pub(crate) fn of_set(set_id: i32) -> Result<Vec<Oid>, Error> {
    read(
        "SELECT t.relation::oid FROM ha.replication_set_tables t \
           JOIN pg_catalog.pg_class c ON c.oid = t.relation WHERE t.set_id = $1 ORDER BY 1",
        &[set_id.into()],
        |row| row.get(1),
    )
}

/// A table's membership in a set.
pub(crate) struct Member {
    pub(crate) relation: Oid,
    /// None: all columns.
    pub(crate) columns: Option<Vec<String>>,
    pub(crate) row_filter: Option<String>,
    pub(crate) include_partitions: bool,
}

impl Member {
    /// All rows and columns, and all partitions.
    pub(crate) fn whole(relation: Oid) -> Member {
        Member {
            relation,
            columns: None,
            row_filter: None,
            include_partitions: true,
        }
    }
}

const MEMBERS: &str = "SELECT t.relation::oid, t.columns, t.row_filter, t.include_partitions \
     FROM ha.replication_set_tables t JOIN pg_catalog.pg_class c ON c.oid = t.relation WHERE t.set_id = $1";

fn from_row(row: &Row<'_>) -> Result<Member, Error> {
    Ok(Member {
        relation: row.get(1)?,
        columns: row.maybe(2)?,
        row_filter: row.maybe(3)?,
        include_partitions: row.get(4)?,
    })
}

/// The tables of a set with what is sent of them, as far as they exist.
pub(crate) fn members(set_id: i32) -> Result<Vec<Member>, Error> {
    read(&format!("{MEMBERS} ORDER BY 1"), &[set_id.into()], from_row)
}

/// One of them.
pub(crate) fn member(set_id: i32, relation: Oid) -> Result<Option<Member>, Error> {
    let query = format!("{MEMBERS} AND t.relation = $2::oid::regclass");
    Ok(look_up(&query, &[set_id.into(), relation.into()], from_row)?.pop())
}

/// Adds a table to a set.
pub(crate) fn insert(set_id: i32, member: &Member) -> Result<(), Error> {
    execute(
        "INSERT INTO ha.replication_set_tables (relation, set_id, columns, row_filter, include_partitions) \
         VALUES ($1::oid::regclass, $2, $3, $4, $5)",
        &[
            member.relation.into(),
            set_id.into(),
            member.columns.clone().into(),
            member.row_filter.as_deref().into(),
            member.include_partitions.into(),
        ],
    )?;
    if member.include_partitions || relation_kind(member.relation)? == Some('r') {
        create_delete_trigger(member.relation)?;
    }
    invalidate(member.relation)
}

fn relation_kind(relation: Oid) -> Result<Option<char>, Error> {
    let kind: Option<String> = read_one(
        "SELECT relkind::text FROM pg_catalog.pg_class WHERE oid = $1",
        &[relation.into()],
        |row| row.get(1),
    )?;
    Ok(kind.and_then(|kind| kind.chars().next()))
}

/// Creates the trigger that records tombstones, unless the table or an ancestor has one. It is dropped with the
/// extension. (Its name includes the table's oid, since a partition also inherits its ancestors' triggers.)
fn create_delete_trigger(relation: Oid) -> Result<(), Error> {
    let mut found: Vec<String> = look_up(
        "SELECT pg_catalog.format('%I.%I', n.nspname, c.relname) \
           FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
          WHERE c.oid = $1 AND NOT EXISTS (SELECT FROM pg_catalog.pg_trigger t WHERE t.tgrelid = c.oid \
                                              AND t.tgfoid = 'ha.remember_delete()'::pg_catalog.regprocedure)",
        &[relation.into()],
        |row| row.get(1),
    )?;
    let Some(table) = found.pop() else { return Ok(()) };
    let name = format!("ha_remember_delete_{}", relation.to_u32());
    own_trigger_ddl(&format!(
        "CREATE TRIGGER {name} AFTER DELETE OR UPDATE ON {table} FOR EACH ROW \
         EXECUTE FUNCTION ha.remember_delete()"
    ))?;
    crate::pg::relation::drop_trigger_with_extension(relation, &name);
    Ok(())
}

/// Runs DDL on one of pg_ha's triggers. Ordinary event triggers do not fire, since they could log or reject a statement
/// that no user has sent. Ours are enabled always.
pub(super) fn own_trigger_ddl(statement: &str) -> Result<(), Error> {
    let run = || execute(statement, &[]).map(drop);
    if event_trigger::any_foreign() {
        without_event_triggers(run)
    } else {
        run()
    }
}

/// Each change of this setting discards the session's plans, so work on many tables runs within one call.
pub(crate) fn without_event_triggers<R>(work: impl FnOnce() -> R) -> R {
    session::with_any_settings(&[("session_replication_role", "replica")], work)
}

/// Drops that trigger from tables that are no longer in any set. On a table that is in use it stays, and does no harm.
pub(crate) fn drop_delete_triggers(relations: &[Oid]) -> Result<(), Error> {
    let triggers: Vec<(Oid, String)> = read(
        "SELECT t.tgrelid, pg_catalog.format('DROP TRIGGER %I ON %I.%I', t.tgname, n.nspname, c.relname) \
           FROM pg_catalog.pg_trigger t JOIN pg_catalog.pg_class c ON c.oid = t.tgrelid \
           JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
          WHERE t.tgrelid = ANY ($1::oid[]) AND t.tgparentid = 0 \
            AND t.tgfoid = 'ha.remember_delete()'::pg_catalog.regprocedure \
            AND NOT EXISTS (SELECT FROM ha.replication_set_tables m WHERE m.relation = t.tgrelid)",
        &[relations.to_vec().into()],
        columns!(_, _),
    )?;
    for (relation, drop_trigger) in triggers {
        let all: Vec<Oid> = read(
            "SELECT $1 UNION SELECT relid::oid FROM pg_catalog.pg_partition_tree($1::oid::regclass)",
            &[relation.into()],
            |row| row.get(1),
        )?;
        if all.into_iter().all(server::try_lock_exclusively) {
            own_trigger_ddl(&drop_trigger)?;
        }
    }
    Ok(())
}

/// Takes a table out of a set; false if it was not in it.
pub(crate) fn delete(set_id: i32, relation: Oid) -> Result<bool, Error> {
    let deleted = execute(
        "DELETE FROM ha.replication_set_tables WHERE set_id = $1 AND relation = $2::oid::regclass",
        &[set_id.into(), relation.into()],
    )?;
    if deleted > 0 {
        invalidate(relation)?;
        drop_delete_triggers(&[relation])?;
    }
    Ok(deleted > 0)
}

/// Takes the tables of other extensions out of their sets, but leaves them their triggers. Returns what [`insert`] needs to
/// put them back.
pub(crate) fn take_of_extensions() -> Result<Vec<(i32, Member)>, Error> {
    let taken = write(
        "DELETE FROM ha.replication_set_tables t USING pg_catalog.pg_depend d, pg_catalog.pg_extension e \
          WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = t.relation AND d.deptype = 'e' \
            AND e.oid = d.refobjid AND e.extname <> 'pg_ha' \
         RETURNING t.relation::oid, t.columns, t.row_filter, t.include_partitions, t.set_id",
        &[],
        |row| Ok((row.get(5)?, from_row(row)?)),
    )?;
    taken
        .iter()
        .try_for_each(|(_, member)| invalidate(member.relation))?;
    session::log_invalidations();
    Ok(taken)
}

/// Takes all tables out of a set.
pub(crate) fn delete_set(set_id: i32) -> Result<(), Error> {
    let tables = of_set(set_id)?;
    invalidate_set(set_id)?;
    execute(
        "DELETE FROM ha.replication_set_tables WHERE set_id = $1",
        &[set_id.into()],
    )?;
    drop_delete_triggers(&tables)
}

/// Makes decoding sessions reload all tables of a set.
pub(crate) fn invalidate_set(set_id: i32) -> Result<(), Error> {
    of_set(set_id)?.into_iter().try_for_each(invalidate)
}

/// The table itself and, where it is partitioned, everything below it.
fn invalidate(relation: Oid) -> Result<(), Error> {
    let relations: Vec<Oid> = read(
        "SELECT c.oid FROM pg_catalog.pg_class c WHERE c.oid = $1 \
         UNION SELECT relid::oid FROM pg_catalog.pg_partition_tree($1::oid::regclass)",
        &[relation.into()],
        |row| row.get(1),
    )?;
    relations.into_iter().for_each(server::invalidate_relation);
    Ok(())
}
