//! Failure story: a group without the settings of multi-master has findings or errors, wakes multi-master without them,
//! or can never be joined; or its first join restarts it unannounced, or leaves a member with the old settings.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::{Operator, refused};
use super::setup::{application, init};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_failover_only",
    "a group without logical WAL does not work, or its first join does not restart it with that",
    scenario,
)
.weight(2)
.full_only()];

const SETTINGS: &str = "SELECT current_setting('wal_level'), current_setting('track_commit_timestamp')";
const ITEMS: &str = "SELECT string_agg(name, ' ' ORDER BY name) FROM items";

fn expect_settings(user: &Operator<'_>, members: &[&str], wanted: &str) -> Result<()> {
    for name in members {
        let found = user.sql(&user.superuser(name, "shop")?, SETTINGS)?;
        ensure!(found == wanted, "{name} has {found}, not {wanted}");
    }
    Ok(())
}

fn scenario(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["--failover-only"])?;
    user.add("standby", "n2", "n1")?;
    user.add("standby", "n3", "n1")?;
    expect_settings(&user, &["n1", "n2", "n3"], "replica|off")?;
    let (owner, admin) = (application(&user, "n1")?, user.superuser("n1", "shop")?);
    user.sql(&owner, "CREATE TABLE items (id serial PRIMARY KEY, name text)")?;
    // A table may be given its replication set while multi-master is dormant.
    user.sql(&admin, "SELECT ha.repset_remove_table('default', 'items')")?;
    user.sql(&admin, "SELECT ha.repset_add_table('default', 'items')")?;
    user.sql(
        &owner,
        "INSERT INTO items (name) VALUES ('a'), ('b'), ('c'), ('d')",
    )?;
    user.sql(&owner, "DELETE FROM items WHERE name = 'd'")?;
    user.sql(&admin, "SELECT FROM ha.dead_rows")?;
    user.wait_for("n1", &["doctor"], "checks passed")?;
    for wakes in [
        "SELECT ha.cluster_create()",
        "SELECT ha.set_consistency('strict')",
    ] {
        let psql = ["-XqAtw", "-d", &admin, "-c", wakes];
        refused(
            user.program("psql").args(psql),
            1,
            "It needs wal_level = logical and",
        )?;
    }

    let plan = trimmed_output(user.setup("join", "m1", Some("n1"))?.arg("--dry-run"))?;
    ensure!(
        plan.contains("would restart the members of group \"n1\""),
        "{plan}"
    );
    user.wait_for_value(&admin, "SELECT count(*) FROM ha.parameters", "0")?;
    user.add("join", "m1", "n1")?;
    expect_settings(&user, &["n1", "n2", "n3", "m1"], "logical|on")?;

    // Rows from before the restart have no commit time.
    let other = application(&user, "m1")?;
    user.sql(&other, "UPDATE items SET name = 'x' WHERE name = 'a'")?;
    user.sql(
        &owner,
        "DELETE FROM items WHERE name = 'b'; INSERT INTO items (name) VALUES ('y')",
    )?;
    for dsn in [&owner, &other] {
        user.wait_for_value(dsn, ITEMS, "c x y")?;
    }
    user.add("standby", "n4", "n1")?;
    expect_settings(&user, &["n4"], "logical|on")?;
    user.wait_for("n1", &["doctor"], "checks passed")
}
