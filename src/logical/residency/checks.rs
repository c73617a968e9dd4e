//! What a table needs for its row filter or column list. It is checked when the rule is set, and after DDL.

use pgrx::pg_sys::Oid;

use crate::logical::catalog::repset_tables::{DEFAULT, Member};
use crate::logical::catalog::repsets::Actions;
use crate::logical::catalog::residency::{self, Share};
use crate::logical::repset::{private_columns, tables};
use crate::pg::error::SqlResult;
use crate::pg::relation::{self, Relation};
use crate::pg::subxact;

/// Checks a table and all below it. Needs a superuser.
pub(super) fn require_valid(table: Oid) -> SqlResult<()> {
    for table in residency::family(table) {
        let share = residency::effective(table);
        if !share.is_partial() {
            continue;
        }
        let (found, rule) = (tables::require_relation(table)?, residency::by_rule(table));
        if share != rule {
            tables::repset_check_table(DEFAULT, Some(table))?;
        }
        if rule.is_partial() {
            require_root_columns(&found, &rule)?;
            require_identity(&found, rule)?;
        }
        share
            .columns
            .map_or(Ok(()), |list| private_columns::require_defaults(table, &list))?;
    }
    Ok(())
}

/// Whether a new table can have the row filter and column list of its model.
pub(super) fn can_have(table: &Relation, rule: &Share) -> bool {
    let check = || {
        require_identity(table, rule.clone())?;
        rule.columns
            .iter()
            .try_for_each(|list| private_columns::require_defaults(table.oid, list))
    };
    matches!(subxact::run(check), Ok(Ok(())))
}

/// Updates and deletes must be filtered, and found elsewhere, by what their WAL records hold.
fn require_identity(table: &Relation, rule: Share) -> SqlResult<()> {
    let member = Member {
        relation: table.oid,
        columns: rule.columns,
        row_filter: rule.row_filter,
        include_partitions: false,
    };
    let actions = Actions {
        insert: true,
        update: true,
        delete: true,
        truncate: true,
    };
    tables::require_replicable(table, &member, "default", actions).map_err(|error| {
        error.hint(
            "The row filter of a residency rule may use only columns of the replica identity, and its column list must \
             include them all. Change the key, or the rule with ha.table_set_residency().",
        )
    })
}

/// Partitions are sent and copied as their root, so none can send fewer columns.
fn require_root_columns(table: &Relation, rule: &Share) -> SqlResult<()> {
    let Some(root) = table.partition_root.filter(|_| rule.columns.is_some()) else {
        return Ok(());
    };
    if residency::by_rule(root)
        .columns
        .is_some_and(|list| list.iter().all(|name| rule.has_column(name)))
    {
        return Ok(());
    }
    Err(report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "partition {} cannot have a column list of its own",
        table.quoted()
    )
    .detail("All partitions of a table share the same columns.")
    .hint(format!(
        "Set the list only for \"{}\", or make the partition local.",
        relation::label(root)
    )))
}
