//! The description of a group: what `pg_upgrade` does not bring along, because it is in the state directory.

use std::collections::BTreeMap;
use std::path::Path;

use pg_ha_backup_policy::config::{self, Config, Driver, Repository};
use pg_ha_failover::retirement;
use pg_ha_model::group::{GroupState, MemberKind};
use serde::{Deserialize, Serialize};

use crate::cluster::connection::Connection;
use crate::host::raft_log;
use crate::terminal::error::Result;

/// The key of a parameter's entry is this and its name.
pub(super) const PARAMETER: &str = pg_ha_model::parameter::ENTRY_PREFIX;

/// It has no `Debug`, since the connection string has a password.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) dsn: String,
    pub(super) region: String,
    pub(super) is_witness: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) members: Vec<Member>,
    /// The rows of `ha.config` that differ from their defaults.
    pub(super) settings: BTreeMap<String, String>,
    pub(super) parameters: BTreeMap<String, String>,
    pub(super) backups: Option<Config>,
    pub(super) is_paused: bool,
    /// Why it is retired. The text differs for each attempt.
    pub(super) retirement: Option<String>,
    /// Set if this group has itself replaced another. An older journal lacks it.
    #[serde(default)]
    pub(super) lineage: Option<String>,
}

impl Description {
    /// Everything but the settings.
    pub(super) fn of(state: &GroupState) -> Description {
        let members = state.members.values().map(|member| Member {
            name: member.name.clone(),
            dsn: member.dsn.clone(),
            region: member.region.clone(),
            is_witness: member.kind == MemberKind::Witness,
        });
        let parameter =
            |(key, value): (&str, &str)| Some((key.strip_prefix(PARAMETER)?.into(), value.into()));
        let backups = state.entries.get(config::ENTRY);
        Description {
            members: members.collect(),
            settings: BTreeMap::new(),
            parameters: state.entries.iter().filter_map(parameter).collect(),
            backups: backups.and_then(|text| serde_json::from_str(text).ok()),
            is_paused: state.paused,
            retirement: state.entries.get(retirement::KEY).map(str::to_owned),
            lineage: state.entries.get(retirement::LINEAGE).map(str::to_owned),
        }
    }

    pub(super) fn read(state_directory: &Path, connection: &Connection) -> Result<Description> {
        let sql = "SELECT option, value FROM ha.config WHERE value <> default_value";
        let rows = connection.query(sql, &[])?;
        let settings = rows
            .iter()
            .map(|row| (row.text("option").to_owned(), row.text("value").to_owned()));
        Ok(Description {
            settings: settings.collect(),
            ..Description::of(&raft_log::read(state_directory)?)
        })
    }

    /// The other members with data.
    pub(super) fn standbys<'a>(&'a self, own: &'a str) -> impl Iterator<Item = &'a Member> {
        let members = self.members.iter();
        members.filter(move |member| !member.is_witness && member.name != own)
    }

    /// Whether the new primary must not accept writes before it has standbys.
    pub(super) fn is_strict(&self) -> bool {
        let setting = |name: &str| self.settings.get(name).map(String::as_str);
        setting("sync_strict") == Some("on") && setting("sync_policy") != Some("async")
    }
}

/// Whether this `archive_command` is pg_ha's for the old group's backups.
pub(super) fn feeds_backups(command: &str) -> bool {
    config::is_own_command(command) && command != config::DISCARD_COMMAND
}

/// Whether a repository is a directory, and not a name that a tool's own configuration explains.
pub(super) fn is_directory(Repository { driver, location, .. }: &Repository) -> bool {
    let is_file = location.ends_with(".conf") || location.contains(".conf:");
    *driver == Driver::Directory || *driver == Driver::Pgbackrest && location.starts_with('/') && !is_file
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stanza_and_a_program_are_no_directories() {
        for (driver, location, expected) in [
            (Driver::Directory, "/b/x.conf", true),
            (Driver::Pgbackrest, "/b/shop", true),
            (Driver::Pgbackrest, "shop", false),
            (Driver::Pgbackrest, "/etc/shop.conf:main", false),
            (Driver::Command, "/bin/barman.sh", false),
        ] {
            let location = location.to_owned();
            assert_eq!(
                is_directory(&Repository {
                    driver,
                    location,
                    repo: None,
                    key_file: None,
                }),
                expected
            );
        }
    }
}
