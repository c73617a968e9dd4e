//! The owner of a repository: the one group that may write to it. Two groups from one backup have the same system
//! identifier, so no backup tool tells them apart. Their WAL would mix, and each would expire the other's backups.

use std::collections::BTreeMap;
use std::path::Path;

use fs_err as fs;
use pg_ha_backup_policy::config::{self, Config, ENTRIES_FILE, STATE_VARIABLE};
use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::registry::QUEUE_ENTRY;
use pg_ha_model::record;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::files;

/// Makes the stored form a comment, and so a valid history file.
const PREFIX: &str = "# pg_ha repository of ";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) system_identifier: u64,
    pub(crate) group: String,
}

/// The error for a location that is not this group's.
pub(crate) fn foreign(location: &str, owner: &str) -> Error {
    Error::new(format!("location \"{location}\" belongs to {owner}"))
        .hint("Use an empty location. Each group needs its own, also after a restore or a major upgrade.")
}

impl Owner {
    pub(crate) fn of(member: &Member) -> Owner {
        Owner {
            system_identifier: member.system_identifier,
            group: member.group.clone(),
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Owner> {
        serde_json::from_str(text.strip_prefix(PREFIX)?).ok()
    }

    /// The content of a file that names the owner.
    pub(crate) fn text(&self) -> Result<String> {
        Ok(format!("{PREFIX}{}\n", serde_json::to_string(self)?))
    }

    /// Fails unless the member is of this group.
    pub(crate) fn admit(&self, location: &str, member: &Member) -> Result<()> {
        match self.system_identifier {
            identifier if identifier != member.system_identifier => Err(foreign(
                location,
                &format!("another cluster, with system identifier {identifier}"),
            )),
            _ if self.group != member.group => {
                Err(foreign(location, "another group with a copy of the same data"))
            }
            _ => Ok(()),
        }
    }
}

fn parse_entries(file: &[u8]) -> Option<BTreeMap<String, String>> {
    serde_json::from_slice(record::unseal(file).ok()?).ok()
}

/// The entries of the server's group. None outside a server's commands.
pub(crate) fn entries() -> Option<BTreeMap<String, String>> {
    let state_directory = std::env::var_os(STATE_VARIABLE)?;
    parse_entries(&fs::read(Path::new(&state_directory).join(ENTRIES_FILE)).ok()?)
}

/// The backup configuration of the server's group. None outside a server's commands.
pub(crate) fn config() -> Option<Config> {
    serde_json::from_str(entries()?.get(config::ENTRY)?).ok()
}

/// The repositories that the server's group has at a location. Empty outside a server's commands.
pub(crate) fn configured_repos(location: &str) -> Vec<u32> {
    let config = config().filter(|config| config.repository.location == location);
    config.map(|config| config.repos).unwrap_or_default()
}

/// Fails on a server whose group has never configured backups. It is a copy that another tool has made, and has
/// inherited the original's `archive_command`.
pub(crate) fn require_configured(state_directory: &Path) -> Result<()> {
    let is_configured = |file: Vec<u8>| {
        let entries = parse_entries(&file);
        // The controller replaces a damaged file.
        entries.is_none_or(|entries| entries.contains_key(config::ENTRY) || entries.contains_key(QUEUE_ENTRY))
    };
    if files::if_exists(fs::read(state_directory.join(ENTRIES_FILE)))?.is_some_and(is_configured) {
        Ok(())
    } else {
        Err(Error::new(
        "this server's group has not configured backups, so the location may belong to another group",
    )
    .hint("On a copy of a server, turn archive_mode off, or call ha.backup_configure() with a new location."))
    }
}
