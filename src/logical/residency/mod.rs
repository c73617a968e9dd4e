//! `ha.table_set_residency` and `ha.schema_set_residency`. A change is DDL with a freeze, so no row meets two rules.
//!
//! [`checks`] says which rules a table can have. Rules [`follow`] DDL, with the help of what a statement [`reads`].
//! Dumps carry them as [`labels`], for a [`restore`].

mod checks;
pub(crate) mod drops;
pub(crate) mod fills;
pub(crate) mod follow;
pub(crate) mod labels;
pub(crate) mod reads;
pub(crate) mod restore;
mod sources;

use pg_ha_model::text::count;
use pgrx::pg_sys::Oid;

use crate::guc;
use crate::logical::catalog::ddl_log::{Action, Run};
use crate::logical::catalog::residency::{self, Change, Part, Share};
use crate::logical::catalog::{residency_labels, row_filter, schema_mode, strict_checks};
use crate::logical::ddl::{self, capture, private, privileged};
use crate::logical::repset::tables;
use crate::logical::subscription::native;
use crate::node::local::require_updated_primary;
use crate::pg::error::{Report, SqlResult, quoted_list};
use crate::pg::relation::{self, Relation};
use crate::pg::{self, permissions, session, spi, systable};

/// The most rows that are counted for a message, while the table is frozen.
const MAX_COUNTED: i64 = 100_000;

fn invalid(message: impl Into<String>, hint: &str) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, message)
        .detail("Nothing was changed.")
        .hint(hint)
}

fn is_local(level: &str) -> SqlResult<bool> {
    match level {
        "local" => Ok(true),
        "shared" => Ok(false),
        _ => Err(invalid(
            format!("unrecognized residency \"{level}\""),
            "Valid values are local and shared.",
        )),
    }
}

fn wrong_kind(message: String) -> Report {
    report!(ERRCODE_WRONG_OBJECT_TYPE, message)
        .detail("Only the permanent tables and materialized views of users have a residency.")
        .hint("See ha.tables.")
}

/// Why a rule is set.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Declare,
    /// The table may still lack the keys and defaults that the rule needs.
    Restore,
    /// The rule is what the table inherits, and replaces its own.
    Reset,
}

pub(crate) fn set_for_table(
    table: Oid,
    level: &str,
    row_filter: Option<String>,
    columns: Option<Vec<String>>,
) -> SqlResult<()> {
    let share = Share {
        is_local: is_local(level)?,
        row_filter,
        columns,
    };
    set_table(table, share, Purpose::Declare)
}

/// Removes a table's own rule, if it has one.
fn reset_table(table: Oid) -> SqlResult<()> {
    match residency::own_rule(table) {
        Some(_) => set_table(table, Share::default(), Purpose::Reset),
        None => Ok(()),
    }
}

fn require_kind(table: Oid) -> SqlResult<Relation> {
    let found = privileged(|| tables::require_relation(table))?;
    if !matches!(found.kind, 'r' | 'p' | 'm') || found.is_system || found.persistence == 't' {
        return Err(wrong_kind(format!(
            "cannot set the residency of {}",
            found.quoted()
        )));
    }
    Ok(found)
}

fn require_form(table: &Relation, share: &Share) -> SqlResult<()> {
    if (share.is_local || table.kind == 'm') && (share.row_filter.is_some() || share.columns.is_some()) {
        return Err(invalid(
            "only a shared table can have a row filter or a column list",
            "They choose what is shared. Pass the residency shared and a table, or omit them.",
        ));
    }
    Ok(())
}

/// A rule as it is stored. Fails if it does not fit the table's columns.
fn canonical(table: Oid, share: Share) -> SqlResult<Share> {
    let found = require_kind(table)?;
    require_form(&found, &share)?;
    Ok(Share {
        is_local: share.is_local,
        row_filter: share
            .row_filter
            .map(|text| row_filter::canonical_text(table, &text))
            .transpose()?,
        columns: share
            .columns
            .map(|list| privileged(|| tables::require_columns(&found, list)))
            .transpose()?,
    })
}

fn set_table(table: Oid, share: Share, purpose: Purpose) -> SqlResult<()> {
    let found = require_kind(table)?;
    // Without keeping its lock: earlier DDL of another group may need the table.
    if !pg::subxact::run_and_unlock(|| permissions::is_owner(table)) {
        return Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "must be owner of table {}",
            found.name
        ));
    }
    require_form(&found, &share)?;
    let groups = begin()?;
    let found = require_kind(table)?;
    let (share, note) = match purpose {
        Purpose::Declare => (canonical(table, share)?, ""),
        Purpose::Restore => (share, ""),
        Purpose::Reset => (residency::by_rule_with(table, None), "inherited "),
    };
    let command = format!("table {}: {note}{share}", found.quoted());
    let rule = Change::Table((found.schema, found.name), share);
    change(rule, command, &[table], groups, purpose)
}

pub(crate) fn set_for_schema(schema: Oid, level: &str) -> SqlResult<()> {
    set_schema(schema, is_local(level)?)
}

fn schema_name(schema: Oid) -> SqlResult<String> {
    let sql = "SELECT nspname::text FROM pg_namespace WHERE oid = $1 AND nspname !~ '^(pg_|ha$|information_schema$)'";
    let name: Option<String> = privileged(|| Ok(spi::read_one(sql, &[schema.into()], |row| row.get(1))?))?;
    name.ok_or_else(|| wrong_kind("cannot set the residency of a system schema".to_owned()))
}

fn set_schema(schema: Oid, is_local: bool) -> SqlResult<()> {
    let name = schema_name(schema)?;
    if !private::owns_schema(schema) {
        return Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "must be owner of schema {name}"
        ));
    }
    let groups = begin()?;
    let name = schema_name(schema)?;
    let tables = privileged(|| residency_labels::relations_of(schema))?;
    let level = if is_local { "local" } else { "shared" };
    let command = format!("schema {}: {level}", pgrx::spi::quote_identifier(&name));
    change(
        Change::Schema(name, is_local),
        command,
        &tables,
        groups,
        Purpose::Declare,
    )
}

/// See [`ddl::rules::begin_change`].
fn begin() -> SqlResult<Option<Vec<String>>> {
    require_updated_primary("change a residency")?;
    if session::is_read_only() {
        return Err(report!(
            ERRCODE_READ_ONLY_SQL_TRANSACTION,
            "cannot change a residency in a read-only transaction"
        ));
    }
    // In that mode a restore creates its tables in one group too.
    let is_for_all = guc::replicate_ddl() && !pg::restore::is_running();
    if !schema_mode::is_automatic() && is_for_all && privileged(has_other_groups)? {
        return Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot change a residency in schema mode manual")
            .detail("The rule would not reach the other groups.")
            .hint("Call ha.set_schema_mode('automatic'), or repeat the call on each group after SET ha.replicate_ddl = off."));
    }
    ddl::rules::begin_change()
}

fn has_other_groups() -> SqlResult<bool> {
    let sql = "SELECT FROM ha.node_catalog HAVING count(DISTINCT group_name) > 1";
    Ok(spi::read_one(sql, &[], |_| Ok(()))?.is_some())
}

fn change(
    change: Change,
    command: String,
    tables: &[Oid],
    groups: Option<Vec<String>>,
    purpose: Purpose,
) -> SqlResult<()> {
    let is_checked = match purpose {
        Purpose::Declare => true,
        Purpose::Restore => false,
        Purpose::Reset => !pg::restore::is_running(),
    };
    let needs_freeze = privileged(|| ddl::freeze_writers(tables))?;
    privileged(|| {
        let mut before: Vec<Part> = tables
            .iter()
            .flat_map(|table| residency::parts(*table, private::share_of))
            .collect();
        before.sort_by_key(|part| part.oid);
        before.dedup_by_key(|part| part.oid);
        let sent: Vec<bool> = before
            .iter()
            .map(|part| private::is_new_with_rows(part.oid.into()))
            .collect();
        let subscribed = native::replicated_tables()?;
        let schema = ddl::divergence::Before::note(tables, ddl::divergence::Triggers::All)?;
        // A table that is restored into this group alone must not join a replication set.
        match groups {
            None if purpose != Purpose::Declare => change.store()?,
            _ => private::apply(&change)?,
        }
        for table in tables {
            if purpose == Purpose::Reset {
                residency::remove(*table)?;
            }
            if is_checked {
                checks::require_valid(*table)?;
            }
            require_eventual_if_partial(systable::partition_root(*table))?;
        }
        if purpose != Purpose::Restore {
            native::require_no_more(&subscribed)?;
            schema.require_no_more(&[])?;
        }
        warn_of_shared_referrers(tables)?;
        match groups.as_deref() {
            None | Some([]) => Ok(()),
            Some(groups) => before
                .iter()
                .zip(sent)
                .try_for_each(|(part, is_new)| report_rows(part, is_new, groups)),
        }
    })?;
    if groups.is_none() {
        return Ok(());
    }
    // Without replication sets, no subscriber takes it for a statement.
    let run = Run {
        needs_freeze,
        residency: Some(change),
        resets_residency: purpose == Purpose::Reset,
        ..Run::default()
    };
    capture::log_without_rows(ddl::entries::new(
        "SET RESIDENCY",
        command,
        Action::Run(Box::new(run)),
    )?)
}

/// Frameworks add such tables by themselves, such as a log of what each user has done.
fn warn_of_shared_referrers(tables: &[Oid]) -> SqlResult<()> {
    let sql = "SELECT DISTINCT conrelid, confrelid FROM pg_constraint \
                WHERE confrelid = ANY ($1) AND conparentid = 0 ORDER BY 1, 2";
    let keys: Vec<(Oid, Oid)> = spi::read(sql, &[tables.to_vec().into()], columns!(_, _))?;
    let summary = |table| residency::summary(table, private::share_of);
    for (child, parent) in keys {
        if summary(parent) == "local" && summary(child) != "local" {
            let (child, parent) = (relation::label(child), relation::label(parent));
            report!(
                ERRCODE_WARNING,
                "shared table \"{child}\" refers to local table \"{parent}\""
            )
            .detail("Its rows are sent to other groups, where they are orphans.")
            .hint("Make it local too, with ha.table_set_residency().")
            .warn();
        }
    }
    Ok(())
}

fn require_eventual_if_partial(root: Oid) -> SqlResult<()> {
    strict_checks::require_eventual(root, "share only a part of").or_else(|refusal| match residency::summary(
        root,
        residency::by_rule,
    ) {
        "partial" => Err(refusal),
        _ => Ok(()),
    })
}

/// Says what becomes of the rows that exist. After the freeze, all groups have the same shared ones.
fn report_rows(before: &Part, is_new: bool, groups: &[String]) -> SqlResult<()> {
    let table = Oid::from(before.oid);
    let (before, now, name) = (&before.share, &private::share_of(table), relation::label(table));
    let columns = relation::columns(table)?;
    // The rows of which one share has something that the other lacks.
    let beyond = |one: &Share, other: &Share| {
        let rows = residency::rows(table, one).unwrap_or_else(|| "true".to_owned());
        match residency::rows(table, other) {
            _ if one.is_local => None,
            _ if columns
                .iter()
                .any(|name| one.has_column(name) && !other.has_column(name)) =>
            {
                Some(rows)
            }
            Some(others) if others != rows => Some(format!("({rows}) AND ({others}) IS NOT TRUE")),
            _ => None,
        }
    };
    let held = beyond(before, now).map_or(Ok(0), |rows| residency::count_rows(table, &rows, MAX_COUNTED))?;
    if held > 0 && is_new {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot keep back the rows that new table \"{name}\" already has"
        )
        .detail("Rows that were written before the rule would be sent at the commit.")
        .hint("Set the residency before you fill the table."));
    }
    if held > 0 {
        let rows = format!(
            "{}{}",
            if held == MAX_COUNTED { "at least " } else { "" },
            count(held, "row", "rows")
        );
        report!(ERRCODE_WARNING, "other groups still hold {rows} of \"{name}\" with data that is now private")
            .detail(format!("These groups have their own copy: {}.", quoted_list(groups.iter().map(String::as_str))))
            .hint("Erase there what they must not keep, and run VACUUM FULL. Their WAL and backups hold it until they expire.")
            .warn();
    }
    if beyond(now, before).is_some() && relation::kind(table) == 'r' && !private::is_new(table) {
        report!(
            ERRCODE_WARNING,
            "the existing private rows of table \"{name}\" are not copied"
        )
        .detail("Only their later changes are shared, so the groups may differ.")
        .hint("See ha.table_diff(). To send a group's rows, UPDATE them there.")
        .warn();
    }
    Ok(())
}
