//! The logins between groups. Citus connects as the client's role, so every group needs the roles and their passwords.

use pg_ha_model::sql::{quote_identifier, quote_literal};

use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{citus, roles};
use crate::host::password;
use crate::terminal::error::{Cause, Result};
use crate::terminal::output;

pub(super) fn database_owner(connection: &Connection) -> Result<String> {
    let sql = "SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = current_database()";
    Ok(connection.value(sql, &[])?.unwrap_or_default())
}

/// The roles that log in between groups from the start: the caller, Citus's owner and the database's.
pub(super) fn first_roles(coordinator: &Connection) -> Result<Vec<String>> {
    let mut names = vec![coordinator.user()];
    for name in citus::owner(coordinator)?
        .into_iter()
        .chain([database_owner(coordinator)?])
    {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Stores the passwords of the first roles that this user has. Returns the roles that Citus has none for.
pub(super) fn store_passwords(coordinator: &Session) -> Result<Vec<String>> {
    let connection = &coordinator.connection;
    let mut lacking = Vec::new();
    for role in first_roles(connection)? {
        let needs_one =
            "SELECT FROM pg_authid WHERE rolname = $1 AND rolcanlogin AND rolpassword IS NOT NULL";
        if connection.exists(needs_one, &[&role])?
            && !store_password(connection, &role, &candidates(coordinator, &role))?
            && !citus::has_password(connection, &role)?
        {
            lacking.push(role);
        }
    }
    Ok(lacking)
}

fn candidates(session: &Session, role: &str) -> Vec<String> {
    let saved = session
        .members()
        .flat_map(|node| password::saved_for(node.host(), node.port()));
    let mut passwords: Vec<String> = saved
        .filter(|entry| entry.role == role)
        .map(|entry| entry.password)
        .collect();
    if role == session.connection.user() {
        passwords.extend(session.login.password.clone());
        passwords.extend(
            std::env::var("PGPASSWORD")
                .ok()
                .filter(|password| !password.is_empty()),
        );
    }
    passwords.dedup();
    passwords
}

/// Stores the first of the passwords that is the role's. Returns whether there was one.
fn store_password(connection: &Connection, role: &str, passwords: &[String]) -> Result<bool> {
    for password in passwords {
        match connection.execute("SELECT ha.shard_set_password($1, $2)", &[&role, password]) {
            Err(error) if error.cause == Cause::WrongPassword => {}
            stored => return stored.map(|()| true),
        }
    }
    Ok(false)
}

pub(super) fn warn_of_lacking(roles: &[String]) {
    for role in roles {
        output::warn(&format!(
            "role \"{role}\" cannot log in between groups, because this command does not know its password\n    \
             Run on the coordinator: SELECT ha.shard_set_password({}, 'its password')",
            quote_literal(role)
        ));
    }
}

/// Whether a server has the first roles, with the coordinator's passwords.
pub(super) fn has_first_roles(here: &Connection, coordinator: &Connection) -> Result<bool> {
    for role in first_roles(coordinator)? {
        if !roles::exists(here, &role)?
            || roles::verifier(here, &role)? != roles::verifier(coordinator, &role)?
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Gives a server the first roles with the coordinator's passwords. A role that exists keeps its other attributes.
pub(super) fn copy_first_roles(here: &Connection, coordinator: &Connection) -> Result<()> {
    citus::keep_local(here)?;
    for role in first_roles(coordinator)? {
        let quoted = quote_identifier(&role);
        if !roles::exists(here, &role)? {
            let sql = "SELECT concat_ws(' ', CASE WHEN rolcanlogin THEN 'LOGIN' END, CASE WHEN rolsuper THEN 'SUPERUSER' END) \
                         FROM pg_roles WHERE rolname = $1";
            let attributes = coordinator.value(sql, &[&role])?.unwrap_or_default();
            here.execute(&format!("CREATE ROLE {quoted} {attributes}"), &[])?;
        }
        if let Some(verifier) = roles::verifier(coordinator, &role)? {
            here.execute(
                &format!("ALTER ROLE {quoted} PASSWORD {}", quote_literal(&verifier)),
                &[],
            )?;
        }
    }
    Ok(())
}
