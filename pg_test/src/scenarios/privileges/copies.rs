//! Guards against an owner's code that runs with other rights where tables are copied.

use anyhow::{Result, ensure};

use super::probes::{self, OWNER, log_in, require_none_escaped, require_run};
use crate::harness::cluster::Plan;
use crate::harness::sql::literal;
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::join;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "privileges_partitions",
        "the owner of a partition of a superuser's table has its code run as the superuser",
        partitions,
    )
    .full_only(),
    Scenario::new(
        "privileges_link_role",
        "a link role that may only read has its own function run as a table's owner",
        link_role,
    )
    .full_only(),
    Scenario::new(
        "privileges_range_copy",
        "a copy in ranges runs an owner's functions as the link role, or its triggers see a superuser's session",
        ranges,
    )
    .full_only(),
];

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

fn partitions(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("autovacuum", "off"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    template::use_ready_database(one, &cluster.database)?;
    one.exec(probes::SET_UP)?;
    one.exec(
        "CREATE TABLE whole (k int PRIMARY KEY, n int) PARTITION BY RANGE (k); GRANT ALL ON whole TO owner;
         CREATE TABLE part PARTITION OF whole DEFAULT; ALTER TABLE part OWNER TO owner;
         CREATE SCHEMA owner AUTHORIZATION owner; GRANT CREATE ON SCHEMA public TO owner;
         CREATE SCHEMA closed CREATE TABLE t (k int PRIMARY KEY)",
    )?;
    let mut owner = log_in(one, OWNER)?;
    // The domain's check finds its inner function only through the owner's path.
    owner.exec(
        "CREATE INDEX ON part ((k + probe.run('index'))); INSERT INTO whole VALUES (1), (2);
         CREATE FUNCTION inner_check() RETURNS int IMMUTABLE RETURN probe.run('domain');
         CREATE FUNCTION outer_check() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN inner_check(); END';
         CREATE DOMAIN checked AS int CHECK (VALUE >= outer_check());
         CREATE TABLE keyed (k checked PRIMARY KEY); INSERT INTO keyed VALUES (1)",
    )?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        literal(&one.dsn())
    ))?;
    join(&cluster, 2, 1)?;
    owner.exec("INSERT INTO whole VALUES (3)")?;
    cluster.sync_all()?;
    two.session()?.exec(
        "SELECT pg_replication_origin_create('other'), pg_replication_origin_session_setup('other');
         SET SESSION AUTHORIZATION owner; UPDATE part SET n = 0; DELETE FROM owner.keyed",
    )?;
    two.exec("SELECT FROM ha.table_repair('whole', 'n1', false); SELECT FROM ha.table_repair('owner.keyed', 'n1', false)")?;
    two.exec("SELECT ha.sub_resync_table('from_n1', 'whole')")?;
    two.expect("SELECT ha.sub_wait_for_sync('from_n1', '60 s')", "t")?;
    two.expect("SELECT count(*) FROM ha.table_diff()", "0")?;
    cluster.on_all(require_none_escaped)?;
    require_run(two, "pg_ha copier", &["index", "domain"])?;

    one.exec("ALTER TABLE closed.t OWNER TO owner")?;
    cluster.sync_all()?;
    let cure = ["GRANT USAGE ON SCHEMA closed TO owner"];
    one.rejects("SELECT FROM ha.table_diff('closed.t')", &["42501"], &cure)
        .map(drop)
}
