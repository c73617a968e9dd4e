//! Failure story: a server that cannot be sharded, or a group that cannot be added, is half registered; or the error
//! does not say what to do.

use anyhow::{Context, Result, ensure};

use super::stand_in::Groups;
use crate::harness::cluster::Cluster;
use crate::harness::node::{Node, free_port};
use crate::harness::sql::{self, literal};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "shard_bad_input",
    "without Citus, in the wrong load order or mode, or with a used name, a call changes something or gives no way out",
    bad_input,
)
.needs(&[Need::Compiler]).full_only()];

const CREATE: &str = "SELECT ha.shard_cluster_create()";

/// What a call could change on any server.
fn inventory(cluster: &Cluster) -> Result<Vec<String>> {
    let query = "SELECT ARRAY(SELECT n::text FROM pg_dist_node n ORDER BY 1), \
                 ARRAY(SELECT group_name FROM ha.status_shard_groups ORDER BY 1), ha.schema_mode(), \
                 (SELECT value FROM ha.config WHERE option = 'sync_policy')";
    cluster
        .nodes
        .iter()
        .map(|node| Ok(sql::show(&node.rows(query)?)))
        .collect()
}

fn bad_input(stage: &Stage) -> Result<()> {
    let all = Groups::start(stage, &[1..=1, 2..=2], |plan| plan)?;
    let (coordinator, other) = (all.cluster.node(1)?, all.cluster.node(2)?);
    let refused = |node: &Node, statement: &str, sqlstate: &str, advice: &str| {
        let before = inventory(&all.cluster)?;
        let error = node
            .exec(statement)
            .err()
            .with_context(|| format!("{} accepted {statement}", node.name))?;
        let answer = sql::server_error(&error).ok_or(error)?;
        ensure!(
            answer.sqlstate == sqlstate && format!("{} {}", answer.detail, answer.hint).contains(advice),
            "{statement} had to fail with {sqlstate} and {advice:?}, not with {answer}"
        );
        let after = inventory(&all.cluster)?;
        ensure!(
            after == before,
            "{statement} has changed {before:?} into {after:?}"
        );
        Ok(())
    };
    let add = format!("SELECT ha.shard_group_add({})", literal(&other.dsn()));
    refused(coordinator, &add, "55000", "shard_cluster_create")?;
    refused(
        coordinator,
        &format!("SET stand_in.version = '12.1.6'; {CREATE}"),
        "0A000",
        "13",
    )?;
    coordinator.exec(CREATE)?;

    // A group that cannot be a coordinator cannot be added either.
    let unfit = |sqlstate, advice| {
        refused(other, CREATE, sqlstate, advice)?;
        refused(coordinator, &add, sqlstate, advice)
    };
    for (libraries, prepared, advice) in [
        ("pg_ha", "10", "Install Citus"),
        ("pg_ha, citus", "10", "'citus, pg_ha'"),
        ("citus, pg_ha", "0", "max_prepared_transactions"),
    ] {
        other.configure(&[
            ("shared_preload_libraries", libraries),
            ("max_prepared_transactions", prepared),
        ])?;
        other.restart()?;
        all.await_complete(&(2..=2))?;
        unfit("55000", advice)?;
    }
    other.configure(&[("max_prepared_transactions", "10")])?;
    other.restart()?;
    all.await_complete(&(2..=2))?;
    other.exec("SELECT ha.set_schema_mode('automatic')")?;
    unfit("0A000", "cluster_dissolve")?;
    other.exec("SELECT ha.cluster_dissolve()")?;
    other.exec("SELECT ha.config_set('sync_policy', 'async')")?;
    unfit("0A000", "quorum")?;
    other.exec("SELECT ha.config_set('sync_policy', 'quorum')")?;
    other.exec("SELECT ha.node_set('n2', 'region', 'east')")?;
    other.exec("SELECT ha.config_set('failover_scope', 'region')")?;
    unfit("0A000", "'failover_scope', 'group'")?;
    other.exec("SELECT ha.config_set('failover_scope', 'group')")?;

    // A member that is only registered has its name already.
    let dsn = format!("host=127.0.0.1 port={} dbname=demo user=postgres", free_port()?);
    other.exec(&format!("SELECT ha.standby_create('n1', '{dsn}')"))?;
    refused(coordinator, &add, "42710", "another name")?;
    other.exec("SELECT ha.node_drop('n1')")?;
    let own = format!("SELECT ha.shard_group_add({})", literal(&coordinator.dsn()));
    refused(coordinator, &own, "22023", "another group")?;

    // Citus drops a new node's table if a distributed one has its name.
    let table = "CREATE TABLE \"Orders\" (id int)";
    coordinator.exec(&format!(
        "{table}; INSERT INTO pg_dist_partition VALUES ('\"Orders\"')"
    ))?;
    other.exec(table)?;
    refused(coordinator, &add, "42P07", "public.\"Orders\"")?;
    other.exec("ALTER TABLE \"Orders\" RENAME TO old_orders")?;
    let zone = |value: &str| {
        other.exec(&format!(
            "ALTER DATABASE {} SET timezone = {value}",
            all.cluster.database
        ))
    };
    zone("'Pacific/Chatham'")?;
    refused(
        coordinator,
        &add,
        "55000",
        "timezone is \"pacific/chatham\" in group \"n2\"",
    )?;
    zone("DEFAULT")?;

    all.shard(2)?;
    let finding = "SELECT ok FROM ha.doctor() WHERE check_name = 'shard settings'";
    coordinator.expect(finding, "t")?;
    zone("'Pacific/Chatham'")?;
    coordinator.expect(finding, "f")?;
    zone("DEFAULT")?;
    other.exec("SELECT ha.parameter_set('timezone', 'Asia/Tokyo')")?;
    coordinator.eventually(finding, "f")?;
    for (statement, sqlstate, advice) in [
        ("SELECT ha.shard_group_remove('n1')", "22023", "shard group"),
        ("SELECT ha.shard_group_remove('n2')", "22023", "another group"),
        (
            "SELECT ha.shard_group_remove('n2', force => true)",
            "22023",
            "another group",
        ),
        ("SELECT ha.shard_group_remove('n9')", "42704", "n2"),
        (
            "SELECT ha.shard_set_password('postgres', 'wrong')",
            "28P01",
            "ALTER ROLE",
        ),
        ("SELECT ha.set_schema_mode('automatic')", "0A000", "manual"),
        (
            "SELECT ha.config_set('sync_policy', 'async')",
            "0A000",
            "synchronous",
        ),
        (
            "SELECT ha.config_set('failover_scope', 'region')",
            "0A000",
            "sync_region",
        ),
    ] {
        refused(coordinator, statement, sqlstate, advice)?;
    }
    refused(
        other,
        "SELECT ha.config_set('failover_scope', 'region')",
        "0A000",
        "sync_region",
    )?;
    refused(other, "SELECT ha.shard_rebalance()", "55000", "n1")
}
