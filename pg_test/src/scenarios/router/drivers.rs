//! Failure story: a driver's own habits (automatic prepared statements, DEALLOCATE, pipelines, cursors) break in
//! transaction mode, or a monitoring tool for PgBouncer cannot read the console.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use super::{connect, output, single};
use crate::harness::cluster::Plan;
use crate::harness::node::free_port;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{JDBC_DRIVER, Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_drivers",
    "psycopg, the JDBC driver or the exporter for PgBouncer does not work through the router",
    scenario,
)
.needs(&[Need::Drivers])
.full_only()];

const PSYCOPG: &str = r#"
import sys, psycopg
a, b = (psycopg.connect(sys.argv[1], autocommit=True, prepare_threshold=0) for _ in range(2))
a.prepared_max = 3
a.execute("CREATE TABLE py (n int)")
a.execute("SET TimeZone = 'Asia/Tokyo'")
for n in range(30):
    for c in (a, b):
        assert c.execute(f"SELECT %s + {n % 7}", [n]).fetchone() == (n + n % 7,)
with a.pipeline():
    a.cursor().executemany("INSERT INTO py VALUES (%s)", [[n] for n in range(100)])
with b.cursor().copy("COPY py FROM STDIN") as copy:
    copy.write_row([1])
with a.transaction(force_rollback=True):
    a.execute("DELETE FROM py")
with b.cursor("held", withhold=True) as cursor:
    cursor.execute("TABLE py")
    assert a.execute("SHOW TimeZone").fetchone() == ("Asia/Tokyo",)
    print(len(cursor.fetchall()), "rows")
"#;

const JDBC: &str = r#"
import java.sql.*;
public class Check {
    public static void main(String[] url) throws Exception {
        try (Connection a = DriverManager.getConnection(url[0]); Connection b = DriverManager.getConnection(url[0])) {
            a.createStatement().execute("CREATE TABLE java (n int)");
            PreparedStatement insert = a.prepareStatement("INSERT INTO java VALUES (?)");
            PreparedStatement select = b.prepareStatement("SELECT * FROM java");
            a.setAutoCommit(false);
            for (int round = 0; round < 20; round++) {
                for (int n = 0; n < 10; n++) { insert.setInt(1, n); insert.addBatch(); }
                insert.executeBatch();
                if (round == 12) a.createStatement().execute("ALTER TABLE java ADD m int");
                a.commit();
                select.executeQuery().close();
            }
            b.setAutoCommit(false);
            select.setFetchSize(7);
            int count = 0;
            for (ResultSet rows = select.executeQuery(); rows.next();) count++;
            System.out.println(count + " rows");
        }
    }
}
"#;

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = single(stage, Plan::nodes(1).with("ha.router_pool_size", "1"))?;
    let node = cluster.node(1)?;
    let address = format!("127.0.0.1:{}", node.router_port());
    let url = format!("postgresql://{address}/{}?user=postgres", cluster.database);
    let seen = output(Command::new("/usr/bin/python3").args(["-c", PSYCOPG, &url]))?;
    ensure!(seen == "101 rows\n", "psycopg: {seen}");
    let source = node.directory.join("Check.java");
    fs::write(&source, JDBC)?;
    let seen = output(
        Command::new("java")
            .args(["-cp", JDBC_DRIVER])
            .arg(&source)
            .arg(format!("jdbc:{url}")),
    )?;
    ensure!(seen.ends_with("200 rows\n"), "JDBC: {seen}");

    let (_client, port) = (connect(&cluster, node)?, free_port()?);
    let mut exporter = Command::new("prometheus-pgbouncer-exporter")
        .args([
            "--host",
            "127.0.0.1",
            "--port",
            &port.to_string(),
            "--pgbouncer-user",
            "postgres",
        ])
        .args([
            "--pgbouncer-host",
            "127.0.0.1",
            "--pgbouncer-port",
            &node.router_port().to_string(),
        ])
        .stderr(Stdio::null())
        .spawn()?;
    let result = wait::until("the exporter reports the pool", TIMEOUT, || {
        let (mut stream, mut metrics) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut metrics)?;
        let has = |name: &str| {
            metrics
                .lines()
                .any(|line| line.starts_with(name) && line.contains(&cluster.database))
        };
        Ok(Probe::when(
            [
                "pgbouncer_active_clients",
                "pgbouncer_requests_total",
                "pgbouncer_pool_size",
            ]
            .into_iter()
            .all(has),
            &*metrics,
        ))
    });
    exporter.kill()?;
    exporter.wait()?;
    result
}
