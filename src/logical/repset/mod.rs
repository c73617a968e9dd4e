//! `ha.repset_create`, `ha.repset_alter`, `ha.repset_drop`.

pub(crate) mod private_columns;
pub(crate) mod sequences;
pub(crate) mod tables;

use self::tables::require_replicable;
use crate::logical::catalog::repsets::{self, Actions, ReplicationSet};
use crate::logical::catalog::{
    dormancy, repset_tables, schema_mode, sequences as catalog_sequences, strict_checks,
};
use crate::node::local::reject_in_recovery;
use crate::pg::error::{Report, SqlResult, quoted_list};
use crate::pg::relation;

/// The set for tables without a key.
pub(crate) const INSERT_ONLY: &str = "default_insert_only";
/// The sets that belong to the extension.
pub(crate) const PREDEFINED: [&str; 3] = ["default", INSERT_ONLY, "ddl_sql"];

fn missing(name: &str) -> Report {
    report!(
        ERRCODE_UNDEFINED_OBJECT,
        "replication set \"{name}\" does not exist"
    )
}

/// The set of this name, which must exist.
pub(super) fn require(name: &str) -> SqlResult<ReplicationSet> {
    repsets::by_name(name)?.ok_or_else(|| {
        let known = repsets::names().unwrap_or_default();
        missing(name)
            .detail(format!(
                "This node has replication sets {}.",
                quoted_list(known.iter().map(String::as_str))
            ))
            .hint("Create it first with ha.repset_create().")
    })
}

/// Creates a set that replicates these operations.
pub(crate) fn repset_create(name: &str, actions: Actions) -> SqlResult<i32> {
    reject_in_recovery("create a replication set")?;
    if repsets::by_name(name)?.is_some() {
        return Err(report!(
            ERRCODE_DUPLICATE_OBJECT,
            "replication set \"{name}\" already exists"
        )
        .detail("Names of replication sets are unique within a node.")
        .hint("Choose another name, or change the existing set with ha.repset_alter()."));
    }
    Ok(repsets::insert(name, actions)?)
}

/// Changes the operations that a set replicates: insert, update, delete, truncate. `None` leaves one unchanged.
pub(crate) fn repset_alter(name: &str, actions: [Option<bool>; 4]) -> SqlResult<i32> {
    let set = require(name)?;
    reject_in_recovery("change a replication set")?;
    let [insert, update, delete, truncate] = actions;
    let actions = Actions {
        insert: insert.unwrap_or(set.actions.insert),
        update: update.unwrap_or(set.actions.update),
        delete: delete.unwrap_or(set.actions.delete),
        truncate: truncate.unwrap_or(set.actions.truncate),
    };
    if actions == set.actions {
        return Ok(set.id);
    }
    if [insert, update, delete, truncate].contains(&Some(false)) {
        strict_checks::require_eventual_set(name, "send fewer changes of")?;
    }
    if actions.need_key() && !set.actions.need_key() {
        require_keys(&set)?;
        for member in repset_tables::members(set.id)? {
            if let Some(relation) = relation::by_oid(member.relation)? {
                require_replicable(&relation, &member, &set.name, actions)?;
            }
        }
    }
    repsets::update(set.id, actions)?;
    repset_tables::invalidate_set(set.id)?;
    Ok(set.id)
}

fn require_keys(set: &ReplicationSet) -> SqlResult<()> {
    let mut keyless = Vec::new();
    for oid in repset_tables::of_set(set.id)? {
        if let Some(relation) = relation::by_oid(oid)?
            && !relation.has_identity
        {
            keyless.push(relation.quoted());
        }
    }
    if keyless.is_empty() || schema_mode::covers_keyless_tables() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "replication set \"{}\" has tables without a primary key or replica identity",
        set.name
    )
    .detail(format!("Tables: {}.", keyless.join(", ")))
    .hint("Updates and deletes need a key. Add primary keys to these tables, or remove them from the set."))
}

/// Drops a set.
pub(crate) fn repset_drop(name: &str, if_exists: bool) -> SqlResult<bool> {
    reject_in_recovery("drop a replication set")?;
    if PREDEFINED.contains(&name) {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot drop predefined replication set \"{name}\""
        )
        .detail("It belongs to the extension, and subscriptions receive it by default.")
        .hint("Remove its tables with ha.repset_remove_table()."));
    }
    if if_exists && repsets::by_name(name)?.is_none() {
        missing(name).notice();
        return Ok(false);
    }
    let set = require(name)?;
    repset_tables::of_set(set.id)?
        .into_iter()
        .try_for_each(dormancy::exempt)?;
    repset_tables::delete_set(set.id)?;
    catalog_sequences::delete_set(set.id)?;
    repsets::delete(set.id)?;
    Ok(true)
}
