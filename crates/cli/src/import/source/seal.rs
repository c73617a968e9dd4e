//! The seal, with which a moved database of the source admits no connection at all. Nothing less stops a superuser, or a
//! client with the import's role: any session can ask for a writable transaction.
//!
//! No session can seal its own database, or unseal one, so this takes a session in another.

use pg_ha_model::sql::quote_identifier;

use super::Source;
use crate::cluster::connection::Connection;
use crate::import::sql;
use crate::terminal::error::{Error, Result};
use crate::terminal::report::Report;

const ADVICE: &str = "If no application can write in that way, pass --keep-source-open to --finish.";

/// A session in a database of the source that is none of these.
pub(crate) fn other_database(source: &Source, databases: &[String]) -> Result<Option<Connection>> {
    let query = "SELECT datname FROM pg_database WHERE datallowconn AND has_database_privilege(oid, 'CONNECT') \
                    AND datname NOT IN (SELECT json_array_elements_text($1)) \
                  ORDER BY datname <> 'postgres', NOT datistemplate, oid";
    let names = source.connect_first()?.column(query, &[&sql::json(databases)])?;
    Ok(names.iter().find_map(|name| source.connect(name).ok()))
}

/// The superusers whose sessions in these databases would outlast the seal, since the import cannot end them.
fn lasting_superusers(there: &Connection, databases: &[String]) -> Result<Vec<String>> {
    // pg_cron's scheduler runs its jobs in new sessions. Only a role with pg_read_all_stats sees the type of a backend.
    let query = "SELECT DISTINCT format('%s in database %s', usename, datname) \
                   FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid \
                  WHERE rolsuper AND NOT current_setting('is_superuser')::boolean \
                    AND datname IN (SELECT json_array_elements_text($1)) AND application_name <> 'pg_cron scheduler' \
                    AND pid NOT IN (SELECT active_pid FROM pg_replication_slots WHERE active)";
    there.column(query, &[&sql::json(databases)])
}

/// Fails if a superuser has a session that the import cannot end.
pub(crate) fn require_no_superusers(there: &Connection, databases: &[String]) -> Result<()> {
    let superusers = lasting_superusers(there, databases)?;
    if superusers.is_empty() {
        return Ok(());
    }
    Err(Error::new(format!(
        "these superusers have sessions on the source, and can write there: {}",
        superusers.join(", ")
    ))
    .hint("End those sessions, and run this command again."))
}

/// Reports what would let a client write after the cut-over. Before the copy, that is no obstacle yet.
pub(crate) fn check(source: &Source, databases: &[String], is_due: bool, report: &mut Report) -> Result<()> {
    let superusers = lasting_superusers(&source.connect_first()?, databases)?;
    let is_possible = other_database(source, databases)?.is_some();
    let unsealable = if is_possible { &[] } else { databases };
    for (what, items, cure) in [
        (
            "These superusers have sessions that the cut-over cannot end, and could go on writing to the source",
            &superusers[..],
            "End them before the cut-over.",
        ),
        (
            "The cut-over cannot close these databases to superusers and to the import's role",
            unsealable,
            "It needs CONNECT on one that is not imported.",
        ),
    ] {
        if is_due {
            report.obstacle(what, items, &format!("{cure} {ADVICE}"));
        } else {
            report.note(what, items, &format!("{cure} {ADVICE}"));
        }
    }
    Ok(())
}

/// The statement that seals a database, or that takes the seal away.
pub(crate) fn statement(database: &str, is_sealed: bool) -> String {
    format!(
        "ALTER DATABASE {} ALLOW_CONNECTIONS {}",
        quote_identifier(database),
        !is_sealed
    )
}
