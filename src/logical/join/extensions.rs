//! Other extensions in a join: whether their copy can work, and what must differ on the new node.

use pg_ha_join::checks::some_of;
use pg_ha_join::request::{ExtensionMembers, Inventory};
use pgrx::PgSqlErrorCode as Code;
use pgrx::spi::{quote_identifier, quote_literal};

use crate::logical::catalog::extensions::{UNSUPPORTED, WHY_UNSUPPORTED};
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{server, spi, subxact};

/// Their creation starts processes or changes settings, which a rollback does not undo.
const NOT_TRIED: [&str; 2] = ["citus", "citus_columnar"];

/// Whether a rollback undoes the creation of all the source's extensions.
pub(super) fn can_be_tried(source: &Inventory) -> bool {
    !source
        .extensions
        .iter()
        .any(|name| NOT_TRIED.contains(&name.as_str()))
}

/// Fails unless this server can create the source's extensions with all their tables. It tries, and rolls that back.
pub(super) fn require_copyable(source: &Inventory) -> SqlResult<()> {
    if let Some(name) = source
        .extensions
        .iter()
        .find(|name| UNSUPPORTED.contains(&name.as_str()))
    {
        return Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot join a database that has extension \"{name}\""
        )
        .detail(WHY_UNSUPPORTED)
        .hint("Drop the extension, or add this server as a standby of the existing group."));
    }
    let mut extensions = source
        .extension_members
        .iter()
        .filter(|it| !NOT_TRIED.contains(&it.name.as_str()));
    // A script may set the search path.
    subxact::run_and_unlock(|| extensions.try_for_each(|it| server::with_settings_restored(|| try_out(it))))
}

fn try_out(extension: &ExtensionMembers) -> SqlResult<()> {
    let name = quote_identifier(&extension.name);
    match subxact::run(|| create(extension)).map_err(Report::from).flatten() {
        Ok(()) => {}
        // The script may need a role that the join has yet to copy.
        Err(error) if error.code() == Code::ERRCODE_UNDEFINED_OBJECT => return Ok(()),
        Err(error) => {
            return Err(Report::new(error.code(), format!("could not create extension {name} on this server"))
                .detail(sentence(error.message()))
                .hint("The join must create it. Give this server the libraries and settings that the extension has on the cluster."));
        }
    }
    let mut missing = Vec::new();
    for (kind, relation) in &extension.relations {
        let sql = "SELECT FROM to_regclass($1) found WHERE found IS NULL";
        if !spi::write(sql, &[relation.as_str().into()], |_| Ok(()))?.is_empty() {
            missing.push((kind, relation));
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let names: Vec<&String> = missing.iter().map(|(_, relation)| *relation).collect();
    let statements: Vec<String> = missing
        .iter()
        .map(|(kind, relation)| format!("ALTER EXTENSION {name} DROP {kind} {relation};"))
        .collect();
    Err(report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot copy relations that were added to extension {name}"
    )
    .detail(format!(
        "Neither its script nor pg_dump creates {}.",
        some_of(&names)
    ))
    .hint(format!(
        "Run this on the cluster, and the same with ADD after the join: {}",
        statements.join(" ")
    )))
}

fn create(
    ExtensionMembers {
        name,
        version,
        schema,
        ..
    }: &ExtensionMembers,
) -> SqlResult<()> {
    let sql = "SELECT FROM pg_available_extension_versions WHERE name::text = $1 AND version = $2";
    let is_available = spi::read_one(sql, &[name.as_str().into(), version.as_str().into()], |_| Ok(()))?;
    let version = is_available.map_or_else(String::new, |()| format!("VERSION {}", quote_literal(version)));
    let (name, quoted) = (quote_identifier(name), quote_identifier(schema));
    spi::execute("SET LOCAL client_min_messages = error", &[])?;
    if !schema.starts_with("pg_") {
        spi::execute(&format!("CREATE SCHEMA IF NOT EXISTS {quoted}"), &[])?;
    }
    spi::execute(
        &format!("CREATE EXTENSION IF NOT EXISTS {name} SCHEMA {quoted} {version} CASCADE"),
        &[],
    )?;
    Ok(())
}

/// Keeps the jobs that were copied with the configuration of pg_cron from running on a second group.
pub(super) fn deactivate_jobs(source: &Inventory) -> SqlResult<()> {
    if source.extensions.iter().any(|name| name == "pg_cron") {
        spi::execute("UPDATE cron.job SET active = false", &[])?;
    }
    Ok(())
}
