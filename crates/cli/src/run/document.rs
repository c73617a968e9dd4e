//! `PG_HA_CONFIG`: the group's document. It supplies the variables that say the same, and each member with data applies it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pg_ha_config::document::Key;
use pg_ha_config::layout::{Layout, Place};
use pg_ha_config::plan::{Item, Wanted, location_key};

use super::log::log;
use super::record::Record;
use crate::cluster::configuration::{self, file};
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{applied_files, node, superuser};
use crate::host::hba;
use crate::setup::document;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

pub(super) const VARIABLE: &str = "PG_HA_CONFIG";
/// The record's keys for the digest and the names of the file that this member last had in common with its group.
const SEEN: &str = "file";
const SEEN_KEYS: &str = "file keys";
const RETRY: Duration = Duration::from_secs(10);

/// The document as of the container's start.
pub(super) struct ConfigFile {
    path: PathBuf,
    pub(super) wanted: Wanted,
    /// The variables that it replaces. An empty one is unset.
    pub(super) variables: BTreeMap<&'static str, String>,
}

fn read(path: &Path) -> Result<Wanted> {
    let shown = path.display();
    let bytes = std::fs::read(path).context(|| format!("could not read \"{shown}\""))?;
    let wanted = file::decode(&bytes).and_then(|text| file::parse(&text));
    let wanted = wanted.map_err(|error| error.within(&shown.to_string()))?;
    // As while an editor writes it.
    if wanted.is_empty() {
        return Err(Error::new(format!("\"{shown}\" has no setting")));
    }
    Ok(wanted)
}

/// The member of this name, or else the one whose host begins with it.
fn own_member<'a>(layout: &'a Layout, name: &str) -> Option<(&'a String, &'a Place)> {
    let has_host =
        |place: &Place| place.host.as_deref().and_then(|host| host.split('.').next()) == Some(name);
    let mut members = layout.members.iter();
    layout
        .members
        .get_key_value(name)
        .or_else(|| members.find(|(_, place)| has_host(place)))
}

fn variables(wanted: &Wanted, name: &str) -> BTreeMap<&'static str, String> {
    let layout = &wanted.layout;
    let mut all = BTreeMap::new();
    let mut name = name;
    if layout.has_hosts() {
        let mut places = Vec::from_iter(layout.members.values());
        places.sort_by_key(|place| place.is_witness());
        let address = |place: &Place| Some(node::address(place.host.as_ref()?, &place.port().to_string()));
        all.insert(
            "PG_HA_PEERS",
            Vec::from_iter(places.into_iter().filter_map(address)).join(","),
        );
        if let Some((own, place)) = own_member(layout, name) {
            name = own;
            all.insert("PG_HA_NAME", own.clone());
            all.insert("PG_HA_HOST", place.host.clone().unwrap_or_default());
            all.insert("PG_HA_PORT", place.port().to_string());
            all.insert(
                "PG_HA_ROLE",
                if place.is_witness() { "witness" } else { "data" }.to_owned(),
            );
        }
    }
    all.extend(layout.database.iter().map(|it| ("POSTGRES_DB", it.value.clone())));
    if wanted.rules.is_some() || layout.networks.is_some() {
        let networks = layout.networks.as_ref().map(|it| hba::list(&it.value));
        all.insert("PG_HA_ALLOW", networks.unwrap_or_default());
    }
    let value = |key| document::value(wanted, &key).map(str::to_owned);
    let group = |name: &str| value(Key::Group(name.to_owned()));
    let region = document::option(wanted, name, "region").map(str::to_owned);
    all.extend(region.map(|region| ("PG_HA_REGION", region)));
    all.extend(group("failover_scope").map(|scope| ("PG_HA_FAILOVER_SCOPE", scope)));
    all.extend(group("sync_region").map(|which| ("PG_HA_SYNC_REGION", which)));
    if let Some(location) = value(location_key()) {
        all.insert("PG_HA_BACKUP_TO", location);
        let driver = value(Key::Backup("driver".to_owned()));
        all.insert("PG_HA_BACKUP_DRIVER", driver.unwrap_or_default());
        all.extend(["PG_HA_BACKUP_SCHEDULE", "PG_HA_BACKUP_RETENTION"].map(|name| (name, String::new())));
    }
    all
}

impl ConfigFile {
    /// `name` is the node's, or else the first part of the host's.
    pub(super) fn open(path: &str, name: &str) -> Result<ConfigFile> {
        let wanted = read(Path::new(path))?;
        Ok(ConfigFile {
            path: path.into(),
            variables: variables(&wanted, name),
            wanted,
        })
    }

    pub(super) fn require_own_member(&self) -> Result<()> {
        if !self.wanted.layout.has_hosts() || self.variables.contains_key("PG_HA_NAME") {
            return Ok(());
        }
        Err(
            Error::new(format!("could not tell which member of {VARIABLE} this is"))
                .hint("Add this member to the file, or name it in PG_HA_NAME."),
        )
    }
}

/// Applies the file at the member's start, and whenever its values change.
#[derive(Default)]
pub(super) struct DocumentTask {
    /// The digest of the last attempt, when that was, and its outcome.
    last: Option<(String, Instant, Result<()>)>,
}

impl DocumentTask {
    pub(super) fn step(
        &mut self,
        file: &ConfigFile,
        record: &Record,
        primary: impl FnOnce() -> Result<Session>,
    ) -> Result<()> {
        let wanted = read(&file.path)?;
        let digest = applied_files::digest_of(&wanted);
        if let Some((last, at, outcome)) = &self.last
            && *last == digest
            && (outcome.is_ok() || at.elapsed() < RETRY)
        {
            return outcome.clone();
        }
        let primary = primary()?.connection;
        superuser::require(&primary)?;
        if !primary.exists(&format!("SELECT WHERE {}", applied_files::TRY_LOCK), &[])? {
            return Err(Error::new("another member is applying its file"));
        }
        let outcome = apply(&primary, wanted, &digest, record);
        self.last = Some((digest, Instant::now(), outcome.clone()));
        outcome
    }
}

/// The names that are reset once they are taken out of the file. Omission does not change what a member is.
fn keys(wanted: &Wanted) -> BTreeSet<String> {
    let keys = wanted.items.iter().map(|item| &item.key);
    let keys = keys.filter(|key| !["reporting", "recovery_min_apply_delay"].contains(&key.name()));
    keys.map(Key::to_string).collect()
}

fn apply(primary: &Connection, mut wanted: Wanted, digest: &str, record: &Record) -> Result<()> {
    let seen = record.get(SEEN);
    applied_files::refuse_old(primary, digest, seen.as_deref())?;
    let keys = keys(&wanted);
    if seen.is_some() && seen == applied_files::present(primary)? {
        let earlier = record.get(SEEN_KEYS).unwrap_or_default();
        let dropped = earlier.lines().filter(|key| !keys.contains(*key));
        wanted.items.extend(dropped.map(|key| Item {
            key: Key::parse(key),
            value: None,
            line: None,
        }));
    }
    if let Some(location) = document::backup_directory(&wanted) {
        let created = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(location);
        created.context(|| format!("could not create directory \"{location}\""))?;
    }
    let plan = configuration::plan(primary, &wanted)?;
    // Nobody can be asked, and the container's definition names the file.
    plan.losses.iter().for_each(|loss| output::warn(loss));
    configuration::carry_out(primary, &plan)?;
    for change in &plan.changes {
        let note = if change.needs_restart {
            "; it may need \"pg_ha restart\""
        } else {
            ""
        };
        log(&format!("{} has changed{note}", change.key));
    }
    if plan.rules.is_some() {
        log("the access rules have changed");
    }
    if seen.is_none() {
        document::store_parameters(primary, &wanted)?;
    }
    applied_files::record(primary, digest)?;
    record.set(SEEN_KEYS, Some(&Vec::from_iter(keys).join("\n")))?;
    record.set(SEEN, Some(digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_supplies_the_variables_of_its_member() {
        let text = "[members]\na = {host = 'w', witness = true}\nb = {host = 'pg1.db', region = 'eu'}\n\
                    c = {host = '::1', port = 5000}";
        let of = |name| {
            format!(
                "{:?}",
                Vec::from_iter(variables(&file::parse(text).unwrap(), name).into_values())
            )
        };
        let peers = "pg1.db:5432,[::1]:5000,w:5432";
        assert_eq!(
            of("pg1"),
            format!(r#"["pg1.db", "b", "{peers}", "5432", "eu", "data"]"#)
        );
        assert_eq!(of("a"), format!(r#"["w", "a", "{peers}", "5432", "witness"]"#));
        assert_eq!(of("stranger"), format!(r#"["{peers}"]"#));
    }
}
