//! The roles, databases and the extension on a member. Every function can be repeated.

use pg_ha_model::sql::{quote_identifier, quote_literal};
use pg_ha_routing::scram::Verifier;

use super::citus;
use super::connection::Connection;
use crate::terminal::error::{Error, Result};

pub(crate) fn exists(connection: &Connection, role: &str) -> Result<bool> {
    connection.exists("SELECT FROM pg_roles WHERE rolname = $1", &[&role])
}

/// The stored form of a role's password.
pub(crate) fn verifier(connection: &Connection, role: &str) -> Result<Option<String>> {
    connection.value("SELECT rolpassword FROM pg_authid WHERE rolname = $1", &[&role])
}

/// Whether `verifier` is of this password.
pub(crate) fn fits(verifier: Option<&str>, password: &str) -> bool {
    let verifier = verifier.and_then(Verifier::parse);
    verifier.is_some_and(|verifier| verifier.check_password(password.as_bytes()).is_some())
}

/// Creates or alters a login role, in this group alone. The session's further DDL stays there too.
pub(crate) fn put(
    connection: &Connection,
    role: &str,
    attributes: &str,
    verifier: Option<&str>,
) -> Result<()> {
    citus::keep_local(connection)?;
    let verb = if exists(connection, role)? {
        "ALTER"
    } else {
        "CREATE"
    };
    let password = verifier.map_or_else(|| "NULL".to_owned(), quote_literal);
    let role = quote_identifier(role);
    connection.execute(
        &format!("{verb} ROLE {role} LOGIN {attributes} PASSWORD {password}"),
        &[],
    )
}

/// Creates the extension, and the role by which nodes connect to each other.
pub(crate) fn put_link(connection: &Connection, role: &str, verifier: Option<&str>) -> Result<()> {
    // A joining node copies every row.
    put(connection, role, "REPLICATION BYPASSRLS", verifier)?;
    admit_link(connection, role)?;
    let role = quote_identifier(role);
    connection.execute(
        &format!("GRANT ha_replication, pg_read_all_data, pg_monitor TO {role}"),
        &[],
    )
}

/// Creates or updates the extension, and lets that role connect to this database.
pub(crate) fn admit_link(connection: &Connection, role: &str) -> Result<()> {
    connection.execute("CREATE EXTENSION IF NOT EXISTS pg_ha", &[])?;
    // A restored database has its backup's catalog. That of a node is the owner's to update, after the last member.
    let is_behind = "SELECT FROM pg_available_extensions WHERE name = 'pg_ha' AND installed_version <> default_version \
                        AND NOT EXISTS (SELECT FROM ha.node_catalog)";
    if connection.exists(is_behind, &[])? {
        connection.execute("ALTER EXTENSION pg_ha UPDATE", &[])?;
    }
    let (role, database) = (quote_identifier(role), quote_identifier(&connection.database()));
    connection.execute(&format!("GRANT CONNECT ON DATABASE {database} TO {role}"), &[])
}

pub(crate) fn has_database(connection: &Connection, database: &str) -> Result<bool> {
    connection.exists("SELECT FROM pg_database WHERE datname = $1", &[&database])
}

/// Creates a database. `options` is SQL.
pub(crate) fn create_database(
    connection: &Connection,
    database: &str,
    owner: &str,
    options: &str,
) -> Result<()> {
    let (database, owner) = (quote_identifier(database), quote_identifier(owner));
    connection.execute(
        &format!("CREATE DATABASE {database} OWNER {owner} {options}"),
        &[],
    )
}

/// Creates an empty database with the name, encoding and locale of the one that `there` is connected to, unless it exists.
pub(crate) fn create_database_like(here: &Connection, there: &Connection) -> Result<()> {
    if has_database(here, &there.database())? {
        return Ok(());
    }
    let sql = "SELECT pg_encoding_to_char(encoding) AS encoding, datcollate, \
                          datctype, j->>'datlocprovider' AS datlocprovider, \
                          coalesce(j->>'datlocale', j->>'daticulocale') AS locale \
                     FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()";
    let rows = there.query(sql, &[])?;
    let row = rows
        .iter()
        .next()
        .ok_or_else(|| Error::new("could not read the database's properties"))?;
    let literal = |column| quote_literal(row.text(column));
    let provider = match row.text("datlocprovider") {
        "i" => format!("icu ICU_LOCALE {}", literal("locale")),
        "b" => format!("builtin BUILTIN_LOCALE {}", literal("locale")),
        _ => "libc".to_owned(),
    };
    let properties = format!(
        "TEMPLATE template0 ENCODING {} LC_COLLATE {} LC_CTYPE {} LOCALE_PROVIDER {provider}",
        literal("encoding"),
        literal("datcollate"),
        literal("datctype")
    );
    // The join copies the real owner, with its attributes.
    create_database(here, &there.database(), &here.user(), &properties)
}

pub(crate) fn is_node(connection: &Connection) -> Result<bool> {
    Ok(
        connection.exists("SELECT FROM pg_extension WHERE extname = 'pg_ha'", &[])?
            && connection.exists("SELECT FROM ha.status WHERE is_local", &[])?
            // That view shows the server's node in every database.
            && connection.replicated_databases().contains(&connection.database()),
    )
}
