//! Guards against an owner's code that runs with other rights in a subscription that was made by hand.

use anyhow::{Result, ensure};

use super::probes::{self, OWNER, log_in, require_none_escaped, require_run};
use crate::harness::cluster::Plan;
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "privileges_link_role",
    "a link role that may only read has its own function run as a table's owner",
    link_role,
)
.full_only(),
Scenario::new(
    "privileges_range_copy",
    "the queries of a copy in ranges run an owner's functions as the link role, or its triggers see a superuser's session",
    ranges,
)
.full_only()];

fn ranges(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("ha.sync_range_workers", "2")
        .with("autovacuum", "off");
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    cluster.everywhere(probes::SET_UP)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for node in [one, two] {
        log_in(node, OWNER)?
            .exec("CREATE TABLE probe.large (k int PRIMARY KEY, pad text) WITH (fillfactor = 10)")?;
    }
    let mut owner = log_in(one, OWNER)?;
    owner.exec(
        "INSERT INTO probe.large SELECT g, repeat('x', 700) FROM generate_series(1, 6000) g;
         CREATE INDEX ON probe.large (k) WHERE k > probe.run('predicate')",
    )?;
    one.exec("SELECT ha.repset_add_table('default', 'probe.large')")?;
    two.exec(&format!(
        "SELECT ha.sub_create('from_n1', {}, synchronize_data => true)",
        literal(&one.dsn())
    ))?;
    two.expect("SELECT ha.sub_wait_for_sync('from_n1', '60 s')", "t")?;
    ensure!(
        two.log_since(0)?.contains("ranges, with range workers"),
        "the copy was serial"
    );

    log_in(two, OWNER)?.exec(
        "CREATE FUNCTION probe.fired() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM probe.run('trigger'); RETURN NEW; END $$;
         CREATE TRIGGER fired BEFORE INSERT ON probe.large FOR EACH ROW EXECUTE FUNCTION probe.fired();
         ALTER TABLE probe.large ENABLE REPLICA TRIGGER fired",
    )?;
    owner.exec("INSERT INTO probe.large VALUES (0)")?;
    cluster.sync(1, 2)?;
    cluster.on_all(require_none_escaped)?;
    require_run(one, "walsender", &["predicate"])?;
    require_run(two, "pg_ha applier", &["trigger"])?;
    two.expect("SELECT count(*) FROM probe.large", "6001")
}

fn link_role(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1))?;
    cluster.create_nodes()?;
    let node = cluster.node(1)?;
    node.exec(probes::SET_UP)?;
    node.exec("CREATE ROLE link LOGIN REPLICATION IN ROLE ha_replication, pg_read_all_data")?;
    log_in(node, OWNER)?.exec("CREATE TABLE probe.t (k int PRIMARY KEY)")?;
    let mut psql = node.install.command("psql", None);
    psql.args([
        "-XAt",
        "-d",
        &format!("{} user=link replication=database", node.dsn()),
    ]);
    for statement in [
        "CREATE FUNCTION pg_temp.f() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
             RAISE WARNING 'may write: %', has_table_privilege('probe.t', 'INSERT'); RETURN 1; END $$",
        "CREATE TEMP TABLE mine (k int); CREATE STATISTICS pg_temp.of_mine ON (k + pg_temp.f()) FROM mine",
        "SET pg_ha.knows_residency = on",
        "DO $$ BEGIN RAISE WARNING 'planning'; END $$",
        "SELECT FROM probe.t WHERE EXISTS (SELECT FROM mine)",
    ] {
        psql.args(["-c", statement]);
    }
    let messages = String::from_utf8_lossy(&psql.output()?.stderr).into_owned();
    let (_, planned) = messages.split_once("planning").unwrap_or_default();
    // Without privileges, the function may not even name the table.
    ensure!(
        !planned.contains("may write: t")
            && (planned.contains("may write: f") || planned.contains("permission denied")),
        "{messages}"
    );
    Ok(())
}
