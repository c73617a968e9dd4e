//! Warnings for statements on what all databases of a server share, when they are run in a database from which they do not
//! reach every group.

use std::collections::BTreeSet;

use pg_ha_replication::ddl::roles::is_role_statement;
use pgrx::{PgSqlErrorCode as Code, pg_sys};

use crate::logical::catalog::schema_mode;
use crate::logical::ddl::context;
use crate::pg::error::{Report, quoted_list};
use crate::pg::utility::{AfterStep, Statement};
use crate::shmem::layout::Database;
use crate::shmem::{self, databases};

/// A feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if statement.node::<pg_sys::TransactionStmt>().is_some() {
        return None;
    }
    let (tag, changed) = (statement.tag(), statement.other_databases());
    if changed.is_empty() && !is_role_statement(tag) || !context::would_replicate() {
        return None;
    }
    Some(AfterStep::new(move || match changed.is_empty() {
        true => warn_of_role(tag, schema_mode::is_automatic()),
        false => changed.into_iter().for_each(|oid| warn_of_database(tag, oid)),
    }))
}

fn warn_of_database(tag: &str, oid: u32) {
    let replicated =
        databases::of(oid).filter(|other| other.roles.is_replicated() && !groups_of(other).is_empty());
    let Some(node) = replicated.and_then(Database::local_node) else {
        return;
    };
    let name = node.database.as_str();
    Report::new(
        Code::ERRCODE_WARNING,
        format!("{tag} is not replicated for database \"{name}\""),
    )
    .detail("Other groups get a change of a database only if it is made in that database.")
    .hint(format!(
        "Connect to database \"{name}\", and run the statement again."
    ))
    .warn();
}

fn groups_of(database: &Database) -> BTreeSet<String> {
    let own = database.local_node().map(|local| local.group_name);
    let nodes = database.known_nodes().into_iter();
    let others = nodes.filter(|node| own.is_some_and(|own| own.as_str() != node.group_name.as_str()));
    others.map(|node| node.group_name.as_str().to_owned()).collect()
}

/// Warns if a group that would get a role statement from another database does not get it from this one.
fn warn_of_role(tag: &str, is_replicated: bool) {
    let own = shmem::database().filter(|_| is_replicated);
    let reached = own.map(groups_of).unwrap_or_default();
    let (mut missed, mut example) = (BTreeSet::new(), None);
    for other in databases::others().filter(|other| other.roles.is_replicated()) {
        for group in groups_of(other).difference(&reached) {
            missed.insert(group.clone());
            example = example.or(other.local_node());
        }
    }
    let Some(example) = example else { return };
    let (groups, database) = (
        quoted_list(missed.iter().map(String::as_str)),
        example.database.as_str(),
    );
    let warning = match is_replicated {
        true => Report::new(
            Code::ERRCODE_WARNING,
            format!("{tag} is not replicated to all groups"),
        )
        .detail(format!("These groups do not replicate this database: {groups}.")),
        false => Report::new(Code::ERRCODE_WARNING, format!("{tag} is not replicated")).detail(format!(
            "This database does not replicate its DDL, so these groups do not get it: {groups}."
        )),
    };
    warning
        .hint(format!(
            "Run it on those groups too. Role statements in database \"{database}\" reach its groups."
        ))
        .warn();
}
