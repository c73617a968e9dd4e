//! An outdated catalog whose automatic update is held up.

use std::thread;

use anyhow::{Result, anyhow, ensure};

use super::fixtures::Fixture;
use super::{CATALOG_VERSION, PREVIOUS};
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
