//! Failure story: two nodes give their large objects the same OID; or an object that both write ends as a mix of pages;
//! or what a driver, a tool or a session during a join does to one stays on that node.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::harness::template;
use crate::runner::scenario::{JDBC_DRIVER, Need, Scenario, Stage};
use crate::scenarios::membership::large_objects::{OBJECTS, expect_objects_of};
use crate::scenarios::membership::support::{await_hold, call, hold_before, join, prepare_holds, wait_ready};
use crate::scenarios::quarantine::basic::RETRY_ALL;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "large_objects_two_writers",
        "large objects that libpq writes on two nodes collide, mix their pages, or survive a rollback",
        two_writers,
    )
    .full_only(),
    Scenario::new(
        "large_objects_patched",
        "a small change makes the other node write a whole object again, or leaves it with other contents",
        patched,
    )
    .full_only(),
    Scenario::new(
        "large_objects_tools",
        "the JDBC driver's large objects are not replicated, or pg_dump or vacuumlo fails",
        tools,
    )
    .needs(&[Need::Drivers])
    .full_only(),
    Scenario::new(
        "large_objects_owners_tools",
        "the extension's tables stop vacuumlo or another tool that the database's owner runs",
        owners_tools,
    )
    .full_only(),
    Scenario::new(
        "large_objects_membership",
        "large objects are lost when replication is switched on, during a join, or when a dead node is parted",
        membership,
    )
    .full_only(),
];

const SWITCH_ON: &str = "SELECT ha.replicate_large_objects()";

/// Nodes 1 and 2 are a cluster with local large objects. `before` runs on node 1 before node 2 joins.
fn pair(stage: &Stage, nodes: usize, before: &str) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(Plan::nodes(nodes).with("ha.retry_max", "1s"))?;
    let (one, database) = (cluster.node(1)?, &cluster.database);
    template::use_ready_database(one, database)?;
    let dsn = literal(&one.dsn());
    one.exec(&format!("SELECT ha.cluster_create('n1', {dsn})"))?;
    one.exec("SELECT ha.replicate_large_objects(false)")?;
    one.exec(before)?;
    join(&cluster, 2, 1)?;
    Ok(cluster)
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {errors}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn psql(node: &Node, database: &str, commands: &[&str]) -> Result<String> {
    let mut psql = node.client("psql");
    psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", "-d", database]);
    output(psql.args(commands.iter().flat_map(|command| ["-c", command])))
}

/// These nodes have applied each other's changes, none is in quarantine, and they have the same objects.
fn agree(cluster: &Cluster, numbers: &[usize]) -> Result<()> {
    for from in numbers {
        for to in numbers.iter().filter(|to| *to != from) {
            cluster.sync(*from, *to)?;
        }
    }
    for number in numbers {
        let node = cluster.node(*number)?;
        node.expect(
            "SELECT count(*) FROM ha.exception_transactions WHERE state = 'pending'",
            "0",
        )?;
        expect_objects_of(cluster.node(numbers[0])?, node)?;
    }
    Ok(())
}

/// Disables a subscription, and waits until it applies nothing.
fn pause(cluster: &Cluster, node: &Node, name: &str) -> Result<()> {
    node.exec(&format!("SELECT ha.sub_disable('{name}')"))?;
    cluster.wait_status(node, name, "disabled")
}

fn two_writers(stage: &Stage) -> Result<()> {
    let cluster = pair(
        stage,
        2,
        "SELECT lo_from_bytea(n, 'first') FROM generate_series(1, 4) n",
    )?;
    let (one, two, database) = (cluster.node(1)?, cluster.node(2)?, &cluster.database);
    // This session has found replication off.
    let mut early = one.session()?;
    early.exec("SELECT lo_unlink(lo_creat(-1))")?;
    two.expect(SWITCH_ON, "4")?;
    agree(&cluster, &[1, 2])?;
    pause(&cluster, one, "from_n2")?;
    pause(&cluster, two, "from_n1")?;

    let mut imported = Vec::new();
    for node in [one, two] {
        let text = node.name.repeat(600_000);
        node.write_file("upload", &text)?;
        let import = format!(
            r"\lo_import '{}' 'a comment'",
            node.data().join("upload").display()
        );
        psql(node, database, &["BEGIN", &import, "ROLLBACK"])?;
        imported.push((psql(node, database, &[&import, r"\echo :LASTOID"])?, text));
    }
    let slot = |index: usize| imported[index].0.parse::<u32>().map(|oid| oid % 16);
    ensure!(slot(0)? != slot(1)?, "the nodes draw OIDs from one slot");

    // The later writer wins: against a longer object, against an unlink, and with an unlink.
    early.exec(
        "SELECT lo_put(1, 3000000, 'long'), lo_put(1, 0, 'F'), lo_unlink(2), lo_put(3, 2000000, 'lost')",
    )?;
    two.exec("SELECT lo_put(1, 4, 'T'), lo_put(2, 5, ' again'), lo_unlink(3)")?;
    two.exec("SELECT lo_put(4, 0, 'lost')")?;
    early.exec("SELECT lo_put(4, 2500000, 'end')")?;
    cluster.everywhere("SELECT ha.sub_enable(subscription_name) FROM ha.subscriptions")?;
    agree(&cluster, &[1, 2])?;
    let winners = "SELECT convert_from(lo_get(1), 'UTF8'), convert_from(lo_get(2), 'UTF8'),
                          convert_from(lo_get(4, 0, 5) || lo_get(4, 2500000, 9), 'UTF8'), count(*) FROM pg_largeobject_metadata";
    cluster.expect_all(winners, "firsT | first again | firstend | 5")?;
    for ((oid, text), reader) in imported.iter().zip([two, one]) {
        let file = reader.data().join("download");
        psql(
            reader,
            database,
            &[&format!(r"\lo_export {oid} '{}'", file.display())],
        )?;
        ensure_rows!(
            fs::read_to_string(file)? == *text,
            "object {oid} differs on {}",
            reader.name
        );
        psql(reader, database, &[&format!(r"\lo_unlink {oid}")])?;
    }

    // An open transaction keeps the applier from the object, and then wins all of it.
    early.exec("BEGIN; SELECT lo_put(2, 0, 'F')")?;
    two.exec("SELECT lo_put(2, 100000, 'lost')")?;
    let waiting =
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type ~ '^pg_ha' AND wait_event_type = 'Lock'";
    one.eventually(waiting, "1")?;
    early.exec("COMMIT")?;
    agree(&cluster, &[1, 2])?;
    let rest = "SELECT convert_from(lo_get(2), 'UTF8'), count(*) FROM pg_largeobject_metadata";
    two.expect(rest, "First again | 3")
}

fn patched(stage: &Stage) -> Result<()> {
    let before = "SELECT lo_from_bytea(1, convert_to(repeat('abc', 800000), 'UTF8')), lo_create(2)";
    let cluster = pair(stage, 2, before)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(SWITCH_ON)?;
    agree(&cluster, &[1, 2])?;
    // The pages that the last transaction has written.
    let written = "SELECT count(*) FROM pg_largeobject
                    WHERE loid = 1 AND xmin = (SELECT xmin FROM ha.large_object_chunks WHERE large_object = 1 AND chunk = 0)";
    for (change, pages) in [
        ("lo_put(1, 2400000, convert_to(repeat('d', 4096), 'UTF8'))", "3"),
        ("lo_put(1, 5, 'e'), lo_put(1, 1048575, 'fg')", "3"),
        // A chunk of zeros after a hole, and the rest of the former last chunk.
        (r"lo_put(1, 5 * 1048576, '\x00')", "364"),
    ] {
        one.exec(&format!("SELECT {change}"))?;
        agree(&cluster, &[1, 2])?;
        two.expect(written, pages)?;
    }
    for change in [
        "SELECT lo_truncate(lo_open(1, 131072), 1500000), lo_put(2, 0, 'first')",
        "SELECT lo_truncate(lo_open(1, 131072), 0), lo_put(1, 3000000, 'after a hole')",
        "SELECT lo_put(1, 0, 'h'); GRANT SELECT ON LARGE OBJECT 1 TO PUBLIC",
        "SELECT lo_put(1, 1, 'i'), lo_truncate(lo_open(2, 131072), 0)",
        "SELECT lo_unlink(1), lo_from_bytea(1, 'again')",
    ] {
        one.exec(change)?;
        agree(&cluster, &[1, 2])?;
        // It sends each object whose digest is not that of its rows.
        two.expect(SWITCH_ON, "0")?;
    }
    Ok(())
}

const JDBC: &str = r#"
import java.io.ByteArrayInputStream;
import java.sql.*;
import org.postgresql.PGConnection;
import org.postgresql.largeobject.*;
public class Check {
    public static void main(String[] urls) throws Exception {
        for (int n = 0; n < urls.length; n++) try (Connection c = DriverManager.getConnection(urls[n])) {
            c.setAutoCommit(false);
            PreparedStatement insert = c.prepareStatement("INSERT INTO files (node, body) VALUES (" + n + ", ?)");
            for (boolean commits : new boolean[] {false, true}) {
                insert.setBlob(1, new ByteArrayInputStream(String.valueOf(n).repeat(1500000).getBytes()));
                insert.execute();
                if (commits) c.commit(); else c.rollback();
            }
            ResultSet rows = c.createStatement().executeQuery("SELECT body FROM files WHERE node = " + n);
            rows.next();
            Blob blob = rows.getBlob(1);
            blob.truncate(1200000);
            blob.setBytes(1, "head".getBytes());
            LargeObjectManager objects = c.unwrap(PGConnection.class).getLargeObjectAPI();
            long unlinked = objects.createLO(), orphan = objects.createLO();
            objects.open(orphan).write("orphan".getBytes());
            c.commit();
            objects.unlink(unlinked);
            c.commit();
        }
    }
}
"#;

fn tools(stage: &Stage) -> Result<()> {
    let before = format!("CREATE TABLE files (id serial PRIMARY KEY, node int, body oid); {SWITCH_ON}");
    let cluster = pair(stage, 2, &before)?;
    let (one, two, database) = (cluster.node(1)?, cluster.node(2)?, &cluster.database);
    let source = one.directory.join("Check.java");
    fs::write(&source, JDBC)?;
    let urls = [one, two].map(|node| {
        format!(
            "jdbc:postgresql://127.0.0.1:{}/{database}?user=postgres",
            node.port
        )
    });
    output(
        Command::new("java")
            .args(["-cp", JDBC_DRIVER])
            .arg(&source)
            .args(urls),
    )?;
    agree(&cluster, &[1, 2])?;
    let files = "SELECT count(DISTINCT body::bigint % 16), bool_and(lo_get(body) = ('head' || repeat(node::text, 1199996))::bytea),
                        (SELECT count(*) FROM pg_largeobject_metadata) FROM files";
    cluster.expect_all(files, "2 | t | 4")?;

    output(two.client("vacuumlo").arg(database))?;
    agree(&cluster, &[1, 2])?;
    cluster.expect_all(files, "2 | t | 2")?;

    let dump = one.data().join("dump");
    output(one.client("pg_dump").args(["-Fc", "-f"]).arg(&dump).arg(database))?;
    one.on("postgres").exec("CREATE DATABASE restored")?;
    output(one.client("pg_restore").args(["-e", "-d", "restored"]).arg(&dump))?;
    let restored = psql(one, "restored", &[files])?;
    ensure_rows!(restored == "2|t|2", "the restored database has {restored}");
    Ok(())
}

fn membership(stage: &Stage) -> Result<()> {
    let cluster = pair(stage, 3, OBJECTS)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let finding = "SELECT ok, found FROM ha.doctor() WHERE check_name = 'large objects'";

    // Objects of one node alone are sent, unless the other has their OID.
    one.exec("SELECT lo_from_bytea(201, 'one'), lo_from_bytea(202, 'one')")?;
    two.exec("SELECT lo_from_bytea(201, 'two'), lo_from_bytea(203, 'two')")?;
    one.rejects(SWITCH_ON, &["42710"], &["201", "n2"])?;
    cluster.on_all(|node| {
        if node.name == three.name {
            Ok(())
        } else {
            node.expect("SELECT count(*) FROM ha.replication_set_tables", "0")
        }
    })?;
    two.exec("SELECT lo_unlink(201)")?;
    one.expect(SWITCH_ON, "9")?;
    agree(&cluster, &[1, 2])?;
    two.expect(finding, "t | all replicated")?;

    // An object that is not replicated is never replaced.
    let sets = |verb: &str| format!("SELECT ha.repset_{verb}_table('default', 'ha.large_object_chunks')");
    two.exec(&sets("remove"))?;
    let declare = |is_local: bool| format!("UPDATE ha.schema_state SET has_local_large_objects = {is_local}");
    two.exec(&declare(true))?;
    two.exec("SELECT lo_from_bytea(204, 'two')")?;
    two.exec(&declare(false))?;
    two.exec(&sets("add"))?;
    two.expect(finding, "f | 1 not replicated, such as 204")?;
    one.exec("SELECT lo_from_bytea(204, 'one')")?;
    let quarantined =
        "SELECT count(*) FROM ha.exceptions e WHERE e::text ~ 'large object 204 already exists'";
    two.eventually(quarantined, "1")?;
    two.expect(
        "SELECT convert_from(lo_get(204), 'UTF8'), lo_unlink(204)",
        "two | 1",
    )?;
    two.expect(RETRY_ALL, "t | 1")?;

    // Both nodes write before each step of a join. A first attempt is canceled.
    one.exec("ALTER ROLE carl RENAME TO charles")?;
    prepare_holds(&cluster, three)?;
    hold_before(three, "subscribe")?;
    three.exec(&call(&cluster, 3, 1)?)?;
    await_hold(three, "subscribe")?;
    three.rejects("SELECT lo_put(102, 0, 'early')", &["25006"], &["joining"])?;
    one.rejects(SWITCH_ON, &["55000"], &["joins"])?;
    three.expect("SELECT ha.node_join_cancel()", "t")?;
    let remains = "SELECT (SELECT count(*) FROM pg_largeobject_metadata) + (SELECT count(*) FROM ha.large_object_chunks)
                        + (SELECT count(*) FROM ha.replication_set_tables)";
    three.expect(remains, "0")?;
    hold_before(three, "structure")?;
    three.exec(&call(&cluster, 3, 1)?)?;
    for (number, step) in ["structure", "catch up", "large objects", "subscribe", "release"]
        .iter()
        .enumerate()
    {
        hold_before(three, step)?;
        await_hold(three, step)?;
        for (node, object) in [(one, 202), (two, 203)] {
            let writes = format!("SELECT lo_from_bytea(0, '{step}'), lo_put({object}, {number}, '{number}')");
            node.exec(&writes)?;
        }
    }
    hold_before(three, "")?;
    wait_ready(three)?;
    three.exec("SELECT lo_from_bytea(0, 'three'), lo_put(103, 0, 'three')")?;
    agree(&cluster, &[1, 2, 3])?;
    let made = "SELECT count(*), count(DISTINCT oid::bigint % 16) FROM pg_largeobject_metadata WHERE oid BETWEEN 16384 AND 2147483647";
    three.expect(made, "11 | 3")?;

    // A repair undoes changes that stay on one node, because no subscription forwards their origin.
    let mut damage = two.session()?;
    damage.exec(
        "SELECT pg_replication_origin_create('damage'), pg_replication_origin_session_setup('damage')",
    )?;
    damage.exec("SELECT lo_put(103, 1500000, 'damage'), lo_unlink(105), lo_create(205)")?;
    drop(damage);
    let differing = "SELECT DISTINCT key ->> 'large_object' FROM ha.table_diff(node_name => 'n1') ORDER BY 1";
    two.expect(differing, "103\n105\n205")?;
    let repair =
        "SELECT count(*) FROM ha.table_repair('ha.large_object_chunks', source => 'n1', dry_run => false)";
    two.exec(repair)?;
    agree(&cluster, &[1, 2, 3])?;

    // Node 3 dies with changes that only node 1 has.
    pause(&cluster, two, "from_n3")?;
    three.exec("SELECT lo_unlink(104), lo_put(103, 2000000, 'last'), lo_from_bytea(0, 'last')")?;
    cluster.sync(3, 1)?;
    three.kill_server()?;
    two.exec("SELECT ha.node_part('n3', force => true)")?;
    agree(&cluster, &[1, 2])?;
    two.expect(made, "12 | 3")?;

    two.exec("SELECT ha.replicate_large_objects(false)")?;
    agree(&cluster, &[1, 2])?;
    one.expect(made, "12 | 3")?;
    one.expect("SELECT count(*) FROM ha.large_object_chunks", "0")
}

fn owners_tools(stage: &Stage) -> Result<()> {
    let setup = "CREATE ROLE app LOGIN; CREATE TABLE files (id int PRIMARY KEY, body oid); ALTER TABLE files OWNER TO app";
    let cluster = pair(stage, 2, setup)?;
    let (one, database) = (cluster.node(1)?, &cluster.database);
    one.exec(&format!("ALTER DATABASE {database} OWNER TO app"))?;
    one.exec(SWITCH_ON)?;
    let mut session = one.session()?;
    session.exec("SET ROLE app")?;
    session.exec("INSERT INTO files VALUES (1, lo_create(0)), (2, lo_create(0))")?;
    session.exec("DELETE FROM files WHERE id = 2")?;
    let dump = one.data().join("dump").to_string_lossy().into_owned();
    for (program, options) in [
        ("vacuumlo", &[][..]),
        ("vacuumdb", &["--analyze"]),
        ("vacuumdb", &["--full"]),
        ("reindexdb", &[]),
        ("clusterdb", &[]),
        ("pg_dump", &["--file", &dump]),
    ] {
        output(
            one.client(program)
                .env("PGUSER", "app")
                .args(options)
                .arg(database),
        )?;
    }
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT array_agg(id) FROM pg_largeobject_metadata m LEFT JOIN files ON body = m.oid",
        "{1}",
    )
}
