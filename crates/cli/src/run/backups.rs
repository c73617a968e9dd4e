//! The group's backups, in step with the `PG_HA_BACKUP_` variables.

use std::os::unix::fs::DirBuilderExt;
use std::time::{Duration, Instant};

use pg_ha_model::sql::quote_literal;

use super::log::log;
use super::member::Backups;
use super::record::Record;
use crate::cluster::connection::Connection;
use crate::terminal::error::{Context, Error, Result};

/// The record's key for `PG_HA_BACKUP_TO`.
const LOCATION: &str = "backup location";
const RETRY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct BackupTask {
    /// The variables have been in effect since this start. What differs later is newer, and is not undone.
    was_in_effect: bool,
    failure: Option<(Instant, Error)>,
}

impl BackupTask {
    pub(super) fn step(
        &mut self,
        declared: Option<&Backups>,
        record: &Record,
        connection: &Connection,
        is_primary: bool,
    ) -> Result<()> {
        let Some(backups) = declared else {
            return turn_off(record, connection, is_primary);
        };
        let sql = "SELECT FROM ha.status_archive WHERE (driver, location) = ($1, $2) \
                      AND ($3::text IS NULL OR schedule = $3) AND ($4::interval IS NULL OR retention = $4::interval)";
        if connection.exists(
            sql,
            &[
                &backups.driver,
                &backups.location,
                &backups.schedule,
                &backups.retention,
            ],
        )? {
            self.was_in_effect = true;
            return record.set(LOCATION, Some(&backups.location));
        }
        if self.was_in_effect || !is_primary {
            return Err(
                Error::new("the group's backups are not those that this member declares")
                    .hint("Give all members the same variables. The primary applies them after its start."),
            );
        }
        if let Some((_, error)) = self.failure.as_ref().filter(|(at, _)| at.elapsed() < RETRY) {
            return Err(error.clone());
        }
        configure(connection, backups)
            .map_err(|error| error.within("could not configure the backups"))
            .inspect_err(|error| self.failure = Some((Instant::now(), error.clone())))
    }
}

fn configure(connection: &Connection, backups: &Backups) -> Result<()> {
    let Backups {
        driver,
        location,
        schedule,
        retention,
    } = backups;
    if driver == "directory" {
        let created = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(location);
        created.context(|| format!("could not create directory \"{location}\""))?;
    }
    let named = [("schedule", schedule), ("retention", retention)];
    let stated = named.map(|(name, value)| {
        value
            .as_ref()
            .map(|value| format!(", {name} => {}", quote_literal(value)))
    });
    let stated = String::from_iter(stated.into_iter().flatten());
    connection.execute(
        &format!("SELECT ha.backup_configure($1, $2{stated})"),
        &[driver, location],
    )?;
    let sql = "SELECT format('backups are scheduled %s, and kept for %s', coalesce(schedule, 'on demand'), retention) \
                 FROM ha.status_archive";
    log(&connection.value(sql, &[])?.unwrap_or_default());
    Ok(())
}

/// Leaves the backups to a document, so that they do not end with the variables.
pub(super) fn forget(record: &Record) -> Result<()> {
    record.set(LOCATION, None)
}

/// Ends the backups that the variables have set up, but none that were configured in SQL.
fn turn_off(record: &Record, connection: &Connection, is_primary: bool) -> Result<()> {
    let Some(location) = record.get(LOCATION) else {
        return Ok(());
    };
    if connection.exists("SELECT FROM ha.status_archive WHERE location = $1", &[&location])? {
        if !is_primary {
            return Err(
                Error::new("the group still has backups, which this member no longer declares")
                    .hint("Take the variable out on all members."),
            );
        }
        connection.execute("SELECT ha.backup_disable()", &[])?;
        log("backups are turned off");
    }
    record.set(LOCATION, None)
}
