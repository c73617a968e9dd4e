//! What conflicts have left in an eventual table, and one server could not have. A table with any of it cannot become
//! strict. All functions need a superuser.

use pgrx::pg_sys::Oid;

use super::{choices, write_sets};
use crate::pg::error::{Report, SqlResult};
use crate::pg::spi::read_one;
use crate::pg::{relation, subxact};

/// A query for the tables or partitions that have some, what to say of it, and the cure.
struct Remains {
    tables: &'static str,
    detail: &'static str,
    hint: &'static str,
}

const PARKED_ROWS: Remains = Remains {
    tables: "SELECT relation FROM ha.waiting_row_entries",
    detail: "It has parked rows, which would appear by themselves when their unique values are free.",
    hint: "Find them in ha.waiting_rows. Bring each back by changing the row that has its value, or replace it by \
           inserting a row with its key.",
};

const DIFFERENCES: [Remains; 3] = [
    Remains {
        tables: "SELECT to_regclass(quote_ident(nspname) || '.' || quote_ident(relname)) \
                   FROM ha.exception_transactions JOIN ha.exception_changes USING (transaction_id) WHERE state = 'pending'",
        detail: "It has changes in quarantine, which may conflict with later ones.",
        hint: "Resolve them with ha.exception_retry() or ha.exception_discard().",
    },
    Remains {
        tables: "SELECT relation FROM ha.conflict_history h WHERE conflict_type = 'update_missing' AND resolution = 'skip' \
                    AND NOT EXISTS (SELECT FROM ha.comparison_results r WHERE r.relation = h.relation AND compared_at > h.at)",
        detail: "It has no key, and two groups have changed one of its rows at the same time.",
        hint: "Compare it with ha.table_diff() in the group that has the conflict in ha.conflicts.",
    },
    Remains {
        tables: "SELECT relation FROM ha.comparison_results WHERE differences > 0",
        detail: "Its last comparison has found rows that differ between the groups.",
        hint: "Make them equal with ha.table_repair(), and run ha.table_diff() again where ha.comparisons shows them.",
    },
];

/// `$1` has the tables. A key that is not valid promises nothing for old rows.
const ORPHANS: &str = "\
    WITH keys AS MATERIALIZED ( \
        SELECT k.oid, k.conname, f.leaf FROM ha.foreign_keys() f JOIN pg_constraint k ON k.oid = f.constraint_oid \
         WHERE k.convalidated AND coalesce(pg_partition_root(f.leaf), f.leaf) = ANY ($1)) \
    SELECT leaf::oid, conname::text FROM keys WHERE EXISTS (SELECT FROM ha.orphan_keys(oid, leaf)) LIMIT 1";

fn refusal(table: Oid) -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "table \"{}\" cannot be strict",
        relation::label(table)
    )
}

impl Remains {
    fn require_absent(&self, tables: &[Oid]) -> SqlResult<()> {
        let sql = format!(
            "SELECT t::oid FROM (SELECT DISTINCT t::oid::regclass FROM ({}) found (t)) found \
              WHERE coalesce(pg_partition_root(t), t)::oid = ANY ($1) OR t::oid = ANY ($1) ORDER BY 1 LIMIT 1",
            self.tables
        );
        match read_one(&sql, &[tables.to_vec().into()], |row| row.get(1))? {
            Some(table) => Err(refusal(table).detail(self.detail).hint(self.hint)),
            None => Ok(()),
        }
    }
}

/// Those of these tables that are not strict yet.
fn eventual(tables: &[Oid]) -> Vec<Oid> {
    let tables = tables.iter().copied();
    tables.filter(|table| write_sets::of(*table).is_none()).collect()
}

/// Fails if this group's records show remains in one of these tables. It reads none of their rows.
pub(crate) fn require_none_recorded(tables: &[Oid]) -> SqlResult<()> {
    PARKED_ROWS.require_absent(tables)?;
    let tables = eventual(tables);
    DIFFERENCES
        .iter()
        .try_for_each(|remains| remains.require_absent(&tables))
}

/// Fails if one of these tables has an orphan. It reads those that have foreign keys, so call it before they are frozen.
pub(crate) fn require_no_orphans(tables: &[Oid]) -> SqlResult<()> {
    let tables = eventual(tables);
    if tables.is_empty() || !choices::has_provider() {
        return Ok(());
    }
    let find = || read_one(ORPHANS, &[tables.into()], columns!(_, String));
    match subxact::run_and_unlock(find)? {
        Some((table, key)) => Err(refusal(table)
            .detail(format!("It has rows that violate foreign key \"{key}\"."))
            .hint("List them with ha.check_foreign_keys(). Delete them, or insert their parents.")),
        None => Ok(()),
    }
}
