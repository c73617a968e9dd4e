//! An outdated catalog whose automatic update is held up.

use std::thread;

use anyhow::{Result, anyhow, ensure};
use testkit::command;

use super::fixtures::Fixture;
use super::procedure::install_current;
use super::{CATALOG_VERSION, PREVIOUS};
use crate::harness::cluster::Plan;
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Stop;
use crate::harness::region::Region;
use crate::harness::sql::literal;
use crate::runner::scenario::Stage;

const FINDINGS: &str = "SELECT found FROM ha.doctor() WHERE NOT ok AND check_name ~ '^catalog'";

/// A table without a key in schema mode automatic, as 0.2.0 has left it. The update moves it to the set `default`.
const KEYLESS: &str = "
    CREATE TABLE keyless (n int);
    INSERT INTO ha.replication_set_tables (set_id, relation) VALUES (2, 'keyless');
    UPDATE ha.schema_state SET automatic = true";

pub(super) fn with_another_group(stage: &Stage) -> Result<()> {
    let fixture = Fixture::prepare(stage, "0.2.0")?;
    let node = fixture.node()?;
    node.exec("CREATE TABLE t (id int PRIMARY KEY)")?;
    node.exec(KEYLESS)?;
    fixture.add_nodes("true")?;
    node.exec(
        "BEGIN; TABLE ha.schema_state; LOCK ha.schema_state IN SHARE MODE; PREPARE TRANSACTION 'left over'",
    )?;
    fixture.become_member()?;
    node.expect(FINDINGS, "that of 0.2.0")?;
    fixture.promote()?;
    node.eventually(
        FINDINGS,
        "that of 0.2.0, and its update fails: could not lock a table that the update changes: \
         Locks are held by prepared transaction 'left over'.",
    )?;
    node.expect("SELECT count(*) FROM t", "0")?;
    for write in [
        "INSERT INTO t VALUES (1)",
        "TRUNCATE t",
        "CREATE ROLE late",
        "SELECT lo_create(0)",
    ] {
        let mut session = node.session()?;
        session.exec("SET statement_timeout = '1s'")?;
        let error = session
            .exec(write)
            .err()
            .ok_or_else(|| anyhow!("{write} has not waited"))?;
        ensure!(
            format!("{error:#}").contains("statement timeout"),
            "{write}: {error:#}"
        );
    }
    // This one would hold up the update for which it waits.
    node.rejects(
        "SELECT FROM ha.schema_state; INSERT INTO t VALUES (1)",
        &["40001"],
        &["outdated"],
    )?;

    let mut writer = node.session()?;
    let process = writer.number("SELECT pg_backend_pid()")?;
    thread::scope(|scope| {
        let written = scope.spawn(move || writer.exec("INSERT INTO t VALUES (2)"));
        node.eventually(
            &format!("SELECT wait_event_type FROM pg_stat_activity WHERE pid = {process}"),
            "Extension",
        )?;
        node.exec("COMMIT PREPARED 'left over'")?;
        written.join().map_err(|_| anyhow!("the writer panicked"))?
    })?;
    node.expect(CATALOG_VERSION, PREVIOUS)?;
    node.expect("TABLE t", "2")?;
    node.expect(
        "SELECT set_id FROM ha.replication_set_tables WHERE relation = 'keyless'::regclass",
        "1",
    )?;
    node.expect(FINDINGS, "(no rows)")
}

/// The owner's view on a column that the update drops is in its way.
pub(super) fn alone(stage: &Stage) -> Result<()> {
    let fixture = Fixture::prepare(stage, "0.1.0")?;
    let node = fixture.node()?;
    node.exec(
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO ha.replication_set_tables (set_id, relation) VALUES (1, 't');
         CREATE VIEW mine AS SELECT function FROM ha.conflict_resolvers;
         CREATE ROLE app; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO app",
    )?;
    fixture.add_nodes("node_name <> 'n4'")?;
    // As the default privileges would have done, if they had been there before the extension.
    node.exec(
        "GRANT SELECT ON ha.node_catalog, ha.nodes TO app;
         UPDATE pg_init_privs SET initprivs = (SELECT relacl FROM pg_class WHERE oid = objoid) WHERE objoid = 'ha.nodes'::regclass",
    )?;
    fixture.become_member()?;
    fixture.promote()?;
    node.eventually(
        &format!("SELECT found ~ 'view (public.)?mine' FROM ({FINDINGS}) f"),
        "t",
    )?;
    node.exec("INSERT INTO t VALUES (1), (2); UPDATE t SET id = 3 WHERE id = 2; DELETE FROM t WHERE id = 1")?;
    node.exec("ALTER TABLE t ADD n int; DROP VIEW mine")?;
    node.eventually(CATALOG_VERSION, PREVIOUS)?;
    node.expect("SELECT id FROM t", "3")?;
    node.expect(
        &format!("SELECT found ~ '^revoked privileges.* from app' FROM ({FINDINGS}) f"),
        "t",
    )?;
    node.exec("ALTER EXTENSION pg_ha UPDATE")?;
    node.expect(FINDINGS, "(no rows)")?;
    node.expect(
        "SELECT string_agg(DISTINCT severity, ' ') FROM ha.events WHERE kind = 'catalog'",
        "error info warning",
    )
}

/// A group of n1, n2 and a witness, which gains n3.
pub(super) fn fails_over(stage: &Stage, release: &str) -> Result<()> {
    let plan = group::plan(3).with("max_prepared_transactions", "2");
    let cluster = group::bootstrap(stage, plan.private_copies(Some(release_files(release)?)))?;
    let apart = stage.cluster(Plan::nodes(1).private_copies(Some(release_files(release)?)))?;
    let [n1, n2, n3, witness] = [
        cluster.node(1)?,
        cluster.node(2)?,
        cluster.node(3)?,
        apart.node(1)?,
    ];
    let (two, three) = (
        Region::of(&cluster, vec![1, 2]),
        Region::of(&cluster, vec![1, 2, 3]),
    );
    group::join(&cluster, n2)?;
    witness.on("postgres").exec("CREATE EXTENSION pg_ha")?;
    n1.exec(&format!(
        "SELECT ha.witness_create('w', {})",
        literal(&witness.on("postgres").dsn())
    ))?;
    n1.eventually("SELECT state FROM ha.status WHERE role = 'witness'", "running")?;
    two.wait_complete()?;
    n1.exec("CREATE TABLE t (id int PRIMARY KEY)")?;
    n1.exec("BEGIN; TABLE ha.schema_state; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'left over'")?;
    for node in [n2, n1, witness] {
        node.stop(Stop::Fast)?;
    }
    for node in [n1, n2, n3, witness] {
        install_current(stage, node)?;
    }
    for node in [witness, n1, n2] {
        node.start()?;
    }

    let is_blocked = format!("SELECT found ~ 'left over' FROM ({FINDINGS}) f");
    two.primary()?.eventually(&is_blocked, "t")?;
    two.wait_complete()?;
    command::run(
        n1.install
            .command("pg_ha", None)
            .args(["restart", "-d", &n1.dsn()]),
    )?;
    let first = two.primary()?;
    first.exec("INSERT INTO t VALUES (2)")?;
    group::register(first, n3, &cluster.database)?;
    n3.copy_from(first)?;
    n3.start()?;
    three.wait_complete()?;
    first.kill_server()?;
    let second = three.primary_except(Some(first))?;
    second.exec("INSERT INTO t VALUES (3)")?;
    second.eventually(&is_blocked, "t")?;
    second.exec("COMMIT PREPARED 'left over'")?;
    second.eventually(CATALOG_VERSION, PREVIOUS)?;
    second.expect("SELECT count(*) FROM t", "3")?;

    // The witness has a catalog of its own, which is the owner's to update.
    let of_witness =
        "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name ~ '\"w\"' AND hint ~ 'ALTER EXTENSION'";
    second.eventually(of_witness, "1")?;
    witness.on("postgres").exec("ALTER EXTENSION pg_ha UPDATE")?;
    second.eventually(of_witness, "0")
}
