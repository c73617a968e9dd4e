//! Failure story: during a rolling upgrade, a router and a server of different releases lose a client's session.

use anyhow::{Context, Result};

use super::wire::{Wire, execute, parse};
use super::{await_router, connect, trio};
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Node;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_beside_release",
    "a router loses settings or statements on a server of another release",
    scenario,
)
.needs(&[Need::Release("0.8.0")])
.full_only()];

fn scenario(stage: &Stage) -> Result<()> {
    let release = release_files("0.8.0")?;
    let cluster = trio(stage, |plan| {
        plan.with("ha.router_pool_size", "1")
            .private_copies(Some(release))
    })?;
    let (one, new, old) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY)")?;
    new.install.replace_extension(&stage.install.extension_files()?)?;
    new.restart()?;
    group::wait_complete(&cluster)?;
    await_router(new)?;

    let mut clients = Vec::new();
    for (number, node) in [new, new, old, old].into_iter().enumerate() {
        let mut client = connect(&cluster, node)?;
        client.run(&format!("SET app.key = {number}"))?;
        let text = "SELECT current_setting('port'), current_setting('app.key')";
        client.check_batch(&[&parse("s", text)], "1Z", "")?;
        clients.push(client);
    }
    exercise(&mut clients, one).context("on a primary of release 0.8.0")?;
    // The session may end with its server.
    _ = one.exec("SELECT ha.switchover('n2')");
    group::other_primary(&cluster, one)?;
    exercise(&mut clients, new).context("on an upgraded primary")?;
    for node in [new, old] {
        let mut reader = Wire::connect(node.router_read_port(), "postgres", &cluster.database, &[])?;
        let id = connect(&cluster, node)?.run("INSERT INTO t DEFAULT VALUES RETURNING id")?;
        reader.check("SELECT max(id) FROM t", &id)?;
    }
    Ok(())
}

/// Each two clients share a backend.
fn exercise(clients: &mut [Wire], primary: &Node) -> Result<()> {
    for (number, client) in clients.iter_mut().enumerate() {
        client.check_batch(&[&execute("s")], "2DCZ", &format!("{}|{number}", primary.port))?;
        client.check_batch(&[&parse("gone", "SELECT 1")], "1Z", "")?;
        client.run("DEALLOCATE gone")?;
        client.check_batch(&[&execute("gone")], "EZ", "ERROR 26000")?;
        if number % 2 == 0 {
            let id = client.run("INSERT INTO t DEFAULT VALUES RETURNING id")?;
            client.check("SELECT lastval()", &id)?;
        } else {
            client.check("SELECT lastval()", "ERROR 55000")?;
        }
    }
    Ok(())
}
