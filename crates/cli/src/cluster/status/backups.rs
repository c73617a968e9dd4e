//! The backups of the connected group, in one line.

use std::fmt;

use serde::Serialize;

use crate::cluster::connection::Connection;
use crate::terminal::error::Result;
use crate::terminal::output::printable;

#[derive(Serialize)]
pub(crate) struct Backups {
    /// None if the group has no place for backups.
    location: Option<String>,
    last_backup_at: Option<String>,
}

impl Backups {
    pub(crate) fn are_missing(&self) -> bool {
        self.location.is_none()
    }

    pub(crate) fn read(connection: &Connection) -> Result<Backups> {
        let sql = "SELECT location, last_backup_at::timestamptz(0) FROM ha.status_archive";
        let rows = connection.query(sql, &[])?;
        let field = |name| Some(rows.iter().next()?.get(name)?.to_owned());
        Ok(Backups {
            location: field("location"),
            last_backup_at: field("last_backup_at"),
        })
    }
}

impl fmt::Display for Backups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(location) = self.location.as_deref().map(printable) else {
            return f.write_str(
                "!! Backups: none. Standbys do not undo a DROP TABLE; see \"pg_ha config set backup.location\".",
            );
        };
        match &self.last_backup_at {
            Some(time) => write!(f, "Backups: in {location}, the last of {time}."),
            None => write!(f, "Backups: in {location}, none completed yet."),
        }
    }
}
