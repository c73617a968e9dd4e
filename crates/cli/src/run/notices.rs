//! Notices: warnings about variables that have no effect, although nothing is wrong with the group.

use std::collections::BTreeSet;

use super::member::{Address, Founding, Member};
use super::record::Record;
use super::{founder, sites};
use crate::cluster::connection::Connection;
use crate::cluster::session;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

const RESTORE: &str = "PG_HA_RESTORE_FROM or PG_HA_RESTORE_TIME";
/// The record's key for `PG_HA_OWNER`.
const OWNER: &str = "owner";

/// The variables that only the set-up reads, each with a checksum of its value.
fn founding_variables(member: &Member) -> [(&'static str, String); 4] {
    let scripts = founder::scripts(&member.init_directory).unwrap_or_default();
    // Scripts may be large, and this is asked again and again.
    let describe = |path: &std::path::PathBuf| {
        let length = path.metadata().map_or(0, |found| found.len());
        let text = (length < 1 << 16).then(|| std::fs::read(path).ok()).flatten();
        format!(
            "{} {length} {}",
            path.display(),
            checksum(&text.unwrap_or_default())
        )
    };
    let founding = match &member.founding {
        Founding::Cluster => String::new(),
        Founding::Coordinator => "coordinator".to_owned(),
        Founding::Region(cluster) => format!("region {}", cluster.to_conninfo()),
        Founding::Shard(cluster) => format!("shard {}", cluster.to_conninfo()),
    };
    let restore = member
        .restore
        .iter()
        .flat_map(|from| [from.location.clone(), from.time.clone().unwrap_or_default()]);
    [
        ("POSTGRES_INITDB_ARGS", member.initdb_arguments.join(" ")),
        ("an init script", scripts.iter().map(describe).collect()),
        ("PG_HA_JOIN, PG_HA_SHARDED or PG_HA_SHARD_OF", founding),
        (RESTORE, restore.collect()),
    ]
    .map(|(name, value)| (name, checksum(value.as_bytes())))
}

/// FNV-1a. Unlike the standard library's hash, it is the same in every release.
fn checksum(bytes: &[u8]) -> String {
    let step = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    format!("{:x}", bytes.iter().fold(0xcbf2_9ce4_8422_2325, step))
}

/// Notes the variables with which a member is set up.
pub(super) fn record_founding(member: &Member, record: &Record) -> Result<()> {
    founding_variables(member)
        .iter()
        .try_for_each(|(name, value)| record.set(name, Some(value)))
}

/// Fails if the data from which a group is about to be founded are not those that the restore's variables ask for.
pub(super) fn require_same_restore(member: &Member, record: &Record) -> Result<()> {
    let differs = |(name, value): (&str, String)| name == RESTORE && record.get(name) != Some(value);
    if member.restore.is_none() || !founding_variables(member).into_iter().any(differs) {
        return Ok(());
    }
    Err(Error::new("cannot restore the backup, because the volume has other data")
        .detail("They were not restored with these values of PG_HA_RESTORE_FROM and PG_HA_RESTORE_TIME.")
        .hint("Start on an empty volume. To found the group from those data, set the variables as they were."))
}

/// A warning for each of those variables that has changed since the last call.
pub(super) fn founding_changes(member: &Member, record: &Record) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for (name, value) in founding_variables(member) {
        let has_changed = match record.get(name) {
            // Once a restore is done, its variables can go.
            _ if name == RESTORE && member.restore.is_none() => false,
            recorded => recorded.map_or(name == RESTORE, |recorded| recorded != value),
        };
        warnings.extend(has_changed.then(|| {
            format!(
                "{name} has changed, which has no effect: it shapes only a new group, and the volume has data"
            )
        }));
        record.set(name, Some(&value))?;
    }
    let owner = member.owner.as_ref().map(|owner| owner.name.as_str());
    if let Some(former) = record.get(OWNER).filter(|former| Some(former.as_str()) != owner) {
        warnings.push(format!(
            "PG_HA_OWNER has changed, but role \"{former}\" can still log in, and keeps its objects"
        ));
    }
    record.set(OWNER, owner).map(|()| warnings)
}

/// A warning for each declared setting that has another value from `ALTER SYSTEM` or `ha.parameter_set()`.
pub(super) fn overridden_settings(own: &Connection) -> Result<BTreeSet<String>> {
    let sql = "WITH files AS MATERIALIZED (SELECT lower(name) AS name, setting, sourcefile FROM pg_file_settings) \
               SELECT name FROM files declared JOIN files other USING (name) \
                WHERE declared.sourcefile LIKE '%/pg_ha_run.conf' AND other.sourcefile LIKE '%/postgresql.auto.conf' \
                  AND declared.setting <> other.setting";
    let warn = |name: &str| {
        format!(
            "the declared value of \"{name}\" has no effect, because ALTER SYSTEM or ha.parameter_set() overrides it"
        )
    };
    Ok(own
        .query(sql, &[])?
        .iter()
        .map(|row| warn(row.text("name")))
        .collect())
}

/// Warns of members that were taken out of the list of peers, but not out of the group.
pub(super) fn unlisted_members(member: &Member, own: &Connection) -> Result<()> {
    let nodes = session::read_nodes(own)?;
    let group = nodes
        .iter()
        .find(|node| node.name == member.name)
        .map(|node| &node.group);
    let elsewhere = sites::elsewhere(own, &nodes, &member.peers).unwrap_or_default();
    let others = nodes.iter().filter(|node| {
        Some(&node.group) == group && node.name != member.name && !elsewhere.contains(&node.name)
    });
    for node in
        others.filter(|node| Address::of(&node.dsn).is_none_or(|address| !member.peers.contains(&address)))
    {
        output::warn(&format!(
            "node \"{}\" is not in PG_HA_PEERS, but still counts for the majority\n    \
             List it, or remove it with \"pg_ha run --prune\".",
            node.name
        ));
    }
    Ok(())
}
