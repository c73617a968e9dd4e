//! Suspended checks: a copy loads the provider's rows past the CHECK and NOT NULL constraints that old rows may violate.
//!
//! Those are the `NOT VALID` constraints of the tables and of the domains in their columns, which pg_dump creates after
//! the rows. COPY has no option for that, and dropping a constraint would lock readers out. The copy's transaction
//! therefore gives them another type in `pg_constraint`, and their own back before it commits. No other transaction sees
//! this. Copies that share a domain wait for each other.
//!
//! A join must give what a restored dump gives, so it suspends the triggers that fire on replicas in the same way.

use pgrx::pg_sys::Oid;

use crate::pg::relation::with_partitions;
use crate::pg::server;
use crate::pg::spi::{Error, write};

/// Constraints and triggers that have no effect in this transaction.
#[must_use]
pub(super) struct SuspendedChecks {
    constraints: Vec<Oid>,
    /// From PostgreSQL 18 on, these can be `NOT VALID` too.
    not_null: Vec<Oid>,
    triggers: Vec<Oid>,
}

impl SuspendedChecks {
    /// `tables` are qualified names. With `are_providers`, the tables were created from the provider's dump, and their
    /// valid checks and their triggers are suspended too. The provider has run those, with the time and the other tables as
    /// they were then.
    pub(super) fn of(tables: Vec<String>, are_providers: bool) -> Result<SuspendedChecks, Error> {
        let query = format!(
            "WITH RECURSIVE parts AS ( \
                 SELECT part FROM pg_catalog.unnest($1) name, pg_catalog.to_regclass(name) root, pg_catalog.unnest({}) part \
             ), types (oid) AS ( \
                 SELECT reltype FROM parts JOIN pg_catalog.pg_class c ON c.oid = part \
                  WHERE EXISTS (SELECT FROM pg_catalog.pg_constraint WHERE conrelid = 0 AND NOT convalidated) \
                  UNION \
                 SELECT inner_type FROM types JOIN pg_catalog.pg_type t USING (oid), LATERAL ( \
                        VALUES (t.typbasetype), (t.typelem) \
                        UNION ALL SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = t.typrelid \
                        UNION ALL SELECT rngsubtype FROM pg_catalog.pg_range WHERE t.oid IN (rngtypid, rngmultitypid) \
                        ) inside (inner_type) \
                  WHERE inner_type <> 0) \
             SELECT oid FROM pg_catalog.pg_constraint \
              WHERE contype = 'c' AND (conrelid = ANY (ARRAY(SELECT part::oid FROM parts)) AND ($2 OR NOT convalidated) \
                                       OR conrelid = 0 AND contypid = ANY (ARRAY(TABLE types)) AND NOT convalidated) \
              ORDER BY oid FOR UPDATE",
            with_partitions("root")
        );
        let constraints = write(&query, &[tables.clone().into(), are_providers.into()], |row| {
            row.get(1)
        })?;
        let query = format!(
            "SELECT k.oid FROM pg_catalog.unnest($1) name, pg_catalog.to_regclass(name) root, pg_catalog.pg_constraint k \
              WHERE k.conrelid = ANY ({}) AND k.contype = 'n' AND NOT k.convalidated ORDER BY k.oid FOR UPDATE OF k",
            with_partitions("root")
        );
        let not_null = write(&query, &[tables.clone().into()], |row| row.get(1))?;
        let query = format!(
            "SELECT g.oid FROM pg_catalog.unnest($1) name, pg_catalog.to_regclass(name) root, pg_catalog.pg_trigger g \
              WHERE g.tgrelid = ANY ({}) AND g.tgenabled IN ('A', 'R') AND NOT g.tgisinternal \
                AND name <> 'ha.large_object_chunks'",
            with_partitions("root")
        );
        let triggers = if are_providers {
            write(&query, &[tables.into()], |row| row.get(1))?
        } else {
            Vec::new()
        };
        let checks = SuspendedChecks {
            constraints,
            not_null,
            triggers,
        };
        checks.switch(false)?;
        Ok(checks)
    }

    pub(super) fn resume(self) -> Result<(), Error> {
        self.switch(true)
    }

    fn switch(&self, on: bool) -> Result<(), Error> {
        if self.constraints.is_empty() && self.not_null.is_empty() && self.triggers.is_empty() {
            return Ok(());
        }
        // The server counts a table's checks in pg_class.
        write(
            "WITH changed AS (UPDATE pg_catalog.pg_constraint SET contype = CASE WHEN $2 THEN 'c' ELSE 't' END::\"char\" \
                               WHERE oid = ANY ($1) RETURNING conrelid) \
             UPDATE pg_catalog.pg_class SET relchecks = relchecks + CASE WHEN $2 THEN count ELSE -count END \
               FROM (SELECT conrelid, pg_catalog.count(*) FROM changed GROUP BY 1) counted WHERE oid = conrelid",
            &[self.constraints.clone().into(), on.into()],
            |_| Ok(()),
        )?;
        // The executor goes by the column's flag.
        write(
            "WITH changed AS (UPDATE pg_catalog.pg_constraint SET contype = CASE WHEN $2 THEN 'n' ELSE 't' END::\"char\" \
                               WHERE oid = ANY ($1) RETURNING conrelid, conkey) \
             UPDATE pg_catalog.pg_attribute SET attnotnull = $2 FROM changed WHERE attrelid = conrelid AND attnum = conkey[1]",
            &[self.not_null.clone().into(), on.into()],
            |_| Ok(()),
        )?;
        // On a replica, "always" without the replica is "origin", and "replica" without it is "disabled".
        let tables = write(
            "UPDATE pg_catalog.pg_trigger SET tgenabled = pg_catalog.translate(tgenabled::text, 'ARDO', 'ODRA')::\"char\" \
              WHERE oid = ANY ($1) RETURNING tgrelid",
            &[self.triggers.clone().into()],
            |row| row.get(1),
        )?;
        tables.into_iter().for_each(server::invalidate_relation);
        // The caches notice at the start of the next command.
        write("SELECT", &[], |_| Ok(()))?;
        Ok(())
    }
}
