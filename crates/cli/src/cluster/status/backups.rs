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
    #[serde(skip)]
    has_had_some: bool,
}

impl Backups {
    pub(crate) fn are_missing(&self) -> bool {
        self.location.is_none()
    }

    pub(crate) fn read(connection: &Connection) -> Result<Backups> {
        let sql = "SELECT location, last_backup_at::timestamptz(0), (SELECT count(finished_at) FROM ha.backups) AS ended \
                     FROM ha.status_archive";
        let rows = connection.query(sql, &[])?;
        let field = |name| Some(rows.iter().next()?.get(name)?.to_owned());
        Ok(Backups {
            location: field("location"),
            last_backup_at: field("last_backup_at"),
            has_had_some: field("ended").is_some_and(|count| count != "0"),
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
            None if self.has_had_some => write!(
                f,
                "!! Backups: in {location}, none is usable now; see \"pg_ha backup list\"."
            ),
            None => write!(f, "Backups: in {location}, none completed yet."),
        }
    }
}
