//! Catalog facts about relations that decide whether they can be replicated.

use std::ptr::null_mut;

use pgrx::pg_sys::{self, Oid};

use super::spi::{Error, Row, look_up, read, read_one};
use super::{server, systable};

/// A relation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Relation {
    pub(crate) oid: Oid,
    pub(crate) schema_oid: u32,
    pub(crate) schema: String,
    pub(crate) name: String,
    /// `pg_class.relkind`.
    pub(crate) kind: char,
    /// `pg_class.relpersistence`.
    pub(crate) persistence: char,
    /// `pg_class.relreplident`.
    pub(crate) replica_identity: char,
    /// Whether updates and deletes carry a key (or, with FULL, the whole row) that finds the row again.
    pub(crate) has_identity: bool,
    pub(crate) has_primary_key: bool,
    /// The root of the partition tree that it is a part of, if it is not itself a root.
    pub(crate) partition_root: Option<Oid>,
    /// Whether it belongs to PostgreSQL or to this extension.
    pub(crate) is_system: bool,
}

impl Relation {
    /// For messages: `schema.name`, quoted where SQL needs it.
    pub(crate) fn quoted(&self) -> String {
        // The schema's real name, which has a number in it, means nothing to its user.
        let schema = if self.persistence == 't' {
            "pg_temp"
        } else {
            &self.schema
        };
        pgrx::spi::quote_qualified_identifier(schema, &self.name)
    }
}

const QUERY: &str = "\
SELECT c.oid, c.relnamespace, n.nspname::text, c.relname::text, c.relkind::text, c.relpersistence::text,
       c.relreplident::text,
       CASE c.relreplident
           WHEN 'f' THEN true
           WHEN 'n' THEN false
           WHEN 'i' THEN EXISTS (SELECT FROM pg_catalog.pg_index i
                                  WHERE i.indrelid = c.oid AND i.indisreplident AND i.indisvalid)
           ELSE EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisprimary
                           AND i.indisvalid AND i.indimmediate)
       END,
       EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisprimary),
       CASE WHEN c.relispartition THEN pg_catalog.pg_partition_root(c.oid)::oid END,
       (c.oid < 16384 OR n.nspname IN ('pg_catalog', 'information_schema', 'pg_toast', 'ha'))
           AND (n.nspname, c.relname) <> ('ha', 'large_object_chunks')
  FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace";

fn from_row(row: &Row<'_>) -> Result<Relation, Error> {
    let letter = |column| -> Result<char, Error> {
        let text: String = row.get(column)?;
        text.chars().next().ok_or(Error::Null { column })
    };
    let schema_oid: Oid = row.get(2)?;
    Ok(Relation {
        oid: row.get(1)?,
        schema_oid: schema_oid.to_u32(),
        schema: row.get(3)?,
        name: row.get(4)?,
        kind: letter(5)?,
        persistence: letter(6)?,
        replica_identity: letter(7)?,
        has_identity: row.get(8)?,
        has_primary_key: row.get(9)?,
        partition_root: row.maybe(10)?,
        is_system: row.get(11)?,
    })
}

/// The relation with this oid.
pub(crate) fn by_oid(oid: Oid) -> Result<Option<Relation>, Error> {
    Ok(look_up(&format!("{QUERY} WHERE c.oid = $1"), &[oid.into()], from_row)?.pop())
}

/// The tables, ordinary and partitioned, whose schema and name match these regular expressions; system tables and
/// those of other sessions are left out.
pub(crate) fn tables_matching(schema: Option<&str>, name: Option<&str>) -> Result<Vec<Relation>, Error> {
    read(
        &format!(
            "{QUERY} WHERE c.relkind IN ('r', 'p') AND n.nspname !~ '^pg_' AND c.oid >= 16384 \
               AND n.nspname NOT IN ('information_schema', 'ha') \
               AND ($1 IS NULL OR n.nspname ~ $1) AND ($2 IS NULL OR c.relname ~ $2) \
             ORDER BY n.nspname, c.relname"
        ),
        &[schema.into(), name.into()],
        from_row,
    )
}

/// The tables of one schema, in the same way.
pub(crate) fn tables_of_schema(schema: &str) -> Result<Vec<Relation>, Error> {
    read(
        &format!(
            "{QUERY} WHERE c.relkind IN ('r', 'p') AND n.nspname = $1::text::name AND c.oid >= 16384 \
             ORDER BY c.relname"
        ),
        &[schema.into()],
        from_row,
    )
}

/// Whether there is a schema of this name.
pub(crate) fn schema_exists(schema: &str) -> Result<bool, Error> {
    Ok(read_one(
        "SELECT 1 FROM pg_catalog.pg_namespace WHERE nspname = $1::text::name",
        &[schema.into()],
        |row| row.get::<i32>(1),
    )?
    .is_some())
}

/// The columns of a relation that are stored and sent.
pub(crate) fn columns(oid: Oid) -> Result<Vec<String>, Error> {
    look_up(
        "SELECT attname::text FROM pg_catalog.pg_attribute \
          WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum",
        &[oid.into()],
        |row| row.get(1),
    )
}

/// The columns that updates and deletes find rows by; all of them for replica identity FULL.
pub(crate) fn identity_columns(oid: Oid) -> Result<Vec<String>, Error> {
    look_up(
        "SELECT a.attname::text \
           FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_class c ON c.oid = a.attrelid \
          WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped \
            AND (c.relreplident = 'f' AND a.attgenerated = '' OR EXISTS \
                 (SELECT FROM pg_catalog.pg_index i \
                   WHERE i.indrelid = c.oid \
                     AND (c.relreplident = 'd' AND i.indisprimary OR c.relreplident = 'i' AND i.indisreplident) \
                     AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]))) \
          ORDER BY a.attnum",
        &[oid.into()],
        |row| row.get(1),
    )
}

/// The kind of a column name that is not among [`columns`].
pub(crate) enum ColumnKind {
    Missing,
    System,
    Generated,
}

/// Classifies a column name that is not among [`columns`].
pub(crate) fn column_kind(oid: Oid, name: &str) -> Result<ColumnKind, Error> {
    let system = read_one(
        "SELECT attnum < 0 FROM pg_catalog.pg_attribute \
          WHERE attrelid = $1 AND attname = $2::text::name AND NOT attisdropped",
        &[oid.into(), name.into()],
        |row| row.get::<bool>(1),
    )?;
    Ok(match system {
        None => ColumnKind::Missing,
        Some(true) => ColumnKind::System,
        Some(false) => ColumnKind::Generated,
    })
}

/// The name of a column, unless its values are generated.
pub(crate) fn stored_column(table: Oid, number: i16) -> Option<String> {
    super::xact::require();
    // SAFETY: catalog lookups; the second one is for a column that exists.
    unsafe {
        let name = pg_sys::get_attname(table, number, true);
        (!name.is_null() && pg_sys::get_attgenerated(table, number) == 0)
            .then(|| super::datum::identifier(name))
    }
}

/// The partitions of a table that hold rows on this server.
pub(crate) fn leaf_partitions(root: Oid) -> Result<Vec<Relation>, Error> {
    read(
        &format!(
            "{QUERY} WHERE c.relkind = 'r' AND c.oid = ANY \
               (ARRAY(SELECT relid::oid FROM pg_catalog.pg_partition_tree($1::oid::regclass) WHERE isleaf)) \
             ORDER BY n.nspname, c.relname"
        ),
        &[root.into()],
        from_row,
    )
}

/// For `… = ANY (…)` in queries here or on a provider: the oids of a table, given as SQL, and of all below it. Unlike `OR … IN`
/// or a join, which the planner expects to meet a thousand rows, this is answered by an index: it is asked for each table.
pub(crate) fn with_partitions(table: &str) -> String {
    format!(
        "ARRAY(SELECT {table}::oid UNION SELECT relid::oid FROM pg_catalog.pg_partition_tree({table}::oid))"
    )
}

/// A relation's name with its schema, unquoted, for messages.
pub(crate) fn label(oid: Oid) -> String {
    server::relation_name(oid).map_or_else(
        || oid.to_u32().to_string(),
        |(schema, name)| format!("{schema}.{name}"),
    )
}

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn find_all_inheritors(
        parent: pg_sys::Oid,
        lock: pg_sys::LOCKMODE,
        parents: *mut *mut pg_sys::List,
    ) -> *mut pg_sys::List;
    /// rewrite/rewriteSupport.h
    fn get_rewrite_oid(relation: Oid, name: *const core::ffi::c_char, missing_ok: bool) -> Oid;
}

/// Whether a relation exists, and is neither the server's nor the extension's. In a transaction.
pub(crate) fn is_users(relation: Oid) -> bool {
    relation.to_u32() >= pg_sys::FirstNormalObjectId && {
        // SAFETY: a catalog look-up, which gives 0 for an unknown relation.
        let schema = unsafe { pg_sys::get_rel_namespace(relation) };
        schema != pg_sys::InvalidOid && !super::server::is_own_schema(schema)
    }
}

/// Whether a relation exists, and is temporary. In a transaction.
pub(crate) fn is_temporary(relation: Oid) -> bool {
    // SAFETY: catalog look-ups, which give no schema for a relation that is gone.
    unsafe { pg_sys::isAnyTempNamespace(pg_sys::get_rel_namespace(relation)) }
}

/// The owner of a relation that exists. In a transaction.
pub(crate) fn owner(relation: Oid) -> Option<Oid> {
    // SAFETY: a catalog look-up, released again.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::RELOID as _, relation.into());
        if tuple.is_null() {
            return None;
        }
        let owner = (*pg_sys::GETSTRUCT!(tuple)
            .get()
            .cast::<pg_sys::FormData_pg_class>())
        .relowner;
        pg_sys::ReleaseSysCache(tuple);
        Some(owner)
    }
}

/// A table and everything below it, locked.
pub(crate) fn inheritors(root: pg_sys::Oid, lock: pg_sys::LOCKMODE) -> Vec<pg_sys::Oid> {
    // SAFETY: in a transaction; the list holds oids.
    unsafe {
        let list =
            pg_sys::ffi::pg_guard_ffi_boundary(|| find_all_inheritors(root, lock, core::ptr::null_mut()));
        let count = if list.is_null() { 0 } else { (*list).length };
        (0..count)
            .map(|position| pg_sys::list_nth_oid(list, position))
            .collect()
    }
}

/// These relations, and all that the views among them refer to. Takes no lock on them, and no snapshot.
pub(crate) fn through_views(mut relations: Vec<Oid>) -> Vec<Oid> {
    /// `pg_rewrite`, and its index on the oid.
    const RULES: (Oid, Oid) = (Oid::from_u32(2618), Oid::from_u32(2692));
    let mut next = 0;
    while let Some(&relation) = relations.get(next) {
        next += 1;
        // SAFETY: a lookup in the catalog cache, in a transaction. It returns no oid for a table.
        let rule = unsafe {
            pg_sys::ffi::pg_guard_ffi_boundary(|| get_rewrite_oid(relation, c"_RETURN".as_ptr(), true))
        };
        systable::each_with(RULES.0, RULES.1, rule, |rule| {
            let Some(query) = rule.text(c"ev_action") else {
                return;
            };
            let (mut used, mut functions, mut has_policies) = (null_mut(), null_mut(), false);
            // SAFETY: the text is a stored list of queries, and the result a list of oids in the current memory context.
            unsafe {
                let query = pg_sys::stringToNode(query.as_ptr());
                pg_sys::extract_query_dependencies(
                    query.cast(),
                    &mut used,
                    &mut functions,
                    &mut has_policies,
                );
                for index in 0..used.as_ref().map_or(0, |list| list.length) {
                    let oid = pg_sys::list_nth_oid(used, index);
                    if !relations.contains(&oid) {
                        relations.push(oid);
                    }
                }
            }
        });
    }
    relations
}

/// What `ALTER TRIGGER … DEPENDS ON EXTENSION pg_ha` does. That statement would lock readers out, and take a further entry
/// of the lock table. The table must be locked.
pub(crate) fn drop_trigger_with_extension(table: Oid, trigger: &str) {
    let name = super::encoding::c_string(trigger).unwrap_or_default();
    let address = |class, object| pg_sys::ObjectAddress {
        classId: class,
        objectId: object,
        objectSubId: 0,
    };
    // SAFETY: in a transaction; both lookups raise an error for an object that does not exist.
    unsafe {
        pg_sys::CommandCounterIncrement();
        pg_sys::recordDependencyOn(
            &address(
                pg_sys::TriggerRelationId,
                pg_sys::get_trigger_oid(table, name.as_ptr(), false),
            ),
            &address(
                pg_sys::ExtensionRelationId,
                pg_sys::get_extension_oid(c"pg_ha".as_ptr(), false),
            ),
            pg_sys::DependencyType::DEPENDENCY_AUTO_EXTENSION,
        );
        pg_sys::CommandCounterIncrement();
    }
}

/// Whether a relation that this transaction has locked has a trigger that a user has created.
pub(crate) fn has_user_triggers(relation: Oid) -> bool {
    // SAFETY: the lock keeps the relation; its descriptor is null or has as many triggers as it says.
    unsafe {
        let opened = pgrx::PgRelation::open(relation);
        (*opened.as_ptr()).trigdesc.as_ref().is_some_and(|all| {
            let triggers = std::slice::from_raw_parts(all.triggers, all.numtriggers as usize);
            triggers.iter().any(|trigger| !trigger.tgisinternal)
        })
    }
}

/// `pg_class.relkind`; a zero if there is no such relation. In a transaction.
pub(crate) fn kind(relation: Oid) -> char {
    // SAFETY: a lookup in the catalog cache.
    char::from(unsafe { pg_sys::get_rel_relkind(relation) } as u8)
}

/// Whether it is a user's logged table, perhaps partitioned, that belongs to no extension. In a transaction.
pub(crate) fn is_ordinary_table(relation: Oid) -> bool {
    if relation.to_u32() < pg_sys::FirstNormalObjectId || !matches!(kind(relation), 'r' | 'p') {
        return false;
    }
    // SAFETY: catalog lookups for a relation that exists.
    unsafe {
        pg_sys::get_rel_persistence(relation) as u8 == pg_sys::RELPERSISTENCE_PERMANENT
            && pg_sys::getExtensionOfObject(pg_sys::RelationRelationId, relation) == pg_sys::InvalidOid
    }
}

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn RenameConstraintById(constraint: Oid, name: *const core::ffi::c_char);
}

/// Renames a constraint that has no index, and not the constraints that inherit from it. Checks no privilege.
pub(crate) fn rename_constraint(constraint: Oid, name: &str) {
    let name = super::encoding::c_string(name).unwrap_or_default();
    // SAFETY: in a transaction; the server copies the name, and raises if it is taken.
    unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| RenameConstraintById(constraint, name.as_ptr())) };
    super::session::next_command();
}

/// Renames an index with its constraint, or a sequence. That blocks no reader or writer of a table. Checks no privilege.
pub(crate) fn rename(relation: Oid, name: &str) {
    let (name, is_index) = (
        super::encoding::c_string(name).unwrap_or_default(),
        matches!(kind(relation), 'i' | 'I'),
    );
    // SAFETY: in a transaction; the server copies the name, and raises if it is taken.
    unsafe { pg_sys::RenameRelationInternal(relation, name.as_ptr(), true, is_index) };
    super::session::next_command();
}

/// Makes a table due for autovacuum's ANALYZE, as if so many of its rows had changed. It may be gone. In a transaction.
pub(crate) fn count_changes(table: pg_sys::Oid, rows: i64) {
    super::xact::require();
    // SAFETY: null, or an open relation, which is closed again. After an error the abort closes it.
    unsafe {
        let relation = pg_sys::try_relation_open(table, pg_sys::AccessShareLock as i32);
        if !relation.is_null() {
            super::compat::storage::count_changes(relation, rows);
            pg_sys::relation_close(relation, pg_sys::AccessShareLock as i32);
        }
    }
}
