//! Queries and assertions that several scenario families share.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};

use crate::harness::cluster::Cluster;
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::{self, ServerError, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};

/// A password that a scenario uses in connection strings: it must never come back, not in an answer, not in a
/// view, not in the server's log.
pub(crate) const SECRET: &str = "s3cret-Pa55word";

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
                let rows = node.rows(&cluster.database, lagging)?;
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
                &cluster.database,
                "SELECT relation, operation, sqlstate, message FROM ha.exceptions WHERE state = 'pending' LIMIT 3",
            )?;
            if !pending.is_empty() {
                return Ok(Probe::NotYet(format!("{}: {}", node.name, sql::show(&pending))));
            }
            waiting.push(sql::show(&node.rows(&cluster.database, WAITING)?));
        }
        let same = waiting.iter().all(|other| *other == waiting[0]);
        Ok(Probe::when(same, format!("these wait: {waiting:?}")))
    })
}

/// Switches a subscription off and waits until its workers are gone, so that what is committed from now on
/// waits on the provider.
pub(crate) fn disable(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    let name = Cluster::subscription_name(from, to);
    to.exec(
        &cluster.database,
        &format!("SELECT ha.sub_disable({})", literal(&name)),
    )?;
    cluster.wait_status(to, &name, "disabled")?;
    let slot = slot_name(cluster, to, &name)?;
    let active = format!(
        "SELECT active FROM pg_replication_slots WHERE slot_name = {}",
        literal(&slot)
    );
    wait::until(
        &format!("the disabled {name} has let go of its slot on {}", from.name),
        TIMEOUT,
        || {
            let rows = from.rows(&cluster.database, &active)?;
            Ok(Probe::when(
                sql::show(&rows) == "f",
                format!("active: {}", sql::show(&rows)),
            ))
        },
    )
}

pub(crate) fn enable(cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    let name = Cluster::subscription_name(from, to);
    to.exec(
        &cluster.database,
        &format!("SELECT ha.sub_enable({})", literal(&name)),
    )
}

pub(crate) fn slot_name(cluster: &Cluster, node: &Node, subscription: &str) -> Result<String> {
    let sql = format!(
        "SELECT slot_name FROM ha.subscriptions WHERE subscription_name = {}",
        literal(subscription)
    );
    node.text(&cluster.database, &sql)
}

/// A statement that must be refused: with one of these SQLSTATEs, a DETAIL, a HINT, these words somewhere, and
/// without the password.
pub(crate) fn refused(
    node: &Node,
    database: &str,
    statement: &str,
    states: &[&str],
    words: &[&str],
) -> Result<ServerError> {
    let error = match node.rows(database, statement) {
        Ok(rows) => bail!(
            "{} accepted what it must refuse: {statement}\nand answered: {}",
            node.name,
            sql::show(&rows)
        ),
        Err(error) => error,
    };
    let Some(server_error) = sql::server_error(&error) else {
        bail!("{}: not an answer of the server: {error:#}", node.name);
    };
    let problem = if !states.contains(&server_error.sqlstate.as_str()) {
        Some(format!("the SQLSTATE should be one of {states:?}"))
    } else if server_error.detail.trim().is_empty() {
        Some("the DETAIL (what was found) is empty".to_owned())
    } else if server_error.hint.trim().is_empty() {
        Some("the HINT (what to do) is empty".to_owned())
    } else if server_error.full_text().contains(SECRET) {
        Some("the answer contains the password".to_owned())
    } else {
        let error_text = server_error.full_text().to_lowercase();
        words
            .iter()
            .find(|word| !error_text.contains(&word.to_lowercase()))
            .map(|word| format!("the answer does not mention {word:?}"))
    };
    match problem {
        Some(problem) => bail!(
            "{problem}; {} answered {server_error}\n      to: {statement}",
            node.name
        ),
        None => Ok(server_error),
    }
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
pub(crate) fn inventory(node: &Node, database: &str) -> Result<String> {
    Ok(sql::show(&node.rows(database, REMAINING_OBJECTS)?))
}

pub(crate) fn left_nothing(node: &Node, database: &str, before: &str) -> Result<()> {
    // A slot goes away with the connection that made it, which may take the other server a moment.
    left_nothing_within(node, database, before, Duration::from_secs(10))
}

pub(crate) fn left_nothing_within(node: &Node, database: &str, before: &str, limit: Duration) -> Result<()> {
    let what = format!(
        "{} is as it was (slots | origins | nodes | subscriptions | sets | set tables)",
        node.name
    );
    wait::until(&what, limit, || {
        let now = inventory(node, database)?;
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
    let before = sql::show(&node.rows(&cluster.database, &receiver)?);
    node.rows(&cluster.database, call)?;
    wait::until("the stream starts over", TIMEOUT, || {
        let now = sql::show(&node.rows(&cluster.database, &receiver)?);
        Ok(Probe::when(now != before && now != "NULL", now))
    })?;
    cluster.wait_status(node, subscription, "replicating")
}

/// The same for options, given as JSON.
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
pub(crate) fn local_users_are_fine(cluster: &Cluster, node: &Node, statement: &str) -> Result<()> {
    let started = std::time::Instant::now();
    node.exec(&cluster.database, statement)?;
    let took = started.elapsed();
    ensure!(
        took < Duration::from_secs(5),
        "a local write on {} took {took:?} while another node was gone",
        node.name
    );
    Ok(())
}
