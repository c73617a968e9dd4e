//! `ha.repset_create`, `ha.repset_alter`, `ha.repset_drop`.

pub(crate) mod sequences;
pub(crate) mod tables;

use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::{arguments, quoted_list, reject_in_recovery};
use crate::logical::catalog::repsets::{self, Actions, ReplicationSet};
use crate::logical::catalog::schema_mode;
use crate::logical::catalog::{repset_tables, sequences as catalog_sequences};
use crate::pg::error::{Report, SqlResult};
use crate::pg::relation;
use tables::require_replicable;

/// The set for tables without a key.
pub(crate) const INSERT_ONLY: &str = "default_insert_only";
const PREDEFINED: [&str; 3] = ["default", INSERT_ONLY, "ddl_sql"];

fn missing(name: &str) -> Report {
    Report::new(
        Code::ERRCODE_UNDEFINED_OBJECT,
        format!("replication set \"{name}\" does not exist"),
    )
}

/// The set of this name, which must exist.
pub(super) fn require(name: Option<String>) -> SqlResult<ReplicationSet> {
    let name = arguments::required_name("set_name", name)?;
    repsets::by_name(&name)?.ok_or_else(|| {
        let known = repsets::names().unwrap_or_default();
        missing(&name)
            .detail(format!(
                "This node has replication sets {}.",
                quoted_list(known.iter().map(String::as_str))
            ))
            .hint("Create it first with ha.repset_create().")
    })
}

/// Creates a set. `actions` are the operations that it replicates: insert, update, delete, truncate.
pub(crate) fn repset_create(name: Option<String>, actions: [Option<bool>; 4]) -> SqlResult<i32> {
    let name = arguments::required_name("set_name", name)?;
    let [insert, update, delete, truncate] = actions;
    let actions = Actions {
        insert: arguments::required("replicate_insert", insert)?,
        update: arguments::required("replicate_update", update)?,
        delete: arguments::required("replicate_delete", delete)?,
        truncate: arguments::required("replicate_truncate", truncate)?,
    };
    reject_in_recovery("create a replication set")?;
    if repsets::by_name(&name)?.is_some() {
        return Err(Report::new(
            Code::ERRCODE_DUPLICATE_OBJECT,
            format!("replication set \"{name}\" already exists"),
        )
        .detail("Names of replication sets are unique within a node.")
        .hint("Choose another name, or change the existing set with ha.repset_alter()."));
    }
    Ok(repsets::insert(&name, actions)?)
}

/// Changes the operations that a set replicates. Null leaves an operation unchanged.
pub(crate) fn repset_alter(name: Option<String>, actions: [Option<bool>; 4]) -> SqlResult<i32> {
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
    Err(Report::new(
        Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!(
            "replication set \"{}\" has tables without a primary key or replica identity",
            set.name
        ),
    )
    .detail(format!("Tables: {}.", keyless.join(", ")))
    .hint("Updates and deletes need a key. Add primary keys to these tables, or remove them from the set."))
}

/// Drops a set.
pub(crate) fn repset_drop(name: Option<String>, if_exists: Option<bool>) -> SqlResult<bool> {
    let name = arguments::required_name("set_name", name)?;
    let if_exists = arguments::required("if_exists", if_exists)?;
    reject_in_recovery("drop a replication set")?;
    if PREDEFINED.contains(&name.as_str()) {
        return Err(Report::new(
            Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!("cannot drop predefined replication set \"{name}\""),
        )
        .detail("It belongs to the extension, and subscriptions receive it by default.")
        .hint("Remove its tables with ha.repset_remove_table()."));
    }
    if if_exists && repsets::by_name(&name)?.is_none() {
        missing(&name).notice();
        return Ok(false);
    }
    let set = require(Some(name))?;
    repset_tables::delete_set(set.id)?;
    catalog_sequences::delete_set(set.id)?;
    repsets::delete(set.id)?;
    Ok(true)
}
