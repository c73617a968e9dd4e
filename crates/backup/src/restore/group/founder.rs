//! The restore of a group that has lost every member. The server founds a new group, which takes the repository over.

use std::collections::BTreeMap;
use std::path::Path;

use fs_err as fs;
use pg_ha_backup_policy::group_restore::{Departure, FOUNDING_FILE, Founding};
use pg_ha_backup_policy::restore_point::SHARDED_FILE;
use pg_ha_backup_policy::wal::{self, History};
use pg_ha_model::auto_conf;

use super::{fill_histories, last_archived_timeline, own_history, read_text};
use crate::config_files::{GROUP_PARAMETERS, SAVED};
use crate::error::{Error, Result};
use crate::recovery::Recovery;
use crate::recovery::server::Server;
use crate::recovery::successor::Successor;
use crate::restore::{DATABASES, rows};
use crate::store::Store;
use crate::{files, process, timeline};

/// The files that may have the lost member's settings, in the order in which they override each other.
const SETTINGS_FILES: [&str; 3] = ["postgresql.conf", "pg_ha.conf", "postgresql.auto.conf"];

/// Whether the cluster had other groups, whether this was its first database, and whether its schema mode was manual.
const CATALOG: &str = "\
    SELECT unnest(ARRAY[count(DISTINCT group_name) FILTER (WHERE kind <> 'former') > 1, \
                        bool_or(NOT options ? 'first_address'), \
                        (SELECT NOT automatic FROM ha.schema_state)]) \
      FROM ha.node_catalog HAVING count(*) > 0";

/// A restore that is to found a group.
pub(in crate::restore) struct Founder {
    pub(in crate::restore) successor: Successor,
    /// The last timeline that the lost group has archived.
    left: u32,
    /// The last one that has a history file there.
    archived_history: u32,
}

impl Founder {
    /// Its timeline is so far ahead that a former member takes it for that of a forced promotion, and leaves the repository
    /// alone.
    pub(in crate::restore) fn new(store: &dyn Store) -> Result<Founder> {
        let newest = store.newest_segment()?;
        let left = timeline::history(store, &store.restorable()?, None, newest.as_deref())?.timeline;
        let archived_history = last_archived_timeline(store, left)?;
        let settings = [("wal_keep_size", "256MB"), ("wal_level", "logical")];
        Ok(Founder {
            successor: Successor {
                timeline: archived_history + History::SKIPPED,
                settings: Vec::from(settings.map(|(name, value)| (name, value.to_owned()))),
            },
            left,
            archived_history,
        })
    }

    /// Reads what the new group needs to know of the lost one, before the server forgets its nodes.
    pub(in crate::restore) fn read(recovery: &Recovery<'_>, server: &Server) -> Result<Founding> {
        let refusal = Error::new("cannot restore the group on its own");
        if recovery.destination.data.join(SHARDED_FILE).exists() {
            return Err(refusal.hint(
                "Its data are sharded. See \"Backup and restore of a sharded cluster\" in the manual.",
            ));
        }
        let mut founding = Founding {
            repository: recovery.repository.clone(),
            owner: recovery.store.owner()?.map(|owner| owner.group),
            databases: Vec::new(),
            is_schema_manual: false,
            settings: BTreeMap::new(),
            document: recovery.store.document()?,
            former_parameters: Vec::new(),
        };
        for name in rows(&server.query("template1", DATABASES)?) {
            if server.query(&name, "SELECT count(*) FROM pg_extension WHERE extname = 'pg_ha'")? == "0" {
                continue;
            }
            match Vec::from_iter(
                rows(&server.query(&name, CATALOG)?)
                    .iter()
                    .map(|value| value == "t"),
            )[..]
            {
                [true, ..] => {
                    return Err(refusal.hint(
                        "The cluster had other writable groups. See \"Restoring with several writable groups\" in the manual.",
                    ));
                }
                [_, true, is_manual] => {
                    founding.databases.insert(0, name);
                    founding.is_schema_manual = is_manual;
                }
                [] => {}
                _ => founding.databases.push(name),
            }
        }
        if founding.databases.is_empty() {
            return Err(refusal.hint("The server was in no group at the target. Leave --group out."));
        }
        Ok(founding)
    }

    /// Prepares the stopped server for the archive, and leaves the command its file.
    pub(in crate::restore) fn write(&self, recovery: &Recovery<'_>, mut founding: Founding) -> Result<()> {
        let data = &recovery.destination.data;
        let history = own_history(data)?;
        fill_histories(recovery.store, data, &history)?;
        let directory = data.join("pg_wal");
        let path = directory.join(wal::history_name(history.timeline));
        let departure = Departure {
            timeline: self.left,
            end: None,
            at: process::now(),
        };
        files::write_durably(&path, departure.added_to(&read_text(&path)?).as_bytes())?;
        for number in self.archived_history + 1..=history.timeline {
            let status = directory.join("archive_status").join(wal::history_name(number));
            files::remove(&files::with_suffix(&status, ".done"))?;
            files::write_durably(&files::with_suffix(&status, ".ready"), b"")?;
        }
        founding.settings = service_settings(data)?;
        let names = files::if_exists(fs::read_to_string(data.join(SAVED).join(GROUP_PARAMETERS)))?;
        founding.former_parameters = names.unwrap_or_default().lines().map(str::to_owned).collect();
        if founding.document.is_some() {
            let is_groups = |name: &String| founding.former_parameters.contains(name);
            founding.settings.retain(|name, _| !is_groups(name));
        }
        files::write_durably(&data.join(FOUNDING_FILE), &serde_json::to_vec(&founding)?)
    }
}

/// The settings of the router and of HTTP, which a server of its own does not keep. The ports follow the new server's.
fn service_settings(data: &Path) -> Result<BTreeMap<String, String>> {
    let mut settings = BTreeMap::new();
    for name in SETTINGS_FILES {
        let content = files::if_exists(fs::read(data.join(name)))?.unwrap_or_default();
        settings.extend(
            String::from_utf8_lossy(&content)
                .lines()
                .map(auto_conf::assignment),
        );
    }
    settings.retain(|name: &String, _| {
        (name.starts_with("ha.http") || name.starts_with("ha.router")) && !name.ends_with("_port")
    });
    Ok(settings)
}
