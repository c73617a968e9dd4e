//! The tables that a statement must freeze: from the objects that it names to replicated tables with their partitions.

use pgrx::pg_sys::Oid;

use super::privileged;
use crate::logical::catalog::ddl_log::TableName;
use crate::logical::catalog::membership;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::{server, spi, systable};

/// What a statement changes or locks.
#[derive(Default)]
pub(super) struct Scope {
    /// Rows that other nodes wrote before the statement might not fit afterwards.
    pub(super) needs_freeze: bool,
    pub(super) tables: Vec<TableLock>,
    /// Objects, by catalog and OID, whose dependent tables change.
    pub(super) objects: Vec<(Oid, Oid)>,
    /// Roles whose objects are dropped.
    pub(super) owners: Vec<Oid>,
    /// Tables that are dropped. The tables at the other end of their foreign keys are locked too.
    pub(super) dropped: Vec<Oid>,
    /// The constraints and columns of a table that are dropped or change their type, locked like `dropped`.
    pub(super) parts: Vec<(Oid, String)>,
    /// A table that gets a new partition, which takes a range from its default partition if it has one.
    pub(super) parent: Option<Oid>,
    /// A table whose partition is attached or detached. The rows are checked against its foreign keys, in both directions.
    pub(super) regrouped: Option<Oid>,
}

/// A table to freeze.
pub(super) struct Target {
    pub(super) lock: TableLock,
    pub(super) name: TableName,
}

impl Scope {
    /// Adds the tables that follow from the other fields.
    pub(super) fn complete(&mut self) -> SqlResult<()> {
        let oids = |sql: &str, arguments: &[_]| spi::read(sql, arguments, |row| row.get::<Oid>(1));
        let mut found = Vec::new();
        for (class, object) in &self.objects {
            found.extend(oids(
                "WITH RECURSIVE dependent (class, object) AS ( \
                     SELECT $1, $2 UNION \
                     SELECT d.classid, d.objid FROM dependent \
                       JOIN pg_depend d ON (d.refclassid, d.refobjid) = (class, object)) \
                 SELECT object FROM dependent WHERE class = 'pg_class'::regclass",
                &[(*class).into(), (*object).into()],
            )?);
        }
        if !self.owners.is_empty() {
            let sql = "SELECT oid FROM pg_class WHERE relowner = ANY ($1) AND relkind IN ('r', 'p')";
            found.extend(oids(sql, &[self.owners.clone().into()])?);
        }
        let whole = self.dropped.iter().map(|table| (*table, None));
        for (table, part) in whole.chain(
            self.parts
                .iter()
                .map(|(table, part)| (*table, Some(part.clone()))),
        ) {
            found.extend(spi::look_up(
                "SELECT CASE conrelid WHEN $1 THEN confrelid ELSE conrelid END FROM pg_constraint \
                  WHERE oid = ANY (ARRAY(SELECT objid FROM pg_depend WHERE classid = 'pg_constraint'::regclass \
                                            AND refclassid = 'pg_class'::regclass AND refobjid = $1)) \
                    AND contype = 'f' AND $1 IN (conrelid, confrelid) \
                    AND ($2 IS NULL OR conname::text = $2 \
                         OR (SELECT attnum FROM pg_attribute WHERE attrelid = $1 AND attname::text = $2) \
                            = ANY (CASE conrelid WHEN $1 THEN conkey ELSE confkey END))",
                &[table.into(), part.into()],
                |row| row.get::<Oid>(1),
            )?);
        }
        if let Some(parent) = self.parent {
            let sql = "SELECT partdefid FROM pg_partitioned_table WHERE partrelid = $1 AND partdefid <> 0";
            self.needs_freeze |= !oids(sql, &[parent.into()])?.is_empty();
        }
        if let Some(table) = self.regrouped {
            let sql = "SELECT CASE conrelid WHEN $1 THEN confrelid ELSE conrelid END FROM pg_constraint \
                        WHERE contype = 'f' AND $1 IN (conrelid, confrelid)";
            let linked = oids(sql, &[table.into()])?.into_iter();
            self.tables.extend(linked.map(|table| TableLock {
                table,
                exclusive: false,
            }));
        }
        self.tables.extend(found.into_iter().map(|table| TableLock {
            table,
            exclusive: true,
        }));
        Ok(())
    }

    /// The tables that other nodes may write to, parents first. Those that this transaction created are unknown there.
    pub(super) fn targets(&self, is_new: impl Fn(Oid) -> bool) -> SqlResult<Vec<Target>> {
        let mut targets: Vec<Target> = Vec::new();
        for wanted in self.tables.iter().filter(|wanted| !is_new(wanted.table)) {
            // Appliers reach a partition through its root, so the whole tree is frozen. A new partition
            // that takes no rows from another locks no other, and must not cost more with each.
            let is_alone = !self.needs_freeze
                && self.parent == Some(wanted.table)
                && systable::partition_root(wanted.table) == wanted.table;
            let family: Vec<Oid> = if is_alone {
                vec![wanted.table]
            } else {
                spi::read(
                    "WITH RECURSIVE family (oid) AS ( \
                 SELECT coalesce(pg_partition_root($1)::oid, $1) \
                 UNION SELECT inhrelid FROM family JOIN pg_inherits ON inhparent = oid) \
             SELECT oid FROM family",
                    &[wanted.table.into()],
                    |row| row.get(1),
                )?
            };
            let is_root = family.first() == Some(&wanted.table);
            for table in family {
                let exclusive = wanted.exclusive && (is_root || table == wanted.table);
                if let Some(known) = targets.iter_mut().find(|known| known.lock.table == table) {
                    known.lock.exclusive |= exclusive;
                } else if !is_new(table)
                    && membership::of(table).is_some()
                    && let Some(name) = server::relation_name(table)
                {
                    let lock = TableLock { table, exclusive };
                    targets.push(Target { lock, name });
                }
            }
        }
        Ok(targets)
    }
}

/// The replicated tables of an extension.
pub(super) fn of_extension(extension: &str) -> SqlResult<Vec<Oid>> {
    let sql = "SELECT objid FROM pg_extension e JOIN pg_depend ON (refclassid, refobjid) = (e.tableoid, e.oid) \
                WHERE extname::text = $1 AND extname <> 'pg_ha' AND deptype = 'e' AND classid = 'pg_class'::regclass";
    let mut tables: Vec<Oid> = privileged(|| Ok(spi::read(sql, &[extension.into()], |row| row.get(1))?))?;
    tables.retain(|table| membership::of(*table).is_some());
    Ok(tables)
}
