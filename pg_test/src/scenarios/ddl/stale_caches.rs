//! Guards against DDL that is judged by outdated catalog caches. An applier's commit shows its DDL position a moment
//! before it sends its invalidations, and these scenarios hold it in between.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use super::support::{all_equal, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::injection::{Armed, Points};
use crate::harness::sql::{self, Session};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ddl_after_grant",
        "DDL right after GRANT of a role is refused, because another group seems to lack the membership",
        after_grant,
    )
    .needs(&[Need::InjectionPoints]),
    Scenario::new(
        "ddl_after_revoke",
        "DDL right after another group's REVOKE of a role still has its rights, and then fails on that group",
        after_revoke,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
];

/// Through `staff`, each statement of `deployer` makes the other node look at its memberships.
const SCHEMA: &str = "
    CREATE ROLE staff; CREATE ROLE app; CREATE ROLE deployer IN ROLE staff;
    CREATE TABLE of_staff (id int PRIMARY KEY); ALTER TABLE of_staff OWNER TO staff;
    CREATE TABLE of_app (id int PRIMARY KEY); ALTER TABLE of_app OWNER TO app";

/// Two nodes, the points of n2, and a session of `deployer` on one node. Its memberships are cached on both.
fn start(stage: &Stage, number: usize) -> Result<(Arc<Cluster>, Points, Session)> {
    let points = Points::new(stage, "n2")?;
    let cluster = three(stage, points.attach(Plan::nodes(2), 2), SCHEMA)?;
    let mut deployer = cluster.node(number)?.session()?;
    deployer.exec("SET SESSION AUTHORIZATION deployer")?;
    deployer.exec("COMMENT ON TABLE of_staff IS 'before'")?;
    cluster.sync_all()?;
    Ok((cluster, points, deployer))
}

/// Runs DDL on n1. The applier of n2 commits it, and pauses before its invalidations.
fn commit_without_invalidations(cluster: &Cluster, points: &Points, statement: &str) -> Result<Armed> {
    let pause = points.pause("ddl_committed")?;
    cluster.node(1)?.exec(statement)?;
    pause.wait_reached()?;
    Ok(pause)
}

fn after_grant(stage: &Stage) -> Result<()> {
    let (cluster, points, mut deployer) = start(stage, 1)?;
    let pause = commit_without_invalidations(&cluster, &points, "GRANT app TO deployer")?;
    deployer.exec("COMMENT ON TABLE of_app IS 'as a member'")?;
    pause.release();
    all_equal(&cluster)?;
    cluster.expect_all("SELECT obj_description('of_app'::regclass)", "as a member")
}

fn after_revoke(stage: &Stage) -> Result<()> {
    let (cluster, points, mut deployer) = start(stage, 2)?;
    let pause = commit_without_invalidations(&cluster, &points, "REVOKE staff FROM deployer")?;
    let outcome = deployer.exec("COMMENT ON TABLE of_staff IS 'as a former member'");
    pause.release();
    let error = outcome.err().context("a former member has changed the table")?;
    let is_denied = sql::server_error(&error).is_some_and(|error| error.sqlstate == "42501");
    ensure!(is_denied, "{error:#}");
    all_equal(&cluster)
}
