//! Queries and assertions that several scenario families share.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use crate::harness::cluster::Cluster;
use crate::harness::compare;
use crate::harness::node::Node;
pub(crate) use crate::harness::sql::SECRET;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};

/// Columns of ha.status_subscriptions.
pub(crate) const ROWS_APPLIED: &str = "rows_applied";
pub(crate) const CONFLICTS: &str = "conflicts";

pub(crate) fn counter(cluster: &Cluster, node: &Node, subscription: &str, column: &str) -> Result<u64> {
    let text = cluster.status_of(node, subscription, column)?;
    let text = text.ok_or_else(|| anyhow!("{column} of {subscription} on {} is NULL", node.name))?;
    Ok(text.parse()?)
}

/// Everything applied, nothing waiting, according to every node's status view.
pub(crate) fn wait_no_lag(cluster: &Cluster) -> Result<()> {
    let lagging = "SELECT subscription_name, status, lag_bytes FROM ha.status_subscriptions
                    WHERE status <> 'replicating' OR lag_bytes IS DISTINCT FROM 0";
    for node in &cluster.nodes {
        wait::until(
            &format!("ha.status_subscriptions of {} shows no lag", node.name),
            TIMEOUT,
            || {
                let rows = node.rows(lagging)?;
                Ok(Probe::when(rows.is_empty(), sql::show(&rows)))
            },
        )?;
    }
    Ok(())
}

/// Adds tables to a set on every node.
pub(crate) fn add_everywhere(cluster: &Cluster, set: &str, tables: &[&str]) -> Result<()> {
    for table in tables {
        cluster.everywhere(&format!(
            "SELECT ha.repset_add_table({}, {})",
            literal(set),
            literal(table)
        ))?;
    }
    Ok(())
}

/// Waits until the tables and their parked rows are identical on all nodes, and nothing is in quarantine. (Rows are
/// unparked a moment after their values are free. A row that is parked a second time may have lost its version in
/// between.)
pub(crate) fn wait_converged(cluster: &Cluster, tables: &[&str]) -> Result<()> {
    const WAITING: &str = "SELECT relation, \"row\" FROM ha.waiting_rows ORDER BY 1, 2";
    wait::until("all nodes have the same rows", TIMEOUT, || {
        compare::identical(cluster, tables)?;
        let mut waiting = Vec::new();
        for node in &cluster.nodes {
            let pending = node.rows(
                "SELECT relation, operation, sqlstate, message FROM ha.exceptions WHERE state = 'pending' LIMIT 3",
            )?;
            if !pending.is_empty() {
                return Ok(Probe::NotYet(format!("{}: {}", node.name, sql::show(&pending))));
            }
            waiting.push(sql::show(&node.rows(WAITING)?));
        }
        let same = waiting.iter().all(|other| *other == waiting[0]);
        Ok(Probe::when(same, format!("these wait: {waiting:?}")))
    })
}

/// Switches a subscription off and waits until its workers are gone, so that what is committed from now on
/// waits on the provider.
pub(crate) fn disable(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    let name = Cluster::subscription_name(from, to);
    to.exec(&format!("SELECT ha.sub_disable({})", literal(&name)))?;
    cluster.wait_status(to, &name, "disabled")?;
    let slot = slot_name(to, &name)?;
    let active = format!(
        "SELECT active FROM pg_replication_slots WHERE slot_name = {}",
        literal(&slot)
    );
    wait::until(
        &format!("the disabled {name} has let go of its slot on {}", from.name),
        TIMEOUT,
        || {
            let rows = from.rows(&active)?;
            Ok(Probe::when(
                sql::show(&rows) == "f",
                format!("active: {}", sql::show(&rows)),
            ))
        },
    )
}

pub(crate) fn enable(from: &Node, to: &Node) -> Result<()> {
    let name = Cluster::subscription_name(from, to);
    to.exec(&format!("SELECT ha.sub_enable({})", literal(&name)))
}

pub(crate) fn slot_name(node: &Node, subscription: &str) -> Result<String> {
    let sql = format!(
        "SELECT slot_name FROM ha.subscriptions WHERE subscription_name = {}",
        literal(subscription)
    );
    node.text(&sql)
}

/// Everything that a rejected call could have left behind on a server.
const REMAINING_OBJECTS: &str = "SELECT
    (SELECT count(*) FROM pg_replication_slots) AS slots,
    (SELECT count(*) FROM pg_replication_origin) AS origins,
    (SELECT count(*) FROM ha.nodes) AS nodes,
    (SELECT count(*) FROM ha.subscriptions) AS subscriptions,
    (SELECT count(*) FROM ha.replication_sets) AS sets,
    (SELECT count(*) FROM ha.replication_set_tables) AS set_tables";

/// The server's current objects, for a later comparison by `left_nothing`.
pub(crate) fn inventory(node: &Node) -> Result<String> {
    Ok(sql::show(&node.rows(REMAINING_OBJECTS)?))
}

pub(crate) fn left_nothing(node: &Node, before: &str) -> Result<()> {
    // A slot goes away with the connection that made it, which may take the other server a moment.
    left_nothing_within(node, before, Duration::from_secs(10))
}

pub(crate) fn left_nothing_within(node: &Node, before: &str, limit: Duration) -> Result<()> {
    let what = format!(
        "{} is as it was (slots | origins | nodes | subscriptions | sets | set tables)",
        node.name
    );
    wait::until(&what, limit, || {
        let now = inventory(node)?;
        Ok(Probe::when(now == before, format!("{now}, it was {before}")))
    })
}

/// Changes a subscription by a call, and waits for the stream that goes by it: the old one may go on for a moment.
pub(crate) fn change(cluster: &Cluster, node: &Node, subscription: &str, call: &str) -> Result<()> {
    let receiver = format!(
        "SELECT receiver_pid FROM ha.subscription_states() JOIN ha.subscription_catalog USING (subscription_id) \
          WHERE subscription_name = {}",
        literal(subscription)
    );
    let before = sql::show(&node.rows(&receiver)?);
    node.rows(call)?;
    wait::until("the stream starts over", TIMEOUT, || {
        let now = sql::show(&node.rows(&receiver)?);
        Ok(Probe::when(now != before && now != "NULL", now))
    })?;
    cluster.wait_status(node, subscription, "replicating")
}

/// Changes a subscription's options, given as JSON, and waits for the stream that goes by them.
pub(crate) fn change_options(
    cluster: &Cluster,
    node: &Node,
    subscription: &str,
    options: &str,
) -> Result<()> {
    let call = format!(
        "SELECT ha.sub_alter_options({}, {})",
        literal(subscription),
        literal(options)
    );
    change(cluster, node, subscription, &call)
}

/// The password is nowhere in the servers' logs.
pub(crate) fn no_secret_in_logs(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        let log = node.log_since(0)?;
        // Statements of our functions included, which PostgreSQL itself writes.
        for line in log.lines() {
            ensure!(
                !line.contains(SECRET),
                "the log of {} contains the password: {line}",
                node.name
            );
        }
    }
    Ok(())
}

/// Lines that pg_ha's own processes wrote to the log since a position. The harness's log_line_prefix names the
/// process, so this is exact.
pub(crate) fn worker_lines(node: &Node, since: u64) -> Result<Vec<String>> {
    let log = node.log_since(since)?;
    let ours =
        |line: &&str| line.contains("] pg_ha ") && !line.contains(" DETAIL:  ") && !line.contains(" HINT:  ");
    Ok(log.lines().filter(ours).map(str::to_owned).collect())
}

/// A local user notices nothing: this write and read return at once.
pub(crate) fn local_users_are_fine(node: &Node, statement: &str) -> Result<()> {
    let started = std::time::Instant::now();
    node.exec(statement)?;
    let took = started.elapsed();
    ensure!(
        took < Duration::from_secs(5),
        "a local write on {} took {took:?} while another node was gone",
        node.name
    );
    Ok(())
}

/// Prepares a database for `pg_upgrade`. Recent minor releases keep an option on columns, which the new version rejects
/// if it was released before them.
pub(crate) const REMOVE_INTERNAL_OPTIONS: &str = "UPDATE pg_attribute \
    SET attoptions = (SELECT array_agg(o) FROM unnest(attoptions) o WHERE o !~ '^pg_attver=') \
    WHERE attoptions IS NOT NULL\n";
