//! Two releases in two namespaces as the sites of one group.

use anyhow::{Result, ensure};
use serde_json::json;

use super::cluster::{NAMESPACE, with_cluster};
use super::release::{CHART, Release, await_value, eventually};
use crate::harness::wait::Probe;
use crate::runner::scenario::Stage;

const WEST: &str = "west";
/// Each member with its region, and a star if it votes.
const MEMBERS: &str = "SELECT string_agg(node_name || ':' || region || CASE WHEN votes THEN '*' ELSE '' END, ' ' \
                                         ORDER BY node_name) FROM ha.status WHERE state IN ('running', 'streaming')";
const ORDERS: &str = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM orders";

pub(super) fn takeover(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        // The label stands in for the one that a later Kubernetes copies from the node.
        let values = json!({"members": 1, "failoverScope": "region", "regionFrom": "zone",
                            "podLabels": {"topology.kubernetes.io/zone": "east"}});
        let east = Release::install(cluster, "db", &values)?;
        east.await_members(1)?;
        let home = east.service("rw")?;
        await_value(
            &home,
            "SELECT value FROM ha.config WHERE option = 'failover_scope'",
            "region",
        )?;
        home.exec("CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)")?;

        cluster.kubectl(&["create", "namespace", WEST])?;
        let password = format!("--from-literal=password={}", east.password);
        cluster.kubectl(&[
            "--namespace",
            WEST,
            "create",
            "secret",
            "generic",
            "db-superuser",
            &password,
        ])?;
        let values = json!({"auth": {"existingSecret": "db-superuser"}, "failoverScope": "region",
                            "standbyOf": format!("db-0.db-members.{NAMESPACE}")});
        let west = Release::install_in(cluster, WEST, WEST, &values)?;
        west.await_members(3)?;
        west.await_log("west-2", "take a base backup of \"west-")?;
        await_value(&home, MEMBERS, "db-0:east* west-0:west west-1:west west-2:west")?;

        // Its hook must leave the other release's member alone.
        west.only_helm("upgrade", &[CHART, "--reuse-values", "--set", "members=2"])?;
        west.await_members(2)?;
        await_value(&home, MEMBERS, "db-0:east* west-0:west west-1:west")?;
        let remote = west.service("rw")?;
        remote.exec("INSERT INTO orders VALUES (2)")?;
        await_value(&west.server(&west.pod("west-0")?)?, ORDERS, "1 2")?;
        let pg_ha = |words: &[&str]| west.kubectl(&[&["exec", "west-0", "--", "pg_ha"], words].concat());
        eventually("the drill passes", || {
            pg_ha(&["switchover", "west-0", "--dry-run"]).map(Probe::Ready)
        })?;

        let lost = east.pod("db-0")?;
        cluster.partition(std::slice::from_ref(&lost.address))?;
        // Autovacuum may commit now too, so a lost commit is made certain.
        let in_east = |words: &[&str]| east.kubectl(&[&["exec", "db-0", "--"], words].concat());
        in_east(&["psql", "-d", "app", "-c", "INSERT INTO orders VALUES (99)"])?;
        east.kubectl(&["scale", "statefulset", "db", "--replicas=0"])?;
        eventually("the first site is gone", || {
            Ok(Probe::when(east.pods()?.is_empty(), "it runs"))
        })?;
        cluster.heal()?;
        eventually("the second site may take over", || {
            pg_ha(&["promote", "--force", "--dry-run"]).map(Probe::Ready)
        })?;
        pg_ha(&["promote", "--force", "--yes"])?;
        await_value(&remote, MEMBERS, "west-0:west* west-1:west*")?;
        west.await_members(2)?;
        remote.exec("INSERT INTO orders VALUES (3)")?;
        let rows = remote.text(ORDERS)?;
        ensure_rows!(rows == "1 2 3", "after the takeover the rows are {rows}");

        east.kubectl(&["scale", "statefulset", "db", "--replicas=1"])?;
        let is_kept =
            "SELECT last_error LIKE '%until ha.rejoin() is called' FROM ha.status WHERE node_name = 'db-0'";
        await_value(&remote, is_kept, "true")?;
        eventually("the old primary rejoins", || {
            in_east(&["pg_ha", "rejoin", "--yes"]).map(Probe::Ready)
        })?;
        await_value(&remote, MEMBERS, "db-0:east west-0:west* west-1:west*")?;
        east.await_members(1)?;
        await_value(&east.server(&east.pod("db-0")?)?, ORDERS, "1 2 3")?;
        ensure!(home.text("SELECT current_setting('ha.node_name')")? == "west-0");
        Ok(())
    })
}
