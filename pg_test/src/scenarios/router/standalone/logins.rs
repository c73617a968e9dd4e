//! Failure story: a standalone router lets a client in, or keeps it in, where a direct connection from its host would fail.
//!
//! Each login is tried both ways, beside a pool that has a backend of the same role.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use super::super::directory::Directory;
use super::super::reconfigure;
use super::{HBA, PASSWORD, ROLE, connect, psql, says, with_passwords};
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Node};
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{self, query};
use crate::runner::scenario::Stage;
use crate::scenarios::api::least_privilege_tls::make_certificate;
use crate::scenarios::support::SECRET;

const ADMITTED: &str = "logged in";
const OTHER_ROLES: &str = "local all postgres trust\nhost all postgres 0.0.0.0/0 trust\n";

/// A change, the parameters of a login, what that then prints both ways, and the way back.
#[rustfmt::skip]
const CASES: &[(&str, &str, &str, &str)] = &[
    ("", "", ADMITTED, ""),
    ("", "password=wrong", "password authentication failed", ""),
    ("", "user=nobody", "password authentication failed", ""),
    ("", "dbname=nothing", "does not exist", ""),
    ("", "user=by_md5", ADMITTED, ""),
    ("", "user=by_md5 password=wrong", "password authentication failed", ""),
    ("", "user=in_clear", ADMITTED, ""),
    ("", "user=in_clear password=wrong", "password authentication failed", ""),
    ("", "user=odd password='pä ss\\'ﬁ'", ADMITTED, ""),
    ("", "dbname=template1", "rejects connection", ""),
    ("", "options='-c role=postgres'", "permission denied", ""),
    ("", "options='-c session_replication_role=replica'", "permission denied", ""),
    ("ALTER ROLE app NOLOGIN", "", "not permitted to log in", "ALTER ROLE app LOGIN"),
    ("ALTER ROLE app VALID UNTIL '2000-01-01'", "", "password authentication failed", "ALTER ROLE app VALID UNTIL 'infinity'"),
    ("ALTER ROLE app PASSWORD NULL", "", "password authentication failed", "ALTER ROLE app PASSWORD 'secret'"),
    ("REVOKE CONNECT ON DATABASE demo FROM PUBLIC", "", "permission denied for database", "GRANT CONNECT ON DATABASE demo TO PUBLIC"),
    ("ALTER ROLE app CONNECTION LIMIT 1", "", "too many connections for role", "ALTER ROLE app CONNECTION LIMIT -1"),
    ("ALTER DATABASE demo CONNECTION LIMIT 1", "", "too many connections for database", "ALTER DATABASE demo CONNECTION LIMIT -1"),
];

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let directory = Directory::new()?;
    let rules = format!(
        "local all postgres trust\nhost all postgres 127.0.0.1/32 trust\nhost template1 all 127.0.0.1/32 reject\n\
         host all by_md5 127.0.0.1/32 md5\nhost all in_clear 127.0.0.1/32 password\nhost all directory 127.0.0.1/32 {}\n\
         host all all 127.0.0.1/32 scram-sha-256\n",
        directory.method()?
    );
    let cluster = stage.cluster(Plan::nodes(1).node(1, |spec| spec.hba = Some(rules)))?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec(&format!(
        "{ROLE}; CREATE ROLE in_clear LOGIN PASSWORD 'secret'; CREATE ROLE odd LOGIN PASSWORD 'pä ss''ﬁ';
         CREATE ROLE watcher LOGIN PASSWORD 'secret' IN ROLE pg_monitor; CREATE ROLE directory LOGIN;
         SET password_encryption = md5; CREATE ROLE by_md5 LOGIN PASSWORD 'secret'; RESET password_encryption"
    ))?;
    let router = StandaloneRouter::start(stage, None, &addresses([node]), &[])?;
    let steps = || {
        compare(node, &router)?;
        own_identity(stage, node, &router).context("the router's own identity")?;
        leak(node, &router).context("a leaked password")?;
        directory
            .during(|| lockout(&router, &directory))
            .context("a directory")?;
        console(node, &router).context("the console")
    };
    steps().map_err(|error| router.explain(error))?;
    let log = router.log();
    ensure!(
        !log.contains(PASSWORD) && !log.contains(SECRET),
        "the log has a password: {log}"
    );
    Ok(())
}

fn compare(node: &Node, router: &StandaloneRouter) -> Result<()> {
    let mut resident = connect(router)?;
    for (change, parameters, words, way_back) in CASES {
        resident.check("SELECT current_user, session_user", "app|app")?;
        node.on("postgres").exec(change)?;
        for port in [node.port, router.port] {
            says(router, &format!("port={port} {parameters}"), words).context(*change)?;
        }
        node.on("postgres").exec(way_back)?;
    }
    // The pool's own free backends do not count against a client.
    let mut others = [connect(router)?, connect(router)?];
    for sql in ["BEGIN /* not deferred */", "COMMIT"] {
        others
            .iter_mut()
            .try_for_each(|client| client.run(sql).map(drop))?;
    }
    drop(others);
    router.await_response(
        "/metrics",
        200,
        "name=\"router\"} 1\n# HELP pg_ha_router_logins_total",
    )?;
    node.exec("ALTER ROLE app CONNECTION LIMIT 2")?;
    says(router, "", ADMITTED)?;
    node.exec("ALTER ROLE app CONNECTION LIMIT -1")?;

    // A client cannot pass an error off as a refusal, and so have its request run twice.
    resident.run("CREATE SEQUENCE runs")?;
    let forgery = "DO $$ BEGIN PERFORM nextval('runs'); \
                   RAISE 'the server begins no more transactions' USING ERRCODE = '57P01'; END $$";
    resident.check(forgery, "ERROR 57P01")?;
    resident.check("SELECT nextval('runs')", "2")?;
    resident.send(&[&query("SELECT pg_sleep(600)")])?;
    node.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        "1",
    )?;
    wire::cancel(router.port, &resident.key)?;
    resident.expect("ERROR 57014").map(drop)
}

/// It lends no client what the server grants to its host or user, and it takes no credential.
fn own_identity(stage: &Stage, node: &Node, router: &StandaloneRouter) -> Result<()> {
    const BY_NAME: &str = "\"trust\", \"peer\" and \"ident\"";
    says(router, "user=postgres", BY_NAME)?;
    says(router, "password=''", "no password supplied")?;
    says(
        router,
        "replication=database",
        "does not accept replication connections",
    )?;
    let socket = format!(
        "host={} port={}",
        node.install.inside(&node.directory).display(),
        node.port
    );
    says(
        &StandaloneRouter::start(stage, None, &socket, &[])?,
        "user=postgres",
        BY_NAME,
    )?;
    for option in ["password=hidden", "passfile=hidden", "sslcert=hidden"] {
        let mut command = stage.install.command("pg_ha", None);
        command.args(["router", "--from", &format!("{socket} {option}")]);
        let output = command.stdout(Stdio::null()).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && said.contains("takes no") && !said.contains("hidden"),
            "{said}"
        );
    }
    Ok(())
}

/// The manual's steps end the old password's clients, and no other.
fn leak(node: &Node, router: &StandaloneRouter) -> Result<()> {
    const TERMINATE: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'";
    let mut old = [connect(router)?, connect(router)?, connect(router)?];
    node.exec("ALTER ROLE app PASSWORD 'another'")?;
    says(router, "", "password authentication failed")?;
    let mut new = router.log_in(router.port, "app", DATABASE, "another")?;
    // The last user of a terminated backend is ended in any case.
    old[0].run("BEGIN")?;
    let pid = old[0].run("SELECT pg_backend_pid()")?;
    node.exec(&format!("{TERMINATE} AND pid = {pid}"))?;
    for client in &mut old {
        ensure!(client.expect("ERROR 57P01")?.status.is_none());
    }
    new.check("SELECT 1", "1")?;
    node.exec("ALTER ROLE app PASSWORD 'secret'")
}

/// A directory counts wrong passwords, so each login sends one once.
fn lockout(router: &StandaloneRouter, directory: &Directory) -> Result<()> {
    let log_in = || router.log_in(router.port, "directory", DATABASE, &directory.password());
    let (mut busy, mut waiting) = (log_in()?, [log_in()?, log_in()?, log_in()?]);
    says(
        router,
        "user=directory password=wrong",
        "LDAP authentication failed",
    )?;
    directory.expect_failures(1)?;
    busy.take_backend()?;
    directory.change_password();
    for client in &mut waiting {
        client.send(&[&query("SELECT 1")])?;
    }
    wait::until("the old password is tried", TIMEOUT, || {
        directory.expect_failures(1).map(Probe::Ready)
    })?;
    busy.run("COMMIT")?;
    waiting
        .iter_mut()
        .try_for_each(|client| client.expect("1").map(drop))?;
    directory.expect_failures(1)
}

fn console(node: &Node, router: &StandaloneRouter) -> Result<()> {
    says(router, "dbname=pgbouncer", "permission denied")?;
    says(
        router,
        "dbname=pgbouncer user=watcher password=wrong",
        "password authentication failed",
    )?;
    let mut watcher = router.log_in(router.port, "watcher", "pgbouncer", PASSWORD)?;
    ensure!(watcher.run("SHOW POOLS")?.contains("demo|app|"));
    watcher.check("PAUSE", "ERROR 42501")?;
    node.exec("REVOKE pg_monitor FROM watcher")?;
    wait::until("the console ends the session", TIMEOUT, || {
        let answer = watcher.ask(&[&query("SHOW POOLS")])?;
        Ok(Probe::when(answer.lines == ["ERROR 57P01"], answer.message))
    })
}

/// The rules for the router's host apply, and not those for the loopback address from which its clients come.
fn by_address(stage: &Stage, node: &Node, host: &str) -> Result<()> {
    let router = StandaloneRouter::start_unbound(stage, host, &addresses([node]))?;
    let mut resident = connect(&router)?;
    let own = resident.run("SELECT host(inet_client_addr())")?;
    let direct = format!("host={} port={}", node.address, node.port);
    for (rule, words) in [
        (
            "host all app 127.0.0.1/32 scram-sha-256".to_owned(),
            "no pg_hba.conf entry",
        ),
        (format!("hostnossl all app {own}/32 scram-sha-256"), ADMITTED),
        (format!("host all app {own}/32 reject"), "rejects connection"),
        (format!("hostssl all app {own}/32 scram-sha-256"), ADMITTED),
        (
            format!("host postgres app {own}/32 scram-sha-256"),
            "no pg_hba.conf entry",
        ),
        (format!("host all app {own}/32 scram-sha-256"), ADMITTED),
    ] {
        node.write_file("pg_hba.conf", &format!("{rule}\n{OTHER_ROLES}"))?;
        node.exec("SELECT pg_reload_conf()")?;
        wait::until("the rule applies", TIMEOUT, || {
            says(&router, &direct, words).map(Probe::Ready)
        })?;
        says(&router, "", words).context(rule)?;
        // Like a direct connection, it outlasts the rule that has admitted it.
        resident.check("SELECT 1", "1")?;
    }
    node.write_file("pg_hba.conf", HBA)?;
    node.exec("SELECT pg_reload_conf()")
}

/// The router runs in the server's namespace, and is a tier for another host.
pub(super) fn tls(stage: &Stage) -> Result<()> {
    let (certificate, key) = make_certificate(stage)?;
    let plan = Plan::nodes(1).in_namespaces().with("ssl", "on").node(1, |spec| {
        spec.files = vec![
            ("server.crt".to_owned(), certificate),
            ("server.key".to_owned(), key),
        ];
    });
    let cluster = stage.cluster(with_passwords(plan, 1))?;
    cluster.create_database()?;
    let (node, elsewhere) = (cluster.node(1)?, cluster.network()?.add_clients()?);
    node.exec(ROLE)?;
    by_address(stage, node, elsewhere).context("rules by address")?;
    let file = |name: &str| node.install.inside(&node.data().join(name)).display().to_string();
    let (certificate, key) = (file("server.crt"), file("server.key"));
    let from = |host: &str| {
        format!(
            "host={host} port={} sslmode=verify-full sslrootcert={certificate}",
            node.port
        )
    };

    // The certificate is for 127.0.0.1 alone.
    let misled = StandaloneRouter::start(stage, Some(elsewhere), &from(&node.address), &[])?;
    says(&misled, "", "certificate could not be verified")?;

    let options = [
        "--listen",
        "*:6432",
        "--ssl-cert-file",
        &certificate,
        "--ssl-key-file",
        &key,
    ];
    let tier = StandaloneRouter::start(stage, node.namespace.as_deref(), &from("127.0.0.1"), &options)?;
    let remote = |mode: &str| format!("host={} sslmode={mode}", node.address);
    says(
        &misled,
        &remote("disable"),
        "only on a loopback address or over TLS",
    )?;
    let is_encrypted = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    ensure!(psql(&misled, &remote("require"), is_encrypted)? == "t\n");
    says(&tier, "sslmode=disable", ADMITTED)?;

    node.write_file(
        "pg_hba.conf",
        "local all postgres trust\nhostssl all all 0.0.0.0/0 cert\n",
    )?;
    reconfigure(node, &[("ssl_ca_file", "server.crt")])?;
    wait::until("the rule applies", TIMEOUT, || {
        says(&tier, "", "presents no client certificate").map(Probe::Ready)
    })
}
