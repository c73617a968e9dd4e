//! The login to the source. Its password is in the members' state directories, where the server's subscriptions find it;
//! the record and the subscriptions have a mask in its place. An import of an earlier release keeps it in both.

use pg_ha_model::Conninfo;

use crate::cluster::connection::{self, Connection};
use crate::import::record::Record;
use crate::terminal::error::{Error, Result};

/// The login in the record.
pub(crate) fn recorded(record: &Record) -> Result<Conninfo> {
    connection::parse(record.source_dsn.as_deref().unwrap_or_default())
}

/// Whether the record has the password itself.
pub(crate) fn is_in_database(record: &Record) -> bool {
    recorded(record).is_ok_and(|login| login != login.concealed())
}

/// The whole login of an import that is under way.
pub(crate) fn load(first: &Connection, record: &Record) -> Result<Conninfo> {
    let recorded = recorded(record)?;
    if !recorded.is_concealed() {
        return Ok(recorded);
    }
    let stored = first.value("SELECT ha.import_login()", &[])?;
    let stored = connection::parse(&stored.unwrap_or_default())?;
    recorded.revealed(&stored).ok_or_else(|| {
        Error::new("the group does not have the source's password")
            .detail("It is in the members' state directories, and in no backup.")
            .hint("Pass --from again.")
    })
}

/// Gives all members the login.
pub(crate) fn store(first: &Connection, login: &Conninfo) -> Result<()> {
    set(first, login, "false")
}

/// Lets this session alone subscribe with the login.
pub(crate) fn lend(first: &Connection, login: &Conninfo) -> Result<()> {
    set(first, login, "true")
}

fn set(first: &Connection, login: &Conninfo, is_local: &str) -> Result<()> {
    if !login.concealed().is_concealed() {
        return Ok(());
    }
    first.execute(
        "SELECT ha.import_login_set($1, $2)",
        &[&login.to_conninfo(), &is_local],
    )
}

/// Takes the login from all members, once no import is under way.
pub(crate) fn forget(first: &Connection) -> Result<()> {
    first.execute("SELECT ha.import_login_set(NULL, false)", &[])
}

/// For the end of an import whose password was in the database.
pub(crate) fn advise_change(record: &Record) {
    if is_in_database(record) {
        say!(
            "Change the password of the import's role on the source: it stays in this group's WAL and backups."
        );
    }
}
