//! Restore points of the whole cluster. While no group can decide a distributed transaction, each writes a WAL record of
//! the same name. Recovery to that record leaves every distributed transaction either decided or not, in all groups.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use pg_ha_backup_policy::restore_point::{self, KEEP_FROM_FILE};
use pg_ha_sharding::directory::Group;
use pg_ha_sharding::restore_points::{self as rules, Archive, NextXids, State};
use pgrx::JsonB;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::catalog::Cluster;
use super::prerequisites::{require_open_coordinator, unprepared};
use super::rows::{one, rows};
use super::{citus, peers, request};
use crate::group::sharded;
use crate::node::peer::call::Call;
use crate::node::peer::connection::Peer;
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::{self, server, spi};

/// For a connection or an answer. Distributed commits wait meanwhile.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A group gives up its lock by itself if the coordinator falls silent.
const BEGIN: &str = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '5s'";
const MAX_NAME_BYTES: usize = 63;

#[derive(Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub(super) enum Request {
    /// Keeps distributed transactions from being decided, until the transaction ends.
    Lock,
    /// Writes the records. The answer is a [`Position`].
    Write { label: String, name: Option<String> },
    /// Has the segment archived now.
    Switch,
    /// The answer is the next transaction id, or null if a transaction is under way.
    NextXid,
    /// The answer is an [`Archive`].
    Archive,
}

/// One group's record.
#[derive(Serialize, Deserialize)]
struct Position {
    lsn: String,
    segment: String,
    next_xid: Option<u64>,
}

/// One group's part, also the coordinator's own.
pub(super) fn answer(request: &Request) -> SqlResult<Value> {
    const NEXT_XID: &str = "SELECT pg_snapshot_xmax(s)::text::numeric FROM pg_current_snapshot() s \
                             WHERE pg_snapshot_xmin(s) = pg_snapshot_xmax(s)";
    match request {
        Request::Lock => lock().map(|()| Value::Null),
        Request::Write { label, name } => {
            let before: Option<u64> = one(NEXT_XID, &[])?;
            let xid = request::confirm()?;
            let write = |name: &String| one::<String>("SELECT pg_create_restore_point($1)", &[name.as_str().into()]);
            let lsn = write(label)?;
            let last = name.as_ref().map(write).transpose()?.unwrap_or_else(|| lsn.clone());
            Ok(json!(Position {
                segment: one("SELECT pg_walfile_name($1::pg_lsn)", &[last.into()])?,
                lsn,
                next_xid: (before == Some(xid)).then_some(xid + 1),
            }))
        }
        Request::Switch => one("SELECT pg_switch_wal() WHERE current_setting('archive_mode') <> 'off'", &[]),
        Request::NextXid => one(NEXT_XID, &[]),
        Request::Archive => Ok(json!(
            rows::<Archive>(
                "SELECT archived_through, (extract(epoch FROM recoverable_from) * 1000)::bigint AS recoverable_from \
                   FROM ha.status_archive",
                &[]
            )?
            .pop()
            .unwrap_or_default()
        )),
    }
}

fn lock() -> SqlResult<()> {
    if let Some(table) = citus::decision_table() {
        server::with_settings(&[(c"lock_timeout", c"1s")], || {
            server::lock_against_writers(table)
        });
    }
    if citus::is_receiving_shard()? {
        return Err(report!(
            ERRCODE_OBJECT_IN_USE,
            "cannot create a restore point while a shard is moved"
        )
        .detail("The restored group would subscribe to the live cluster.")
        .hint("Try again between two moves, or after the rebalance."));
    }
    Ok(())
}

/// All groups: connections to the others, and then this one.
struct Groups<'c>(Vec<(&'c Group, Option<Peer>)>);

impl<'c> Groups<'c> {
    fn connect(cluster: &'c Cluster) -> SqlResult<Groups<'c>> {
        let own = peers::own_dsn()?;
        let connect = |group: &'c Group| {
            let peer =
                (group.uid != cluster.local_uid).then(|| peers::connect_to_group(&own, group, TIMEOUT));
            Ok((group, peer.transpose()?))
        };
        let groups = cluster.directory.groups.iter().rev();
        Ok(Groups(groups.map(connect).collect::<SqlResult<_>>()?))
    }

    /// Each group's answer, by uid.
    fn ask<T: DeserializeOwned>(&mut self, request: impl Fn() -> Request) -> SqlResult<BTreeMap<String, T>> {
        let ask = |(group, peer): &mut (&Group, Option<Peer>)| {
            let answer = match peer {
                Some(peer) => peer.call(&request::Request::RestorePoint(request()))?,
                None => answer(&request())?,
            };
            let answer = serde_json::from_value(answer).map_err(request::Request::invalid)?;
            Ok((group.uid.clone(), answer))
        };
        self.0.iter_mut().map(ask).collect()
    }

    fn run_on_others(&mut self, sql: &str) -> SqlResult<()> {
        let mut peers = self.0.iter_mut().filter_map(|(_, peer)| peer.as_mut());
        Ok(peers.try_for_each(|peer| peer.simple(sql).map(drop))?)
    }
}

/// `ha.restore_point_create`. Returns the label.
pub(crate) fn create(name: Option<&str>) -> SqlResult<String> {
    let cluster = require_open_coordinator("ha.restore_point_create()")?;
    if let Some(name) = name {
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name.starts_with("pg_ha_") {
            return Err(
                report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid name of a restore point").detail(format!(
                    "A name has 1 to {MAX_NAME_BYTES} bytes, and does not begin with \"pg_ha_\"."
                )),
            );
        }
        if one(
            "SELECT EXISTS (SELECT FROM ha.restore_point_catalog WHERE name = $1)",
            &[name.into()],
        )? {
            let message = format!("restore point \"{name}\" already exists");
            return Err(report!(ERRCODE_DUPLICATE_OBJECT, message).hint("Choose another name."));
        }
    }
    Ok(write(&cluster, &mut Groups::connect(&cluster)?, name)?.0)
}

/// Makes a point unless no group has written since `last`, which it updates.
pub(super) fn create_if_changed(cluster: &Cluster, last: &mut NextXids) -> SqlResult<()> {
    let mut groups = Groups::connect(cluster)?;
    if !last.is_unchanged(&NextXids(groups.ask(|| Request::NextXid)?)) {
        *last = write(cluster, &mut groups, None)?.1;
    }
    Ok(())
}

fn write(cluster: &Cluster, groups: &mut Groups<'_>, name: Option<&str>) -> SqlResult<(String, NextXids)> {
    if let Some(node) = cluster.unadopted_nodes()?.first() {
        return Err(unprepared(format!(
            "Citus node {} is not a group of this cluster",
            node.address
        ))
        .detail("A restore point needs all nodes.")
        .hint("Run \"pg_ha shard add\" on it."));
    }
    // The coordinator locks first, so that two points cannot wait for each other. It writes last, so that a point in its
    // WAL is in that of all groups.
    lock()?;
    groups.run_on_others(BEGIN)?;
    groups.ask::<Value>(|| Request::Lock)?;
    let newest: Option<String> = one("SELECT max(label) FROM ha.restore_point_catalog", &[])?;
    let after = newest
        .as_deref()
        .and_then(restore_point::parse_label)
        .unwrap_or(0);
    let label = restore_point::label(unix_millis().max(after + 1));
    let positions: BTreeMap<String, Position> = groups.ask(|| Request::Write {
        label: label.clone(),
        name: name.map(str::to_owned),
    })?;
    // Taken twice above. Commits go on from here, also if the caller's transaction stays open.
    citus::decision_table()
        .iter()
        .cycle()
        .take(2)
        .for_each(|table| server::unlock_against_writers(*table));
    groups.run_on_others("COMMIT")?;
    groups.ask::<Value>(|| Request::Switch)?;
    let name_of = |uid: &String| cluster.directory.group(uid).map(|group| &group.group_name);
    let lsns: BTreeMap<_, _> = positions
        .iter()
        .filter_map(|(uid, at)| Some((name_of(uid)?, &at.lsn)))
        .collect();
    let segments: BTreeMap<_, _> = positions.iter().map(|(uid, at)| (uid, &at.segment)).collect();
    spi::execute(
        "INSERT INTO ha.restore_point_catalog (label, name, created_at, positions, segments) \
         VALUES ($1, $2, to_timestamp($3 / 1000.0), $4, $5)",
        &[
            label.as_str().into(),
            name.into(),
            restore_point::parse_label(&label).into(),
            JsonB(json!(lsns)).into(),
            JsonB(json!(segments)).into(),
        ],
    )?;
    let next = positions.into_iter().map(|(uid, at)| (uid, at.next_xid));
    Ok((label, NextXids(next.collect())))
}

fn unix_millis() -> i64 {
    pg::unix_time(pg::now()) / 1000
}

/// Whether a point is not known to be archived, and is recent enough to look for that often.
pub(super) fn is_any_pending() -> SqlResult<bool> {
    one(
        "SELECT EXISTS (SELECT FROM ha.restore_point_catalog WHERE NOT archived AND created_at > now() - interval '1 min')",
        &[],
    )
}

/// Marks the points that all groups have archived, and deletes those that one cannot restore any more.
pub(super) fn review(cluster: &Cluster) -> SqlResult<()> {
    #[derive(Deserialize)]
    struct Point {
        label: String,
        segments: BTreeMap<String, String>,
        archived: bool,
    }
    if !one::<bool>("SELECT EXISTS (SELECT FROM ha.restore_point_catalog)", &[])? {
        return Ok(());
    }
    let archives: BTreeMap<String, Archive> = Groups::connect(cluster)?.ask(|| Request::Archive)?;
    let newest_start = archives
        .values()
        .filter_map(|archive| archive.recoverable_from)
        .max();
    let points: Vec<Point> = rows(
        "SELECT label, segments, archived FROM ha.restore_point_catalog \
          WHERE NOT archived OR created_at < to_timestamp($1 / 1000.0)",
        &[newest_start.into()],
    )?;
    for point in points {
        let created_at = restore_point::parse_label(&point.label).unwrap_or(0);
        let statement = match rules::state(
            created_at,
            point.archived,
            &point.segments,
            &archives,
            unix_millis(),
        ) {
            State::Lost => "DELETE FROM ha.restore_point_catalog WHERE label = $1",
            State::Archived if !point.archived => {
                "UPDATE ha.restore_point_catalog SET archived = true WHERE label = $1"
            }
            State::Archived | State::Pending => continue,
        };
        spi::execute(statement, &[point.label.into()])?;
    }
    Ok(())
}

/// The names of the groups that have no backup to restore. Fails unless all groups answer.
pub(crate) fn groups_without_backup(cluster: &Cluster) -> SqlResult<Vec<&str>> {
    let archives: BTreeMap<String, Archive> = Groups::connect(cluster)?.ask(|| Request::Archive)?;
    let lacking = archives
        .iter()
        .filter(|(_, archive)| archive.recoverable_from.is_none());
    Ok(lacking
        .filter_map(|(uid, _)| Some(&*cluster.directory.group(uid)?.group_name))
        .collect())
}

pub(super) fn forget_all() -> SqlResult<()> {
    spi::execute("DELETE FROM ha.restore_point_catalog", &[])?;
    Ok(())
}

/// The time of the newest point that all groups have archived, in milliseconds since 1970.
pub(super) fn newest_archived() -> SqlResult<Option<i64>> {
    let label: Option<String> = one(
        "SELECT max(label) FROM ha.restore_point_catalog WHERE archived",
        &[],
    )?;
    Ok(label.as_deref().and_then(restore_point::parse_label))
}

/// The age in seconds of the oldest point that is not archived and newer than all that are.
pub(crate) fn seconds_pending() -> SqlResult<Option<i64>> {
    one(
        "SELECT extract(epoch FROM now() - min(created_at))::bigint FROM ha.restore_point_catalog \
          WHERE label > (SELECT coalesce(max(label), '') FROM ha.restore_point_catalog WHERE archived)",
        &[],
    )
}

fn keep_from_path() -> PathBuf {
    state_dir::directory().join(KEEP_FROM_FILE)
}

/// The time that this member's retention must keep restorable.
pub(super) fn keep_from() -> Option<i64> {
    restore_point::parse_keep_from(&sharded::read_line(&keep_from_path())?)
}

pub(super) fn store_keep_from(time: Option<i64>) -> SqlResult<()> {
    match time {
        _ if time == keep_from() => {}
        Some(time) => sharded::write_line(&keep_from_path(), &restore_point::keep_from_text(time))?,
        None => state_dir::remove(&keep_from_path())?,
    }
    Ok(())
}
