//! Late keys: the primary keys of the largest tables, built between a table's copy and its first change.
//!
//! The subscription cannot apply an update without the key, and copies on after the command has ended. So a statement on the
//! primary waits for each copy, and outlives the command. A change that comes before its lock fails, and is tried again.

use std::cmp::Reverse;
use std::thread;

use pg_ha_model::sql::quote_literal;

use super::deferred;
use crate::cluster::connection::Connection;
use crate::import::record::{Choices, CopyState, LateStatement};
use crate::import::source::tables::{self, Kind, Relation, Route};
use crate::terminal::error::Result;
use crate::terminal::output;

/// A smaller table gains less than the retry of a change may cost.
const SMALLEST_TABLE: i64 = 32 << 20;
/// Each takes a session.
const MOST_TABLES: usize = 4;
/// With a table's OID, the advisory lock of the session that builds its key.
pub(crate) const LOCK: i32 = 0x7067_6b79;

/// The names of the tables whose keys are worth building late.
pub(crate) fn choose(relations: &[Relation], choices: &Choices) -> Vec<String> {
    let mut large: Vec<&Relation> = tables::of_kind(relations, Kind::Table)
        .filter(|table| {
            table.has_key && table.size >= Some(SMALLEST_TABLE) && table.route(choices) == Route::Stream
        })
        .collect();
    large.sort_by_key(|table| Reverse(table.size));
    large
        .iter()
        .take(MOST_TABLES)
        .map(|table| table.name.clone())
        .collect()
}

/// A query that has a row while a table of the subscription lacks its key.
fn is_missing(table: u32) -> String {
    format!(
        "SELECT FROM pg_subscription_rel WHERE srrelid = {table} \
            AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = srrelid AND indisprimary)"
    )
}

fn late_keys(here: &Connection) -> Result<Vec<(u32, LateStatement)>> {
    let copy = CopyState::load(here)?.unwrap_or_default();
    let keys = copy.deferred.into_iter();
    Ok(keys.filter_map(|it| Some((it.key_of?, it.statement))).collect())
}

/// The tables whose key is missing, and has no builder. A restart or a change of the primary ends the builders.
pub(crate) fn abandoned(here: &Connection) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for (table, _) in late_keys(here)? {
        let query = format!(
            "{} WHERE c.oid = {table} AND EXISTS ({}) \
                AND NOT EXISTS (SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database \
                                 WHERE datname = current_database() AND locktype = 'advisory' AND classid = {LOCK} AND objid = c.oid)",
            tables::NAMES,
            is_missing(table)
        );
        names.extend(here.value(&query, &[])?);
    }
    Ok(names)
}

/// Starts a builder for each missing key that has none.
pub(crate) fn start(here: &Connection) -> Result<()> {
    for (table, statement) in late_keys(here)? {
        if !here.exists(&is_missing(table), &[])? {
            continue;
        }
        let builder = deferred::connect_worker(here)?;
        if !builder.exists(
            &format!("SELECT WHERE pg_try_advisory_lock({LOCK}, {table}::oid::integer)"),
            &[],
        )? {
            continue;
        }
        builder.execute("SET client_connection_check_interval = 0", &[])?;
        // In these two states the copy has not committed.
        let block = format!(
            "BEGIN \
                 WHILE EXISTS ({missing} AND srsubstate IN ('i', 'd')) LOOP PERFORM pg_sleep(0.02); COMMIT; END LOOP; \
                 IF EXISTS ({missing}) THEN PERFORM ha.restore_statement({}, {}); END IF; \
             END",
            quote_literal(&statement.text),
            statement
                .owner
                .as_deref()
                .map_or_else(|| "NULL".to_owned(), quote_literal),
            missing = is_missing(table),
        );
        thread::spawn(move || {
            if let Err(error) = builder.execute(&format!("DO {}", quote_literal(&block)), &[]) {
                output::warn(&output::printable(&format!(
                    "could not build a key: {}",
                    error.message
                )));
            }
        });
    }
    Ok(())
}

/// Waits for the builders of this run and of earlier ones. All tables are copied, so none of them waits any more.
pub(crate) fn await_builders(here: &Connection) -> Result<()> {
    for (table, _) in late_keys(here)? {
        here.execute(
            &format!("SELECT pg_advisory_xact_lock({LOCK}, {table}::oid::integer)"),
            &[],
        )?;
    }
    Ok(())
}
