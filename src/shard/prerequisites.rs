//! What a group needs to be part of a sharded cluster.

use serde::Deserialize;

use super::catalog::{self, Cluster};
use super::citus;
use super::rows::rows;
use crate::node::local;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{server, spi};

/// The error for a server that is not set up for this.
pub(super) fn unprepared(message: impl Into<String>) -> Report {
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
}

fn unsupported(message: impl Into<String>) -> Report {
    report!(ERRCODE_FEATURE_NOT_SUPPORTED, message)
}

fn check_citus() -> SqlResult<()> {
    let libraries = server::preloaded_libraries();
    if libraries.first().is_none_or(|first| first != "citus") {
        let others: Vec<&str> = libraries
            .iter()
            .map(|name| &**name)
            .filter(|name| *name != "citus")
            .collect();
        return Err(unprepared("sharding requires Citus, loaded before all other libraries")
            .detail(format!("The preloaded libraries are: {}.", libraries.join(", ")))
            .hint(format!(
                "Install Citus on all members, set shared_preload_libraries = 'citus, {}' and restart them. \
                 \"pg_ha init --sharded\" makes the settings.",
                others.join(", ")
            )));
    }
    if !citus::is_created() {
        return Err(unprepared("extension \"citus\" is not created in this database")
            .hint("Run CREATE EXTENSION citus, or \"pg_ha init --sharded\"."));
    }
    let version = citus::version()?;
    let major = version.split('.').next().and_then(|major| major.parse().ok());
    if !major.is_some_and(|major| citus::SUPPORTED.contains(&major)) {
        let [oldest, newest] = citus::SUPPORTED;
        return Err(unsupported(format!("Citus {version} is not supported"))
            .hint(format!("Use a version from {oldest} to {newest}.")));
    }
    Ok(())
}

/// Fails, with the way out, if this server's group cannot be sharded.
pub(crate) fn check() -> SqlResult<()> {
    #[derive(Deserialize)]
    struct Setup {
        is_automatic: bool,
        is_async: bool,
        is_regional: bool,
        replicates: bool,
    }
    check_citus()?;
    local::require_local_node()?;
    if server::setting("max_prepared_transactions").is_some_and(|count| count == "0") {
        return Err(unprepared("sharding requires prepared transactions").hint(
            "Set max_prepared_transactions to twice max_connections on all members, and restart them.",
        ));
    }
    let query = "SELECT (SELECT automatic AND NOT to_jsonb(s) @> '{\"dormant\": true}' FROM ha.schema_state s) AS is_automatic, \
                        EXISTS (SELECT FROM ha.config WHERE option = 'sync_policy' AND value = 'async') AS is_async, \
                        EXISTS (SELECT FROM ha.config WHERE option = 'failover_scope' AND value = 'region') AS is_regional, \
                        (SELECT count(DISTINCT group_name) > 1 FROM ha.node_catalog) \
                        OR EXISTS (SELECT FROM ha.subscriptions) AS replicates";
    match rows::<Setup>(query, &[])?.first() {
        Some(setup) if setup.replicates => Err(unsupported("cannot shard a multi-master cluster")
            .detail("This group replicates with other groups.")
            .hint("Part the other groups first, or use a new group.")),
        Some(setup) if setup.is_automatic => {
            Err(unsupported("cannot shard a group in schema mode automatic")
                .detail("Citus sends schema changes to its nodes itself.")
                .hint("Run SELECT ha.cluster_dissolve()."))
        }
        Some(setup) if setup.is_async => Err(unsupported("cannot shard a group with sync policy async")
            .detail("A failover could lose one group's part of a distributed transaction.")
            .hint("Run SELECT ha.config_set('sync_policy', 'quorum').")),
        Some(setup) if setup.is_regional => Err(unsupported(
            "cannot shard a group with failover_scope = region",
        )
        .detail("After a takeover by another region, the shard groups would have no common point in time.")
        .hint("Run SELECT ha.config_set('failover_scope', 'group').")),
        _ => Ok(()),
    }
}

/// [`check`] for a group that is about to be sharded. If multi-master is dormant, it can no longer be woken.
pub(super) fn prepare() -> SqlResult<()> {
    check()?;
    spi::execute(
        "SELECT ha.ddl_start_at(0, 'manual') FROM ha.schema_state WHERE automatic",
        &[],
    )?;
    Ok(())
}

/// The cluster, on the primary of its coordinator. It may be partly restored.
pub(super) fn require_coordinator(what: &str) -> SqlResult<Cluster> {
    check_citus()?;
    local::reject_in_recovery(what)?;
    let Some(cluster) = catalog::load()? else {
        return Err(unprepared("this database is not sharded")
            .hint("Run \"pg_ha init --sharded\", or SELECT ha.shard_cluster_create()."));
    };
    if !cluster.is_coordinator() {
        let name = cluster
            .directory
            .coordinator()
            .map_or("", |group| &group.group_name);
        return Err(
            unprepared("this group is not the coordinator").hint(format!("Connect to group \"{name}\"."))
        );
    }
    if cluster.is_copy {
        return Err(unprepared("this server is a copy of a coordinator")
            .hint("Run \"pg_ha init --sharded\" on it, or SELECT ha.shard_cluster_create()."));
    }
    Ok(cluster)
}

/// As [`require_coordinator`], with all groups attached.
pub(super) fn require_open_coordinator(what: &str) -> SqlResult<Cluster> {
    let cluster = require_coordinator(what)?;
    match cluster.directory.groups.iter().find(|group| !group.attached) {
        Some(group) => Err(unprepared("this cluster is not fully restored")
            .detail(format!(
                "No restored server is attached for group \"{}\".",
                group.group_name
            ))
            .hint("Restore that group, and run \"pg_ha shard add\" on it.")),
        None => Ok(cluster),
    }
}
