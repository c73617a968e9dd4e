//! Checks of a sharded cluster, as this group's primary sees it.

use std::time::Duration;

use pg_ha_backup_policy::config;
use pg_ha_model::Millis;

use super::schema::none_of;
use crate::guc;
use crate::node::entries;
use crate::node::prerequisites::Check;
use crate::pg::error::{SqlResult, quoted_list};
use crate::shard::catalog::{self, Cluster};
use crate::shard::status::{self, Row};
use crate::shard::{citus, logins, prerequisites, rebalance, restore_points, settings};

/// A transaction that stays prepared for this long is not about to be resolved.
const MAX_PREPARED: Millis = Millis(30_000);
/// A restore point that is not archived after this time points to a fault.
const MAX_PENDING: Duration = Duration::from_secs(300);

pub(super) fn checks() -> SqlResult<Vec<Check>> {
    let Some(cluster) = catalog::load()? else {
        return Ok(Vec::new());
    };
    if let Err(report) = prerequisites::check() {
        return Ok(vec![Check::failed(
            "shard groups",
            "a group that can be sharded",
            &report,
        )]);
    }
    let rows = status::rows()?;
    let mut checks = vec![groups(&cluster, &rows)?];
    if cluster.is_coordinator() && cluster.is_open() {
        checks.extend([placements()?, logins()?, prepared(&rows), moves()?]);
        checks.push(poolers()?);
        checks.extend(same_settings(&cluster));
        checks.extend(backups(&cluster));
        checks.extend(points()?);
    }
    Ok(checks)
}

fn groups(cluster: &Cluster, rows: &[Row]) -> SqlResult<Check> {
    let faulty = rows
        .iter()
        .find(|row| row.state == "unreachable" || row.observed.last_error.is_some());
    let (found, hint) = if cluster.local().is_none() {
        (
            "this group was removed from its cluster, and is isolated".to_owned(),
            "Stop its servers, or add it again with \"pg_ha shard add\".",
        )
    } else if !cluster.is_open() {
        (
            "this server is isolated until all groups of its restored cluster are attached".to_owned(),
            "Run \"pg_ha init --sharded\" on the restored coordinator, and \"pg_ha shard add\" on each restored shard group.",
        )
    } else if let Some(row) = faulty {
        let error = row
            .observed
            .last_error
            .as_deref()
            .unwrap_or("its primary does not answer");
        (
            format!("group \"{}\" is {}: {error}", row.group_name, row.state),
            "See ha.status_shard_groups, and ha.status on a member of that group.",
        )
    } else if let Some(node) = cluster
        .unadopted_nodes()?
        .first()
        .filter(|_| cluster.is_coordinator())
    {
        (
            format!(
                "Citus node {} is no group, so it has no failover and no restore points",
                node.address
            ),
            "Run \"pg_ha shard add\" on it.",
        )
    } else {
        (format!("{} groups answer", rows.len()), "")
    };
    Ok(Check::new(
        "shard groups",
        hint.is_empty(),
        found,
        "all groups answer",
        hint,
    ))
}

fn placements() -> SqlResult<Check> {
    let tables = citus::tables_with_lost_shards()?;
    let found = if tables.is_empty() {
        "every shard is in a group".to_owned()
    } else {
        format!(
            "shards of {} were lost with a removed group",
            quoted_list(tables.iter().map(|table| &**table))
        )
    };
    Ok(Check::new(
        "shard placements",
        tables.is_empty(),
        found,
        "every shard in a group",
        "Queries that need them fail, and so do COPY and pg_dump. Drop all of these tables \
         before you create any again, or restore the whole cluster.",
    ))
}

fn poolers() -> SqlResult<Check> {
    let nodes = citus::nodes_behind_fixed_pooler()?;
    let describe = |address| format!("Citus reaches {address} through a pooler on a fixed host");
    Ok(none_of(
        "shard poolers",
        &nodes.iter().map(describe).collect::<Vec<_>>(),
        "no host in pg_dist_poolinfo",
        "Citus would not follow that group's change of primary. Delete the row of pg_dist_poolinfo, in every group.",
    ))
}

fn logins() -> SqlResult<Check> {
    let roles = logins::unusable()?;
    let found = if roles.is_empty() {
        "all passwords are stored".to_owned()
    } else {
        format!(
            "Citus has no password, or an outdated one, for {}",
            quoted_list(roles.iter().map(|role| &**role))
        )
    };
    Ok(Check::new(
        "shard logins",
        roles.is_empty(),
        found,
        "a stored password for each role that has one",
        "Run SELECT ha.shard_set_password('<role>', '<its password>'). Until then that role's distributed queries fail.",
    ))
}

fn prepared(rows: &[Row]) -> Check {
    let ages = rows
        .iter()
        .filter_map(|row| Some((row.observed.oldest_prepared_ms?, &row.group_name)));
    let stuck = ages.max().filter(|(age, _)| *age > MAX_PREPARED.0.cast_signed());
    Check::new(
        "shard prepared transactions",
        stuck.is_none(),
        stuck.map_or_else(
            || "none is overdue".to_owned(),
            |(age, group)| {
                format!(
                    "one has been prepared for {} s in group \"{group}\", and holds its locks",
                    age / 1000
                )
            },
        ),
        "none older than 30 s",
        "pg_ha resolves it when the group in which it began has a primary. Do not commit or roll it back by hand.",
    )
}

fn moves() -> SqlResult<Check> {
    let running = rebalance::last()?.filter(|job| !job.has_ended());
    Ok(none_of(
        "shard moves",
        running.and_then(|job| job.last_error).as_slice(),
        "no move that has failed",
        "Citus retries it. Remove the cause, or run SELECT citus_rebalance_stop().",
    ))
}

fn same_settings(cluster: &Cluster) -> Option<Check> {
    // Another check reports a group that does not answer.
    let found = settings::differences(cluster).ok()?;
    Some(none_of(
        "shard settings",
        &found,
        "no difference between groups",
        settings::HINT,
    ))
}

fn backups(cluster: &Cluster) -> Option<Check> {
    // Another check reports a group that does not answer.
    let lacking = restore_points::groups_without_backup(cluster).ok()?;
    let found: Vec<String> = lacking
        .iter()
        .map(|name| format!("group \"{name}\" has no backup"))
        .collect();
    (lacking.len() < cluster.directory.groups.len()).then(|| {
        none_of(
            "shard backups",
            &found,
            "no group without a backup",
            "The cluster cannot be restored. In that group, call ha.backup_configure(), or see ha.backups.",
        )
    })
}

fn points() -> SqlResult<Option<Check>> {
    if entries::get(config::ENTRY).is_none() || guc::restore_point_interval().is_none() {
        return Ok(None);
    }
    let overdue =
        restore_points::seconds_pending()?.filter(|seconds| *seconds > MAX_PENDING.as_secs().cast_signed());
    Ok(Some(Check::new(
        "shard restore points",
        overdue.is_none(),
        overdue.map_or_else(
            || "none is overdue".to_owned(),
            |seconds| format!("no restore point of the last {seconds} s is archived by all groups"),
        ),
        "each archived within 5 min",
        "Every group needs backups of its own. Check ha.status_archive on each group's primary.",
    )))
}
