//! Drops of private data. Other groups' values go with a table or column, so its owner must allow that.
//!
//! A dump without labels creates a table without its rule, so the names of dropped tables are kept, and its rows are
//! refused.

use pg_ha_replication::residency_label::Label;
use pgrx::pg_sys::{NodeTag, Oid};

use super::{follow, restore};
use crate::guc;
use crate::logical::catalog::{residency, schema_mode};
use crate::logical::ddl::{self, context, private};
use crate::pg::error::{Report, SqlResult};
use crate::pg::utility::Statement;
use crate::pg::{relation, spi};

/// A table of which a rule kept something back.
pub(super) struct Dropped {
    oid: Oid,
    name: String,
    label: Label,
    /// Other groups may have rows in it.
    is_in_use: bool,
}

impl Dropped {
    /// Called just before the relation is removed.
    pub(super) fn if_private(oid: Oid) -> Option<Dropped> {
        (matches!(relation::kind(oid), 'r' | 'p') && !residency::by_rule(oid).is_whole()).then(|| Dropped {
            oid,
            name: residency::quoted(oid),
            label: Label::new(residency::own_rule(oid).as_ref(), residency::by_rule(oid)),
            is_in_use: relation::kind(oid) == 'r' && !private::is_new(oid),
        })
    }
}

/// A report of the object access hook: refuses to drop a table, or its column with this number, if other groups may have
/// values in it that this one lacks.
pub(crate) fn require_allowed(table: Oid, column: i16) -> SqlResult<()> {
    if guc::drop_private_data()
        || relation::kind(table) != 'r'
        || !relation::is_ordinary_table(table)
        || private::is_new(table)
        || !context::is_sent()
    {
        return Ok(());
    }
    let share = residency::effective(table);
    if share.is_whole() || !ddl::privileged(super::has_other_groups)? {
        return Ok(());
    }
    let name = residency::quoted(table);
    let has_private_rows = share.is_local || share.row_filter.is_some();
    let object = match relation::stored_column(table, column) {
        // [`record`] refuses it.
        _ if column == 0 && crate::pg::restore::is_running() && Dropped::if_private(table).is_some() => {
            return Ok(());
        }
        _ if column == 0 => format!("table {name}"),
        Some(column) if has_private_rows || !share.has_column(&column) => {
            format!("column \"{column}\" of table {name}")
        }
        _ => return Ok(()),
    };
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot drop {object}, which has private data"
    )
    .detail("Other groups would lose their own values. A copy that was made in this group lacks them.")
    .hint(
        "Copy the values that you need in every group. Then run SET ha.drop_private_data = on, and drop it.",
    ))
}

/// Refuses a statement that has moved a row of a table with private columns. Other groups get a delete and an insert.
pub(crate) fn require_movable(table: Oid) -> SqlResult<()> {
    if guc::drop_private_data() || !context::is_users() || residency::effective(table).columns.is_none() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot move a row of table {} to another partition",
        residency::quoted(table)
    )
    .detail("Other groups would lose their values of its private columns.")
    .hint("Save those values in every group. Then run SET ha.drop_private_data = on, and move the row."))
}

/// Records what a statement has dropped. Needs a superuser.
pub(super) fn record(tables: &[Dropped], is_dump: bool) -> SqlResult<()> {
    for table in tables {
        let sql = "INSERT INTO ha.dropped_private_tables VALUES ($1) ON CONFLICT DO NOTHING";
        spi::execute(sql, &[table.name.as_str().into()])?;
    }
    if tables.is_empty() {
        return Ok(());
    }
    if !reaches_other_groups()? {
        for table in tables.iter().filter(|_| is_dump && !ddl::is_replaying()) {
            restore::note_dropped(&table.name, &table.label);
        }
        return Ok(());
    }
    let Some(Dropped { name, .. }) = tables.iter().find(|table| is_dump && table.is_in_use) else {
        return Ok(());
    };
    // The restore goes on after the error, and would load the rows a second time.
    for table in tables {
        restore::refuse_rows(table.oid, cannot_replace(&table.name));
    }
    Err(cannot_replace(name))
}

/// Whether the running statement is replicated from here. Needs a superuser.
fn reaches_other_groups() -> SqlResult<bool> {
    Ok(!ddl::is_replaying()
        && guc::replicate_ddl()
        && schema_mode::is_automatic()
        && super::has_other_groups()?)
}

/// Refuses a restore's statement that drops a part of a table which the restore cannot replace. `--clean` drops the
/// policies, keys and defaults of all tables before the first table.
pub(super) fn require_parts_stay(statement: &Statement) -> SqlResult<()> {
    if statement.is_subcommand()
        || !matches!(
            statement.node_tag(),
            NodeTag::T_AlterTableStmt | NodeTag::T_DropStmt
        )
    {
        return Ok(());
    }
    if !follow::applies() || !residency::has_rules() {
        return Ok(());
    }
    let is_kept = |table: &Oid| {
        let mut private = residency::family(*table)
            .into_iter()
            .filter_map(Dropped::if_private);
        private.any(|member| member.is_in_use)
    };
    match statement.tables_losing_parts().into_iter().find(is_kept) {
        Some(table) if ddl::privileged(reaches_other_groups)? => {
            Err(cannot_replace(&residency::quoted(table)))
        }
        _ => Ok(()),
    }
}

fn cannot_replace(name: &str) -> Report {
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot replace private table {name} from a dump")
    .detail("That would drop its residency rule, and the private data of all other groups.")
    .hint(
        "Restore it into another database and copy the rows that you need, or drop the table yourself. In a script that \
         is no dump, first SET check_function_bodies = on.",
    )
}

/// Fails if a table has the name of a dropped private one, and no rule. Needs a superuser.
pub(super) fn require_rule(table: Oid) -> SqlResult<()> {
    let name = residency::quoted(table);
    let sql = "SELECT FROM ha.dropped_private_tables WHERE relation = $1";
    if spi::read_one(sql, &[name.as_str().into()], |_| Ok(()))?.is_none()
        || residency::own_rule(table).is_some()
        || !residency::by_rule(table).is_whole()
    {
        return Ok(());
    }
    let detail = "A dropped table of this name was private. The rows would be sent to all groups.";
    Err(without_rule(&name, detail.to_owned()))
}

pub(super) fn without_rule(name: &str, detail: String) -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot restore table {name} without a residency rule"
    )
    .detail(detail)
    .hint("Declare it local or shared with ha.table_set_residency(), and restore it with --data-only.")
}
