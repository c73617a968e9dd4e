//! `SECURITY LABEL FOR pg_ha`, and labels that follow DDL.
//!
//! The utility hook runs the statement, and no label provider is registered. Beside a user's provider, that would make
//! the server reject each `SECURITY LABEL` without `FOR`.

use pg_ha_replication::residency_label::Label;
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::{self, NodeTag, Oid};
use rustc_hash::{FxBuildHasher, FxHashSet};

use super::{Purpose, restore};
use crate::logical::catalog::residency::{self, Change, Share};
use crate::logical::catalog::residency_labels::{self, PROVIDER};
use crate::logical::ddl::privileged;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::security_label::{self, Labeled};
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{self, relation, server, session, subxact, systable};

/// The relations that the running statement has created, moved or altered.
static CHANGED: ProcessRefCell<FxHashSet<Oid>> = ProcessRefCell::new(FxHashSet::with_hasher(FxBuildHasher));

/// A report of the object access hook.
pub(crate) fn note_changed(relation: Oid) {
    CHANGED.with_borrow_mut(|changed| changed.insert(relation));
}

/// Whether reports are left from an earlier statement, which [`before_utility`] discards. Raises nothing.
#[inline]
pub(crate) fn has_changes() -> bool {
    CHANGED.with_borrow(|changed| !changed.is_empty())
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if statement.is_top_level() {
        CHANGED.take();
    }
    if let Some(labeling) = statement.node::<pg_sys::SecLabelStmt>()
        && security_label::is_for(labeling, PROVIDER)
    {
        or_raise(run(labeling));
        statement.finish(0);
        return None;
    }
    let may_change_labels = matches!(
        statement.node_tag(),
        NodeTag::T_CreateStmt
            | NodeTag::T_CreateTableAsStmt
            | NodeTag::T_CreateSchemaStmt
            | NodeTag::T_ExplainStmt
            | NodeTag::T_AlterTableStmt
            | NodeTag::T_AlterObjectSchemaStmt
            | NodeTag::T_DropStmt
            | NodeTag::T_DropOwnedStmt
    );
    (may_change_labels && !statement.is_subcommand()).then(|| AfterStep::new(update_changed))
}

fn update_changed() {
    let changed = CHANGED.take();
    if !changed.is_empty() && !server::is_upgrading() && !server::runs_extension_script() {
        session::next_command();
        changed.into_iter().for_each(residency_labels::update);
    }
}

fn run(statement: &pg_sys::SecLabelStmt) -> SqlResult<()> {
    let lock = |mode| {
        security_label::lock_object(statement, mode)
            .ok_or_else(|| super::wrong_kind("cannot set the residency of an object of this type".to_owned()))
    };
    let text = security_label::text_of(statement);
    // A dump has the labels of schemas before the extension, which then adopts them. pg_upgrade brings the rules too.
    if !server::has_extension() || server::is_upgrading() {
        let object = lock(pg_sys::ShareUpdateExclusiveLock)?;
        text.as_deref().map(|text| parse(object, text)).transpose()?;
        object.set(PROVIDER, text.as_deref());
        return Ok(());
    }
    // Without keeping its lock: earlier DDL of another group may need the object.
    let object = subxact::run_and_unlock(|| lock(pg_sys::AccessShareLock))?;
    let label = text.map(|text| parse(object, &text)).transpose();
    match (object, label) {
        (Labeled::Relation(table), label) if pg::restore::is_running() && !matches!(label, Ok(None)) => {
            restore::label(table, label.map(Option::unwrap_or_default))
        }
        (_, Err(error)) => Err(error),
        (Labeled::Schema(schema), Ok(label)) => {
            super::set_schema(schema, label.is_some_and(|label| label.share.is_local))
        }
        (Labeled::Relation(table), Ok(Some(label))) => super::set_table(table, label.share, Purpose::Declare),
        (Labeled::Relation(table), Ok(None)) => super::reset_table(table),
    }
}

fn parse(object: Labeled, text: &str) -> SqlResult<Label> {
    let fits = |label: &Label| matches!(object, Labeled::Relation(_)) || !label.share.is_partial();
    Label::parse(text).filter(fits).ok_or_else(|| {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid residency label \"{text}\"")
        .detail(
            "A label is local or shared. For a table, shared may be followed by columns [\"name\", ...] and by where \
             with a condition.",
        )
        .hint("ha.table_set_residency() and ha.schema_set_residency() write the label for you.")
    })
}

/// Makes rules of the labels that were restored before the extension was created, and labels of the rules that have none.
pub(crate) fn synchronize() -> SqlResult<()> {
    privileged(|| {
        let mut labels = security_label::all(PROVIDER);
        labels.sort_by_cached_key(|(object, _)| match object {
            Labeled::Schema(_) => 0,
            Labeled::Relation(table) => systable::with_ancestors(*table).len(),
        });
        // Read first: storing a rule rewrites the labels below it.
        for (object, text) in labels {
            let label = Label::parse(&text).unwrap_or_default();
            match object {
                Labeled::Schema(schema) => match super::schema_name(schema) {
                    Ok(name) => Change::Schema(name, label.share.is_local).store()?,
                    Err(_) => object.set(PROVIDER, None),
                },
                Labeled::Relation(table) if super::require_kind(table).is_err() => object.set(PROVIDER, None),
                Labeled::Relation(table) if residency::own_rule(table).is_none() => adopt(table, &label)?,
                Labeled::Relation(_) => {}
            }
        }
        for rule in residency::rules() {
            match &rule {
                Change::Table(..) => rule.table().into_iter().for_each(residency_labels::update),
                Change::Schema(name, _) => residency_labels::update_schema(name)?,
            }
        }
        Ok(())
    })
}

/// Without the extension, nothing has checked the label or kept it up to date.
fn adopt(table: Oid, label: &Label) -> SqlResult<()> {
    let checked = subxact::run(|| restore::checked(table, label.share.clone()));
    let share = match checked.map_err(Report::from).flatten() {
        Ok(share) => share,
        Err(error) if error.code() == Code::ERRCODE_QUERY_CANCELED => return Err(error),
        Err(error) => {
            restore::made_local(&relation::label(table), &error).warn();
            return residency::store(table, &Share::LOCAL);
        }
    };
    let label = Label { share, ..*label };
    match restore::rule_for(table, &label) {
        Some(rule) => residency::store(table, &rule),
        None => Ok(()),
    }
}
