//! Rules in a restore. A dump has them as labels, right after their tables, and once more as rows of `ha.residency_rules`.
//!
//! A restore goes on after an error. So a table whose rule cannot be set is kept local, or its rows are refused.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use pg_ha_replication::residency_label::Label;
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::{self, Oid};

use super::{Purpose, drops, follow};
use crate::logical::catalog::membership;
use crate::logical::catalog::residency::{self, Change, Share};
use crate::logical::ddl::{self, private, privileged};
use crate::logical::repset::private_columns;
use crate::node::release::has_catalog;
use crate::pg::error::{Report, SqlResult, or_raise, sentence};
use crate::pg::permissions::Access;
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{relation, restore, server, session, spi, subxact};

/// What this session's restore has done. Also with `--jobs`, one session creates, labels and attaches all tables.
#[derive(Default)]
struct Progress {
    created: HashSet<Oid>,
    /// The labels of the private tables that `--clean` has dropped, by name. It may drop the extension and its rules too.
    dropped: HashMap<String, Label>,
    /// The schemas that were local then.
    local_schemas: HashSet<String>,
    /// The created tables that have taken over the label of a dropped one.
    replacements: HashSet<Oid>,
    /// The labels of partitions that have a rule of their own only until they are attached.
    unattached: HashMap<Oid, Label>,
    /// The tables that must get no rows, each with the reason.
    refused: HashMap<Oid, Report>,
    /// The table that is getting rows, perhaps with one INSERT for each.
    loading: Option<Oid>,
}

thread_local! {
    static PROGRESS: RefCell<Progress> = RefCell::default();
}

/// A report of the object access hook.
pub(crate) fn note_created(table: Oid) {
    if restore::is_running() {
        PROGRESS.with_borrow_mut(|progress| progress.created.insert(table));
    }
}

/// Remembers a private table that the restore has dropped. The dump may be older than its rule.
pub(super) fn note_dropped(name: &str, label: &Label) {
    let schemas = residency::local_schemas();
    PROGRESS.with_borrow_mut(|progress| {
        progress.dropped.insert(name.to_owned(), label.clone());
        progress.local_schemas.extend(schemas);
    });
}

/// Gives a table that the restore has just created the rules that its schema and the table of its name had before.
fn keep_former_rules(table: Oid) -> SqlResult<()> {
    if !follow::applies() || !PROGRESS.with_borrow(|progress| progress.created.contains(&table)) {
        return Ok(());
    }
    if let Some((schema, _)) = server::relation_name(table)
        && PROGRESS.with_borrow_mut(|progress| progress.local_schemas.remove(&schema))
    {
        privileged(|| Change::Schema(schema, true).store())?;
    }
    let name = residency::quoted(table);
    let Some(label) = PROGRESS.with_borrow_mut(|progress| progress.dropped.remove(&name)) else {
        return Ok(());
    };
    PROGRESS.with_borrow_mut(|progress| progress.replacements.insert(table));
    let kept = subxact::run(|| label_created(table, label)).map_err(Report::from);
    kept.flatten().or_else(|error| keep_local(table, error))
}

/// Makes the restore fail when it comes to the rows of this table.
pub(super) fn refuse_rows(table: Oid, reason: Report) {
    PROGRESS.with_borrow_mut(|progress| {
        progress.loading = None;
        progress.refused.insert(table, reason);
    });
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    // Each dump begins with this. The backend of a pool may serve several.
    if statement.sets(c"check_function_bodies") && statement.is_top_level() {
        PROGRESS.take();
    }
    if restore::is_running() {
        or_raise(drops::require_parts_stay(statement));
        if PROGRESS.with_borrow(|progress| !progress.dropped.is_empty() || !progress.local_schemas.is_empty())
            && let Some(created) = statement.created_table()
        {
            return Some(AfterStep::new(move || {
                session::next_command();
                or_raise(created().map_or(Ok(()), keep_former_rules));
            }));
        }
    }
    let partition = statement.attached_partition()?;
    let label = PROGRESS.with_borrow_mut(|progress| progress.unattached.remove(&partition))?;
    Some(AfterStep::new(move || or_raise(follow_parent(partition, &label))))
}

/// Leaves to the new parent what the partition had from its parent in the dumped database.
fn follow_parent(partition: Oid, label: &Label) -> SqlResult<()> {
    let own = label.own_rule();
    if !is_same(
        &residency::by_rule_with(partition, own.clone()),
        &residency::by_rule(partition),
    ) {
        return Ok(());
    }
    match own {
        Some(own) => super::set_table(partition, own, Purpose::Restore),
        None => super::reset_table(partition),
    }
}

/// Whether a statement of a restore adds to a table. Its rule need not hold before the table has its keys and defaults.
pub(super) fn completes_table(statement: &Statement) -> bool {
    restore::is_origin_of_statement()
        && match statement.node::<pg_sys::AlterTableStmt>() {
            Some(_) => statement.tables_losing_parts().is_empty(),
            None => statement.node_tag() == pg_sys::NodeTag::T_IndexStmt,
        }
}

/// A rule of a dump as it is stored. Its filter was written under the canonical settings.
pub(super) fn checked(table: Oid, share: Share) -> SqlResult<Share> {
    server::with_canonical(|| super::canonical(table, share))
}

fn is_same(one: &Share, other: &Share) -> bool {
    one.to_string() == other.to_string()
}

/// The rule of its own with which a table has the residency of a label, under its present schema and parent.
pub(super) fn rule_for(table: Oid, label: &Label) -> Option<Share> {
    let own = label.own_rule();
    if is_same(&residency::by_rule_with(table, own.clone()), &label.share) {
        own
    } else {
        Some(label.share.clone())
    }
}

/// Gives a table that the restore has created the residency of a label.
fn label_created(table: Oid, label: Label) -> SqlResult<()> {
    let share = checked(table, label.share)?;
    let label = Label { share, ..label };
    // INHERITS may have passed a rule on.
    match (rule_for(table, &label), residency::own_rule(table)) {
        (Some(rule), _) => super::set_table(table, rule, Purpose::Restore)?,
        (None, Some(_)) => super::reset_table(table)?,
        (None, None) => {}
    }
    if residency::own_rule(table) != label.own_rule() {
        PROGRESS.with_borrow_mut(|progress| progress.unattached.insert(table, label));
    }
    Ok(())
}

/// Sets the rule of a label. An `Err` is a label that could not be read.
pub(super) fn label(table: Oid, label: SqlResult<Label>) -> SqlResult<()> {
    let is_created = PROGRESS
        .with_borrow(|progress| progress.created.contains(&table) && !progress.replacements.contains(&table));
    let set = || {
        if is_created {
            label_created(table, label?)
        } else {
            narrow(table, residency::by_rule(table), label?.share)
        }
    };
    let Err(error) = subxact::run(set).map_err(Report::from).flatten() else {
        return Ok(());
    };
    let name = residency::quoted(table);
    let refusal = drops::without_rule(
        &name,
        format!("Its rule could not be set: {}", sentence(error.message())),
    );
    refuse_rows(table, refusal);
    // With --jobs, other sessions load the rows.
    if is_created {
        keep_local(table, error)
    } else {
        Err(error)
    }
}

/// Sets the rule of a row of `ha.residency_rules`. It is the only one in a dump without labels.
pub(crate) fn row(table: Oid, share: Share) -> SqlResult<()> {
    let is_whole = share.is_whole();
    let set = || match residency::own_rule(table) {
        Some(own) => narrow(table, own, share),
        None => super::set_table(table, checked(table, share)?, Purpose::Restore),
    };
    match subxact::run(set).map_err(Report::from).flatten() {
        // An error would lose the rules of all other tables.
        Err(error) if is_whole && error.code() != Code::ERRCODE_QUERY_CANCELED => {
            error.with_code(Code::ERRCODE_WARNING).warn();
            Ok(())
        }
        // Only a rollback can keep back the rows that the transaction has loaded.
        Err(error) if !private::is_new_with_rows(table) => keep_local(table, error),
        outcome => outcome,
    }
}

/// Adds a dump's rule to the one that a table has. An old dump must not share what has become private since.
fn narrow(table: Oid, present: Share, dumped: Share) -> SqlResult<()> {
    if is_same(&present, &dumped) {
        return Ok(());
    }
    let dumped = checked(table, dumped)?;
    let both = present.clone().and(dumped.clone());
    if !is_same(&both, &dumped) {
        report!(
            ERRCODE_WARNING,
            "table {} stays more private than in the dump",
            residency::quoted(table)
        )
        .detail(format!("It is {both}. In the dump it is {dumped}."))
        .hint("To change that, call ha.table_set_residency().")
        .warn();
    }
    if is_same(&both, &present) {
        return Ok(());
    }
    // The partition now needs its own rule, also under its parent.
    PROGRESS.with_borrow_mut(|progress| progress.unattached.remove(&table));
    super::set_table(table, checked(table, both)?, Purpose::Restore)
}

/// Makes a table local in this group alone, which needs no other group.
fn keep_local(table: Oid, error: Report) -> SqlResult<()> {
    if error.code() == Code::ERRCODE_QUERY_CANCELED {
        return Err(error);
    }
    privileged(|| {
        super::require_kind(table)?;
        private::note_own_choice()?;
        residency::store(table, &Share::LOCAL)
    })?;
    made_local(&relation::label(table), &error).warn();
    Ok(())
}

pub(super) fn made_local(name: &str, error: &Report) -> Report {
    report!(ERRCODE_WARNING, "table \"{name}\" is restored as local in this group")
    .detail(format!("Its rule could not be set: {}", sentence(error.message())))
    .hint("Set the rule with ha.table_set_residency(). For shared rows, then call ha.sub_resync_table() in the other groups.")
}

/// A report of the permission hook, in a restore. It comes before the first row of a COPY or an INSERT, since a large
/// transaction may be sent while it runs.
#[cold]
pub(crate) fn note_access(access: &Access) {
    let table = access.relation;
    if !access.inserts()
        || spi::is_running()
        || PROGRESS.with_borrow(|progress| progress.loading == Some(table))
    {
        return;
    }
    // Sessions and streams cache the sets of each table.
    if membership::extension_relation(c"replication_set_tables") == Some(table) {
        return server::invalidate_all_relations();
    }
    if let Some(reason) = PROGRESS.with_borrow(|progress| progress.refused.get(&table).cloned()) {
        reason.raise();
    }
    if server::is_ordinary() && has_catalog() && relation::is_users(table) {
        or_raise(privileged(|| require_loadable(table)));
    }
    PROGRESS.with_borrow_mut(|progress| progress.loading = Some(table));
}

fn require_loadable(table: Oid) -> SqlResult<()> {
    if !super::has_other_groups()? {
        return Ok(());
    }
    drops::require_rule(table)?;
    // `pg_restore --table` leaves out the defaults that come from sequences.
    require_defaults(table)
}

/// The check after [`completes_table`]. Defaults come in the session that creates a table, and keys perhaps in another.
pub(super) fn check_incomplete(table: Oid) -> SqlResult<()> {
    if ddl::is_replaying() || PROGRESS.with_borrow(|progress| progress.created.contains(&table)) {
        return Ok(());
    }
    residency::family(table)
        .into_iter()
        .try_for_each(require_defaults)
}

fn require_defaults(table: Oid) -> SqlResult<()> {
    match residency::effective(table).columns {
        Some(sent) => private_columns::require_defaults(table, &sent),
        None => Ok(()),
    }
}
