//! The removal of a database's copy, which a cancel asks for and a stale copy needs.

use super::stream;
use crate::cluster::connection::Connection;
use crate::import::group::{as_restore, remove_large_objects};
use crate::import::record::CopyState;
use crate::import::sql;
use crate::terminal::error::Result;

/// Makes a database that has a copy as empty as it was found.
pub(crate) fn run(here: &Connection) -> Result<()> {
    // From here on, a run that finds this copy discards it too.
    sql::transaction(here, || {
        stream::unsubscribe(here)?;
        CopyState::default().save(here)
    })?;
    remove_large_objects(here)?;
    // One transaction for all tables could overflow the lock table.
    let tables = "SELECT format('DROP TABLE IF EXISTS %s CASCADE', oid::regclass) FROM pg_class c \
                   WHERE oid >= 16384 AND relkind = 'r' AND relpersistence <> 't' \
                     AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))";
    for batch in here.column(tables, &[])?.chunks(100) {
        as_restore(here, &batch.join("; "), None)?;
    }
    sql::transaction(here, || {
        let defaults = format!(
            "SELECT removal FROM ({}) all_rows",
            include_str!("default_privileges.sql")
        );
        for statement in [
            here.column(&defaults, &[])?,
            here.column(include_str!("discard.sql"), &[])?,
        ]
        .concat()
        {
            as_restore(here, &statement, None)?;
        }
        let public = [
            "CREATE SCHEMA public AUTHORIZATION pg_database_owner",
            "GRANT USAGE ON SCHEMA public TO PUBLIC",
            "COMMENT ON SCHEMA public IS 'standard public schema'",
        ];
        sql::execute_all(here, public)?;
        CopyState::remove(here)
    })
}
