//! Citus: every use of its tables and functions. All need a transaction.

use pg_ha_model::sql::quote_identifier;
use pg_ha_sharding::directory::{Address, TransferMode};
use pg_ha_sharding::report::Facts;
use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::{Oid, PlannedStmt};
use serde::{Deserialize, Serialize};

use super::rows::{one, rows};
use crate::group::sharded;
use crate::node::redaction;
use crate::pg::error::SqlResult;
use crate::pg::{plan_tables, server, session, spi};

/// The major versions of Citus whose tables and functions are as this file expects.
pub(super) const SUPPORTED: [u32; 2] = [13, 14];

/// A primary in `pg_dist_node`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) node_id: i32,
    pub(crate) group_id: i32,
    #[serde(flatten)]
    pub(crate) address: Address,
}

/// A row of `pg_dist_authinfo` that holds for all nodes. It has a password.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Login {
    pub(crate) role: String,
    pub(crate) authinfo: String,
}

/// The last rebalance: the row of `ha.status_rebalance`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) job_id: i64,
    pub(crate) state: String,
    pub(crate) moves: i64,
    pub(crate) moves_done: i64,
    pub(crate) started_at: Option<String>,
    pub(crate) finished_at: Option<String>,
    pub(crate) last_error: Option<String>,
}

impl Job {
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.state.as_str(), "finished" | "failed" | "cancelled")
    }
}

/// Whether the extension is created in this database.
pub(super) fn is_created() -> bool {
    sharded::has_citus() && session::find_relation("pg_catalog", "pg_dist_node").is_some()
}

/// The library's version, such as `13.2.2`.
pub(super) fn version() -> SqlResult<String> {
    one("SELECT split_part(citus_version(), ' ', 2)", &[])
}

pub(crate) fn nodes() -> SqlResult<Vec<Node>> {
    if !is_created() {
        return Ok(Vec::new());
    }
    rows(
        "SELECT nodeid AS node_id, groupid AS group_id, nodename AS host, nodeport AS port \
           FROM pg_dist_node WHERE noderole = 'primary' ORDER BY groupid",
        &[],
    )
}

/// The group id of this server. It is the coordinator's until the server is added to one.
pub(super) fn local_group_id() -> SqlResult<i32> {
    one("SELECT groupid FROM pg_dist_local_group", &[])
}

fn call_with_address(function: &str, address: &Address, more: &str) -> SqlResult<()> {
    let arguments = [address.host.as_str().into(), i32::from(address.port).into()];
    spi::execute(&format!("SELECT {function}($1, $2{more})"), &arguments)?;
    Ok(())
}

/// The rows of standbys, such as the secondaries that Patroni registers. An address is unique among all rows.
const SECONDARIES: &str = "pg_dist_node WHERE noderole <> 'primary'";

/// Removes the secondaries that fulfil a condition, on all nodes.
fn remove_secondaries(condition: &str, arguments: &[DatumWithOid<'_>]) -> SqlResult<()> {
    let query = format!("SELECT nodename AS host, nodeport AS port FROM {SECONDARIES} AND {condition}");
    rows::<Address>(&query, arguments)?
        .iter()
        .try_for_each(|address| call_with_address("citus_remove_node", address, ""))
}

/// Makes room for a new primary. Citus would take the secondary's row for it.
fn remove_secondary_at(address: &Address) -> SqlResult<()> {
    let arguments = [address.host.as_str().into(), i32::from(address.port).into()];
    remove_secondaries("(nodename, nodeport) = ($1, $2)", &arguments)
}

/// Deletes all secondaries on this server alone.
pub(super) fn forget_secondaries() -> SqlResult<()> {
    spi::execute(&format!("DELETE FROM {SECONDARIES}"), &[])?;
    Ok(())
}

pub(super) fn set_coordinator(address: &Address) -> SqlResult<()> {
    remove_secondary_at(address)?;
    call_with_address("citus_set_coordinator_host", address, "")
}

pub(super) fn add_node(address: &Address) -> SqlResult<()> {
    remove_secondary_at(address)?;
    call_with_address("citus_add_node", address, "")
}

/// Says whether a rebalance puts shards on the node, or moves them away.
pub(super) fn set_takes_shards(node: &Node, takes: bool) -> SqlResult<()> {
    let property = format!(", 'shouldhaveshards', {takes}");
    call_with_address("citus_set_node_property", &node.address, &property)
}

pub(super) fn remove_node(node: &Node) -> SqlResult<()> {
    call_with_address("citus_remove_node", &node.address, "")?;
    remove_secondaries("groupid = $1", &[node.group_id.into()])?;
    // Citus would keep trying to drop the node's copies of reference tables.
    spi::execute(
        "DELETE FROM pg_dist_cleanup WHERE node_group_id = $1",
        &[node.group_id.into()],
    )?;
    Ok(())
}

/// Makes Citus forget a lost node's shards, on all other nodes too, so that it can be removed without being asked.
pub(super) fn abandon_node(node: &Node) -> SqlResult<()> {
    let group = node.group_id;
    spi::execute(
        "UPDATE pg_dist_node SET isactive = false, hasmetadata = false, metadatasynced = false WHERE groupid = $1",
        &[group.into()],
    )?;
    let forget = format!("DELETE FROM pg_catalog.pg_dist_placement WHERE groupid = {group}");
    spi::execute(&forget, &[])?;
    server::invalidate_all_relations();
    session::next_command();
    spi::execute("SELECT run_command_on_workers($1)", &[forget.as_str().into()])?;
    Ok(())
}

/// Changes addresses on this server alone. `citus_update_node()` waits for locks that the sessions of a frozen primary
/// never release. Here the fence keeps that primary from committing.
///
/// A secondary that has become its group's primary changes places with the former one. Any other row that has a
/// primary's new address is out of date, and is deleted.
pub(super) fn move_nodes(moved: &[Node]) -> SqlResult<()> {
    const MOVE: &str = "UPDATE pg_dist_node SET nodename = $2, nodeport = $3 WHERE nodeid = $1";
    if moved.is_empty() {
        return Ok(());
    }
    let execute = |statement: &str, id: i32, address: &Address| {
        let (host, port) = (address.host.as_str(), i32::from(address.port));
        spi::execute(statement, &[id.into(), host.into(), port.into()]).map(drop)
    };
    let former = nodes()?;
    // Addresses are unique, and a restored group may have the one that another group had. So the rows are first parked
    // at negative ports.
    for node in moved {
        let park = "UPDATE pg_dist_node SET nodeport = -nodeid \
                     WHERE nodeid = $1 OR noderole <> 'primary' AND (nodename, nodeport) = ($2, $3)";
        execute(park, node.node_id, &node.address)?;
    }
    for node in moved {
        execute(MOVE, node.node_id, &node.address)?;
    }
    let has_moved = |old: &&Node| moved.iter().any(|new| new.node_id == old.node_id);
    for node in former.iter().filter(has_moved) {
        let demote = format!(
            "UPDATE pg_dist_node SET nodename = $2, nodeport = $3 \
              WHERE nodeid = (SELECT min(nodeid) FROM {SECONDARIES} AND groupid = $1 AND nodeport < 0) \
                AND NOT EXISTS (SELECT FROM pg_dist_node WHERE (nodename, nodeport) = ($2, $3))"
        );
        execute(&demote, node.group_id, &node.address)?;
    }
    spi::execute(&format!("DELETE FROM {SECONDARIES} AND nodeport < 0"), &[])?;
    // Cached plans have addresses in them.
    server::invalidate_all_relations();
    Ok(())
}

/// The primaries that Citus reaches through a pooler on a fixed host, whatever their address is.
pub(crate) fn nodes_behind_fixed_pooler() -> SqlResult<Vec<Address>> {
    rows(
        "SELECT nodename AS host, nodeport AS port FROM pg_dist_node JOIN pg_dist_poolinfo USING (nodeid) \
          WHERE noderole = 'primary' AND poolinfo ~ '(^|\\s)host\\s*=' ORDER BY groupid",
        &[],
    )
}

/// Ends the sessions whose locks keep [`move_nodes`] waiting.
pub(super) fn terminate_node_lockers() -> SqlResult<()> {
    one::<i64>(
        "SELECT count(pg_terminate_backend(pid)) FROM pg_locks \
          WHERE relation = 'pg_dist_node'::regclass AND granted AND pid <> pg_backend_pid() \
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
            AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')",
        &[],
    )
    .map(drop)
}

/// Ends the transactions that were begun here for a node before its present primary took over, this many milliseconds
/// ago. A former primary that is frozen or cut off never closes them, and they keep their locks. One that only reads may
/// be a standby's, and gets time to go on.
pub(super) fn terminate_abandoned_sessions(node_id: i32, primary_for_ms: u64) -> SqlResult<i64> {
    one(
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
          WHERE datname = current_database() AND xact_start < now() - $2 * interval '1 ms' \
            AND substring(application_name FROM '^citus_[a-z_]+ gpid=([0-9]{1,18})$')::bigint / 10000000000 = $1 \
            AND (backend_xid IS NOT NULL OR state <> 'active' AND state_change < now() - interval '10 s')",
        &[node_id.into(), primary_for_ms.cast_signed().into()],
    )
}

/// Ends the workers that move shards. Citus starts their tasks again once it can commit.
pub(super) fn terminate_background_tasks() -> SqlResult<()> {
    one::<i64>(
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
          WHERE datname = current_database() AND backend_type LIKE 'Citus Background Task Queue Executor%'",
        &[],
    )
    .map(drop)
}

pub(crate) fn logins() -> SqlResult<Vec<Login>> {
    rows(
        "SELECT rolename AS role, authinfo FROM pg_dist_authinfo WHERE nodeid = 0 ORDER BY 1",
        &[],
    )
}

/// Stores how a role logs in to all nodes, or with `None` removes that. Skips a role that does not exist.
pub(super) fn set_login(role: &str, authinfo: Option<&str>) -> SqlResult<()> {
    spi::execute(
        "DELETE FROM pg_dist_authinfo WHERE nodeid = 0 AND rolename = $1::name",
        &[role.into()],
    )?;
    if let Some(authinfo) = authinfo.filter(|_| session::find_role(role).is_some()) {
        spi::execute(
            "INSERT INTO pg_dist_authinfo (nodeid, rolename, authinfo) VALUES (0, $1::name, $2)",
            &[role.into(), authinfo.into()],
        )?;
    }
    Ok(())
}

/// The roles that have a password, but no row in `pg_dist_authinfo`. Link roles run no distributed queries.
pub(crate) fn roles_without_login() -> SqlResult<Vec<String>> {
    one(
        "SELECT ARRAY(SELECT rolname FROM pg_authid \
                       WHERE rolcanlogin AND rolpassword IS NOT NULL AND (rolsuper OR NOT rolreplication) \
                         AND rolname NOT IN (SELECT rolename FROM pg_dist_authinfo) ORDER BY 1)",
        &[],
    )
}

/// The shards that a rebalance can move: not those of reference tables, which every node has.
const MOVABLE_SHARDS: &str = "pg_dist_placement JOIN pg_dist_shard USING (shardid) \
    JOIN pg_dist_partition USING (logicalrelid) WHERE repmodel <> 't' AND colocationid <> 0";

pub(super) fn shard_count(group_id: i32) -> SqlResult<i64> {
    let query = format!("SELECT count(*) FROM {MOVABLE_SHARDS} AND groupid = $1");
    one(&query, &[group_id.into()])
}

/// What a move needs to know of a table.
#[derive(Deserialize)]
pub(super) struct Table {
    pub(super) name: String,
    pub(super) has_identity: bool,
    pub(super) is_logged: bool,
    /// The types of its columns, if no key finds its rows.
    pub(super) compared_types: Vec<u32>,
    /// Its owner can log in, and create tables in its schema.
    pub(super) owner_can_create: bool,
}

/// The tables that have such shards in this group, or in any.
pub(super) fn tables_with_shards(group_id: Option<i32>) -> SqlResult<Vec<Table>> {
    let query = format!(
        "SELECT c.oid::regclass::text AS name, has_key OR relreplident = 'f' AS has_identity, \
                relpersistence = 'p' OR relkind <> 'r' AS is_logged, \
                ARRAY(SELECT atttypid::bigint FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 \
                         AND NOT attisdropped AND attgenerated = '' AND NOT has_key) AS compared_types, \
                rolcanlogin AND has_schema_privilege(relowner, relnamespace, 'CREATE') AS owner_can_create \
           FROM pg_class c JOIN pg_roles r ON r.oid = relowner, \
                LATERAL (SELECT relkind <> 'r' OR EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid \
                                AND (indisreplident OR indisprimary AND relreplident IN ('d', 'f')))) AS k (has_key) \
          WHERE c.oid IN (SELECT logicalrelid FROM {MOVABLE_SHARDS} AND groupid = coalesce($1, groupid)) ORDER BY relname"
    );
    rows(&query, &[group_id.into()])
}

/// The qualified names of the tables that Citus manages.
pub(super) fn managed_tables() -> SqlResult<Vec<String>> {
    one(
        "SELECT ARRAY(SELECT format('%s.%I', relnamespace::regnamespace, relname) \
                        FROM pg_dist_partition JOIN pg_class c ON c.oid = logicalrelid ORDER BY 1)",
        &[],
    )
}

/// The qualified names, among these, of relations that Citus does not manage.
pub(super) fn unmanaged_among(names: &[String]) -> SqlResult<Vec<String>> {
    one(
        "SELECT ARRAY(SELECT name FROM jsonb_array_elements_text($1) name, to_regclass(name) found \
                       WHERE found IS NOT NULL AND found NOT IN (SELECT logicalrelid FROM pg_dist_partition))",
        &[pgrx::JsonB(names.into()).into()],
    )
}

/// What a session needs to know of a table that Citus manages.
#[derive(Deserialize)]
pub(super) struct Managed {
    /// Qualified and quoted.
    pub(super) name: String,
    pub(super) has_lost_shards: bool,
}

/// The first of these relations that Citus manages.
pub(super) fn first_managed(relations: Vec<Oid>) -> SqlResult<Option<Managed>> {
    let found = rows(
        "SELECT logicalrelid::regclass::text AS name, \
                EXISTS (SELECT FROM pg_dist_shard s WHERE s.logicalrelid = t.logicalrelid \
                           AND NOT EXISTS (SELECT FROM pg_dist_placement p WHERE p.shardid = s.shardid)) AS has_lost_shards \
           FROM pg_dist_partition t WHERE logicalrelid::oid = ANY ($1) AND partmethod <> 'a' LIMIT 1",
        &[relations.into()],
    )?;
    Ok(found.into_iter().next())
}

/// Whether Citus passes a CALL of this procedure to a shard group, unless it is in a transaction block.
pub(super) fn is_delegated(procedure: Oid) -> SqlResult<bool> {
    one(
        "SELECT EXISTS (SELECT FROM pg_dist_object \
                         WHERE (classid, objid) = ('pg_proc'::regclass, $1) AND colocationid IS NOT NULL)",
        &[procedure.into()],
    )
}

/// Whether Citus will send a part of this plan to shards.
pub(super) fn is_distributed(plan: &PlannedStmt) -> bool {
    plan_tables::has_alias(plan, c"remote_scan")
}

/// Has Citus run these `SET LOCAL` statements in each of this transaction's blocks on other nodes, now or when it begins
/// them. The session's own settings stay as they are. Needs a transaction block.
pub(super) fn set_on_shards(statements: &[String]) -> SqlResult<()> {
    session::with_user_settings(&[("citus.propagate_set_commands", "local")], || {
        statements
            .iter()
            .try_for_each(|statement| session::run_sql(statement))
    })
}

/// Makes Citus begin a block on each connection that the transaction uses from now on. Needs a transaction block.
pub(super) fn begin_remote_blocks(table: &Managed) -> SqlResult<()> {
    session::run_sql(&format!(
        "SELECT pg_catalog.count(*) FROM {} WHERE false",
        table.name
    ))
}

/// Makes Citus commit the transaction in two phases. It has no function for that, but does it after any COPY, even of no
/// rows. Needs a superuser.
pub(super) fn use_two_phases(table: &Managed) -> SqlResult<()> {
    spi::execute(&format!("COPY {} FROM '/dev/null'", table.name), &[])?;
    Ok(())
}

/// The tables that have shards on no node, since a lost group was removed.
pub(crate) fn tables_with_lost_shards() -> SqlResult<Vec<String>> {
    one(
        "SELECT ARRAY(SELECT DISTINCT logicalrelid::regclass::text FROM pg_dist_shard s \
                       WHERE NOT EXISTS (SELECT FROM pg_dist_placement p WHERE p.shardid = s.shardid) ORDER BY 1)",
        &[],
    )
}

/// Starts a rebalance in the background. `None`: there is nothing to move.
pub(super) fn start_rebalance(mode: TransferMode, drain_only: bool) -> SqlResult<Option<i64>> {
    let mode = match mode {
        TransferMode::Auto => "auto",
        TransferMode::BlockWrites => "block_writes",
    };
    let call =
        format!("SELECT citus_rebalance_start(drain_only => {drain_only}, shard_transfer_mode => '{mode}')");
    Ok(spi::write(&call, &[], |row| row.maybe::<i64>(1))?.pop().flatten())
}

pub(super) fn last_rebalance() -> SqlResult<Option<Job>> {
    let jobs: Vec<Job> = rows(
        "SELECT job_id, state::text, started_at, finished_at, tasks.* FROM pg_dist_background_job j, \
                LATERAL (SELECT count(*) FILTER (WHERE is_move) AS moves, \
                                count(*) FILTER (WHERE is_move AND status = 'done') AS moves_done, \
                                max(nullif(message, '')) FILTER (WHERE status <> 'done' AND retry_count > 0) AS last_error \
                           FROM pg_dist_background_task t, strpos(command, 'citus_move_shard_placement') AS at, \
                                LATERAL (SELECT at > 0 AS is_move) AS kind \
                          WHERE t.job_id = j.job_id) AS tasks \
          WHERE job_type = 'rebalance' ORDER BY job_id DESC LIMIT 1",
        &[],
    )?;
    Ok(jobs.into_iter().next().map(|job| Job {
        last_error: job.last_error.map(redaction::citus_error),
        ..job
    }))
}

/// Whether a shard is being moved or split to this server, by a subscription that names another server.
pub(super) fn is_receiving_shard() -> SqlResult<bool> {
    one(
        "SELECT EXISTS (SELECT FROM pg_subscription WHERE subname LIKE 'citus\\_shard\\_%')",
        &[],
    )
}

/// The distributed transactions that are prepared here. Their names have the id of the group that decides them.
pub(super) fn prepared_transactions() -> SqlResult<Facts> {
    one(
        "SELECT jsonb_build_object('prepared', count(*), 'oldest_prepared_ms', (max(age) * 1000)::bigint, \
                'awaited_groups', coalesce(jsonb_agg(DISTINCT split_part(gid, '_', 2)::int) FILTER (WHERE age > 1), '[]')) \
           FROM pg_prepared_xacts, LATERAL (SELECT extract(epoch FROM clock_timestamp() - prepared) AS age) AS since \
          WHERE database = current_database() AND gid ~ '^citus_[0-9]{1,9}_'",
        &[],
    )
}

/// Whether this server has stored decisions on distributed transactions, which only a recovery deletes.
pub(super) fn has_decisions() -> SqlResult<bool> {
    one("SELECT EXISTS (SELECT FROM pg_dist_transaction)", &[])
}

/// The table of those decisions. While it is locked, no distributed transaction that began here commits.
pub(super) fn decision_table() -> Option<pgrx::pg_sys::Oid> {
    session::find_relation("pg_catalog", "pg_dist_transaction")
}

/// Commits or rolls back, on all nodes, the prepared transactions that began here and have no session any more.
pub(super) fn recover_prepared_transactions() -> SqlResult<i32> {
    let counts = spi::write("SELECT recover_prepared_transactions()", &[], |row| {
        row.get::<i32>(1)
    })?;
    Ok(counts.into_iter().sum())
}

/// Whether moved shards or the remains of a failed move wait to be dropped, in this group or in any.
pub(super) fn has_orphans(group_id: Option<i32>) -> SqlResult<bool> {
    one(
        "SELECT EXISTS (SELECT FROM pg_dist_cleanup WHERE node_group_id = coalesce($1, node_group_id))",
        &[group_id.into()],
    )
}

pub(super) fn drop_orphans() -> SqlResult<()> {
    spi::execute("CALL citus_cleanup_orphaned_resources()", &[])?;
    Ok(())
}

/// Makes this process connect to other nodes as Citus's own workers do, but give up soon on one that does not answer.
pub(super) fn act_as_maintenance_daemon() -> SqlResult<()> {
    let owner: Option<String> = one(
        "SELECT (SELECT pg_get_userbyid(extowner) FROM pg_extension WHERE extname = 'citus')",
        &[],
    )?;
    let role = owner.map_or_else(|| "NONE".to_owned(), |owner| quote_identifier(&owner));
    for setting in [
        "citus.max_cached_conns_per_worker = 0",
        "citus.node_connection_timeout = '2s'",
        &format!("ROLE {role}"),
    ] {
        spi::execute(&format!("SET {setting}"), &[])?;
    }
    Ok(())
}
