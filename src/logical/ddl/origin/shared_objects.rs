//! Statements on what all databases of a server share: roles, databases and parameters. One that would not reach every
//! group is refused, unless `ha.replicate_ddl = off` declares it local.
#![allow(unsafe_code)]

use std::collections::BTreeSet;

use pg_ha_model::marker::LOCAL_DATABASE;
use pg_ha_replication::ddl::roles::is_role_statement;
use pgrx::spi::quote_identifier;
use pgrx::{PgSqlErrorCode as Code, pg_sys};

use crate::guc;
use crate::logical::catalog::schema_mode;
use crate::logical::ddl::context;
use crate::pg::error::{Report, or_raise, quoted_list};
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{datum, server, session, spi};
use crate::shmem::layout::Database;
use crate::shmem::{self, databases};

const LOCAL_CURE: &str = "To change this group alone, a superuser can first run SET ha.replicate_ddl = off.";

/// A feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if statement.node::<pg_sys::TransactionStmt>().is_some() {
        return None;
    }
    if let Some(create) = statement.node::<pg_sys::CreatedbStmt>() {
        // SAFETY: the grammar gives the statement a name.
        return before_create_database(unsafe { datum::identifier(create.dbname) });
    }
    let (tag, changed) = (statement.tag(), statement.other_databases());
    if changed.is_empty() && !changes_role(statement) || !context::would_replicate() {
        return None;
    }
    let (database, refusal) = if changed.is_empty() {
        of_role(tag)?
    } else {
        changed.into_iter().find_map(|oid| of_database(tag, oid))?
    };
    if !is_command() {
        object(database, refusal);
    }
    None
}

/// While the other group is that of a major upgrade, only one takes writes, and `pg_ha upgrade` compares them.
fn object(database: &Database, refusal: Report) {
    if database.roles.defers_level() {
        refusal.with_code(Code::ERRCODE_WARNING).warn();
    } else {
        refusal.raise();
    }
}

/// Whether this is a session of the command `pg_ha`, which goes to each group itself.
fn is_command() -> bool {
    server::setting(pg_ha_model::marker::COMMAND).as_deref() == Some("on") && session::current_user().1
}

/// Whether a statement changes a role, or its rights on a parameter. A setting for one database concerns only that.
fn changes_role(statement: &Statement) -> bool {
    if let Some(set) = statement.node::<pg_sys::AlterRoleSetStmt>() {
        return set.database.is_null();
    }
    is_role_statement(statement.tag())
        || statement
            .node::<pg_sys::GrantStmt>()
            .is_some_and(|grant| grant.objtype == pg_sys::ObjectType::OBJECT_PARAMETER_ACL)
}

/// The other groups that get a database's DDL.
fn groups_of(database: &Database) -> BTreeSet<String> {
    let own = database.local_node().map(|local| local.group_name);
    let own = own.filter(|_| database.roles.is_replicated());
    let nodes = database.known_nodes().into_iter();
    let others = nodes.filter(|node| own.is_some_and(|own| own.as_str() != node.group_name.as_str()));
    others.map(|node| node.group_name.as_str().to_owned()).collect()
}

fn refusal(message: String, detail: String, cure: &str) -> Report {
    report!(ERRCODE_FEATURE_NOT_SUPPORTED, message)
        .detail(detail)
        .hint(format!("{cure} {LOCAL_CURE}"))
}

fn before_create_database(name: String) -> Option<AfterStep> {
    let shared = databases::all().find(|database| !groups_of(database).is_empty())?;
    if !context::is_users() || is_command() {
        return None;
    }
    if !guc::replicate_ddl() {
        // The doctor reports other databases that only one group has.
        let declare = format!(
            "ALTER DATABASE {} SET {LOCAL_DATABASE} = on",
            quote_identifier(&name)
        );
        return session::current_user().1.then(|| {
            AfterStep::new(move || {
                session::next_command();
                or_raise(spi::execute(&declare, &[]).map_err(Report::from));
            })
        });
    }
    let groups = quoted_list(groups_of(shared).iter().map(String::as_str));
    let command = format!("pg_ha database add {}", pg_ha_model::text::shell_word(&name));
    let refusal = refusal(
        "CREATE DATABASE is not replicated".to_owned(),
        format!(
            "These groups would not have database \"{name}\", or an unrelated one of that name: {groups}."
        ),
        &format!("To create it on all groups, run: {command}."),
    );
    object(shared, refusal);
    None
}

fn of_database(tag: &str, oid: u32) -> Option<(&'static Database, Report)> {
    let database = databases::of(oid).filter(|other| !groups_of(other).is_empty())?;
    let node = database.local_node()?;
    let name = node.database.as_str();
    let refusal = refusal(
        format!("{tag} is not replicated for database \"{name}\""),
        "Other groups get a change of a database only if it is made in that database.".to_owned(),
        &format!("Connect to database \"{name}\", and run the statement there."),
    );
    Some((database, refusal))
}

/// The refusal if a group that would get a role statement from another database does not get it from this one.
fn of_role(tag: &str) -> Option<(&'static Database, Report)> {
    let own = shmem::database().filter(|_| schema_mode::is_automatic());
    let reached = own.map(groups_of).unwrap_or_default();
    let missed_from = |other: &Database| Vec::from_iter(groups_of(other).difference(&reached).cloned());
    let (database, missed) = databases::others()
        .map(|other| (other, missed_from(other)))
        .filter(|(_, missed)| !missed.is_empty())
        .max_by_key(|(_, missed)| missed.len())?;
    let refusal = refusal(
        format!("{tag} is not replicated from this database"),
        format!(
            "These groups would not get it: {}.",
            quoted_list(missed.iter().map(String::as_str))
        ),
        &format!(
            "Connect to database \"{}\", and run the statement there.",
            database.local_node()?.database.as_str()
        ),
    );
    Some((database, refusal))
}
