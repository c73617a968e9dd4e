//! Failure story: an example of `docs/connect.md` does not work as it is printed, or its driver loses a connection with a
//! database host.
//!
//! Each client inserts numbered rows, in turn within a block and outside one, and never repeats a number. It prints
//! `connected`, `ok NUMBER` or `error SQLSTATE`, until the file `stop` exists.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use testkit::application;

use super::super::output;
use super::losses::Loss;
use super::trio;
use crate::faults::in_namespace;
use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{JDBC_DRIVER, Stage};

const PAGE: &str = include_str!("../../../../../docs/connect.md");

const DJANGO: &str = r#"
import contextlib, itertools, os, time, django
from django.conf import settings
from django.db import Error, connection, transaction
from django.db.backends.signals import connection_created
EXAMPLE
settings.configure(DATABASES=DATABASES)
django.setup()
connection_created.connect(lambda **_: print("connected"), weak=False)
for number in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count()):
    # As at the start of a request, with its health check.
    connection.close_if_unusable_or_obsolete()
    try:
        with transaction.atomic() if number % 2 else contextlib.nullcontext():
            connection.cursor().execute("INSERT INTO orders VALUES ('django', %s)", [number])
        print("ok", number)
    except Error as error:
        print("error", getattr(error.__cause__, "sqlstate", None))
    time.sleep(0.005)
"#;

const PSYCOPG: &str = r#"
import contextlib, itertools, os, time, psycopg
connection = psycopg.connect("EXAMPLE", autocommit=True)
print("connected")
for number in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count()):
    try:
        with connection.transaction() if number % 2 else contextlib.nullcontext():
            connection.execute("INSERT INTO orders VALUES ('psycopg', %s)", [number])
        print("ok", number)
    except psycopg.Error as error:
        print("error", error.sqlstate)
    time.sleep(0.005)
"#;

const NODE: &str = r#"
import fs from 'node:fs'
import pg from 'pg'
EXAMPLE
pool.on('connect', () => console.log('connected'))
for (let number = 0; !fs.existsSync('stop'); number++) {
  const client = await pool.connect()
  try {
    if (number % 2) await client.query('BEGIN')
    await client.query("INSERT INTO orders VALUES ('node', $1)", [number])
    if (number % 2) await client.query('COMMIT')
    console.log('ok ' + number)
  } catch (error) {
    console.log('error ' + error.code)
    await client.query('ROLLBACK')
  }
  client.release()
  await new Promise((resolve) => setTimeout(resolve, 5))
}
await pool.end()
"#;

/// Loses the connection of a client from `pool.connect()`, while that runs no query.
const NODE_LOSS: &str = r"
import pg from 'pg'
EXAMPLE
const client = await pool.connect()
await client.query('BEGIN')
const { rows } = await client.query('SELECT pg_backend_pid() AS pid')
const ended = new Promise((resolve) => client.on('end', resolve))
await pool.query('SELECT pg_terminate_backend($1)', [rows[0].pid])
await ended
client.release(true)
await pool.query('SELECT 1')
await pool.end()
";

const JDBC: &str = r#"
import java.sql.*;
public class Client {
    public static void main(String[] none) throws Exception {
        Connection connection = DriverManager.getConnection("EXAMPLE");
        System.out.println("connected");
        PreparedStatement insert = connection.prepareStatement("INSERT INTO orders VALUES ('jdbc', ?)");
        for (int number = 0; !new java.io.File("stop").exists(); number++) {
            connection.setAutoCommit(number % 2 == 0);
            try {
                insert.setInt(1, number);
                insert.executeUpdate();
                if (number % 2 == 1) connection.commit();
                System.out.println("ok " + number);
            } catch (SQLException error) {
                System.out.println("error " + error.getSQLState());
                if (number % 2 == 1) connection.rollback();
            }
            Thread.sleep(5);
        }
    }
}
"#;

/// The first code block below a heading of the page.
fn example(heading: &str) -> Result<&'static str> {
    let section = PAGE.split_once(&format!("\n### {heading}")).map(|(_, rest)| rest);
    let block = section.and_then(|rest| rest.split("```").nth(1)?.split_once('\n'));
    Ok(block
        .with_context(|| format!("the page has no example for {heading}"))?
        .1
        .trim_end())
}

struct Client {
    name: &'static str,
    child: Child,
    output: PathBuf,
    _registration: Registration,
}

impl Client {
    fn lines(&self, start: &str) -> Result<Vec<String>> {
        let text = fs::read_to_string(&self.output)?;
        Ok(text
            .lines()
            .filter_map(|line| line.strip_prefix(start))
            .map(str::to_owned)
            .collect())
    }

    fn await_progress(&self) -> Result<()> {
        let before = self.lines("ok ")?.len();
        wait::until(&format!("{} goes on", self.name), TIMEOUT, || {
            let errors = testkit::command::tail(&self.output.with_extension("errors"), 10);
            Ok(Probe::when(self.lines("ok ")?.len() > before + 20, errors))
        })
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn start_clients(stage: &Stage, directory: &Path, host: &str) -> Result<Vec<Client>> {
    let passwords = directory.join("pgpass");
    fs::write(&passwords, "*:6432:*:shop:secret\n")?;
    fs::set_permissions(&passwords, fs::Permissions::from_mode(0o600))?;
    application::install_node_packages(directory)?;
    let python = application::django()?;
    let mut java = Command::new("java");
    java.args(["-cp", JDBC_DRIVER]);
    let mut clients = Vec::new();
    for (name, heading, source, file, mut command) in [
        (
            "django",
            "Django",
            DJANGO,
            "django_client.py",
            Command::new(&python),
        ),
        (
            "psycopg",
            "psql, psycopg",
            PSYCOPG,
            "psycopg_client.py",
            Command::new(&python),
        ),
        (
            "node",
            "node-postgres",
            NODE,
            "client.mjs",
            application::node_program("node"),
        ),
        ("jdbc", "JDBC", JDBC, "Client.java", java),
    ] {
        fs::write(directory.join(file), source.replace("EXAMPLE", example(heading)?))?;
        let output = directory.join(name).with_extension("output");
        command
            .arg(file)
            .current_dir(directory)
            .env("PGPASSFILE", &passwords)
            .env("PYTHONUNBUFFERED", "1");
        command
            .stdout(File::create(&output)?)
            .stderr(File::create(output.with_extension("errors"))?);
        let child = in_namespace(host, || Ok(command.spawn()?))?;
        clients.push(Client {
            name,
            _registration: cleanup::register(stage.name, Resource::Process(child.id())),
            child,
            output,
        });
    }
    Ok(clients)
}

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan.in_namespaces().with("ha.router_retry", "on"))?;
    let first = cluster.node(1)?;
    first.exec("CREATE ROLE shop LOGIN PASSWORD 'secret'")?;
    first.exec("CREATE DATABASE shop OWNER shop")?;
    first
        .on("shop")
        .exec("CREATE TABLE orders (client text, number int); ALTER TABLE orders OWNER TO shop")?;
    let host = cluster.network()?.add_clients()?;
    let router = StandaloneRouter::start_unbound(stage, host, &addresses(&cluster.nodes))?;
    let directory = stage.install.base.join(stage.name).join("application");
    fs::create_dir_all(&directory)?;
    let mut clients = start_clients(stage, &directory, host)?;
    exercise(&cluster, &clients).map_err(|error| router.explain(error))?;

    fs::write(directory.join("stop"), "")?;
    let primary = group::primary(&cluster)?.on("shop");
    for client in &mut clients {
        let (name, status) = (client.name, client.child.wait()?);
        let (errors, connections) = (client.lines("error ")?, client.lines("connected")?.len());
        let is_clean = status.success() && connections == 1 && errors.iter().all(|state| state == "40001");
        ensure!(
            is_clean,
            "{name}: {status}, {connections} connections, errors {errors:?}"
        );
        let stored = format!(
            "SELECT string_agg(number::text, ' ' ORDER BY number) FROM orders WHERE client = '{name}'"
        );
        let acknowledged = client.lines("ok ")?;
        ensure_rows!(
            primary.text(&stored)? == acknowledged.join(" "),
            "{name} has other rows than were acknowledged"
        );
        stage.measured(format!(
            "{name}: {} rows, {} times 40001",
            acknowledged.len(),
            errors.len()
        ));
    }
    fs::write(
        directory.join("loss.mjs"),
        NODE_LOSS.replace("EXAMPLE", example("node-postgres")?),
    )?;
    let mut node = application::node_program("node");
    node.arg("loss.mjs")
        .current_dir(&directory)
        .env("PGPASSFILE", directory.join("pgpass"));
    in_namespace(host, || output(&mut node).map(drop)).context("node-postgres loses a connection")
}

fn exercise(cluster: &Cluster, clients: &[Client]) -> Result<()> {
    let await_progress = || clients.iter().try_for_each(Client::await_progress);
    await_progress()?;
    group::switch_over(cluster.node(1)?, cluster.node(2)?)?;
    group::wait_complete(cluster)?;
    await_progress()?;
    for client in clients {
        let errors = client.lines("error ")?;
        ensure!(
            errors.is_empty(),
            "the switchover has given {} the errors {errors:?}",
            client.name
        );
    }
    for loss in [Loss::Killed, Loss::Silent] {
        loss.inflict(cluster, group::primary(cluster)?, |_| await_progress())?;
    }
    await_progress()
}
