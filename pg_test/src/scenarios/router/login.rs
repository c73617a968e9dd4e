//! Failure story: a pooler has a user list and rules of its own. A client that the server would reject gets a warm
//! backend, a changed password goes on working, or TLS and channel binding are weakened on the way.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::directory::{self, Directory};
use super::wire::{Wire, message, startup};
use super::{output, program, reconfigure, single};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::api::least_privilege_tls::make_certificate;
use crate::scenarios::support::{SECRET, no_secret_in_logs};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_login",
    "the router admits a client that pg_hba.conf or the roles reject, or the other way round",
    scenario,
)
.needs(&[Need::Openssl])];

/// As on Debian, the socket admits hardly anybody.
const HBA: &str = "local all postgres trust
local all holder trust
local all all peer
host all rejected 127.0.0.1/32 reject
hostssl all secure 127.0.0.1/32 scram-sha-256
hostssl all holder,stranger 127.0.0.1/32 cert map=certificates
hostnossl all plain 127.0.0.1/32 password
host all old 127.0.0.1/32 md5
host all directory 127.0.0.1/32 ident
host all +team,missing 127.0.0.1/32 scram-sha-256
host all postgres,trusted,ghost 127.0.0.1/32 trust
host all trusted 192.0.2.0/24 trust
";

fn scenario(stage: &Stage) -> Result<()> {
    let (certificate, key) = make_certificate(stage)?;
    let plan = Plan::nodes(1)
        .with("ssl", "on")
        .with("ssl_ca_file", "server.crt")
        .node(1, |spec| {
            spec.hba = Some(HBA.to_owned());
            spec.files = vec![
                ("server.crt".to_owned(), certificate),
                ("server.key".to_owned(), key),
                (
                    "pg_ident.conf".to_owned(),
                    "certificates \"pg_ha test\" holder\n".to_owned(),
                ),
            ];
        });
    let cluster = single(stage, plan)?;
    let node = cluster.node(1)?;
    let roles = [
        "rejected",
        "secure",
        "holder",
        "stranger",
        "plain",
        "directory",
        "app",
        "trusted",
        "unlisted",
    ];
    let create: String = roles
        .map(|role| format!("CREATE ROLE {role} LOGIN PASSWORD '{SECRET}';"))
        .concat();
    cluster.everywhere(&format!(
        "{create} CREATE ROLE team ROLE app; SET password_encryption = md5; \
         CREATE ROLE old LOGIN PASSWORD '{SECRET}'; RESET password_encryption"
    ))?;
    matrix(&cluster, node)?;
    direct_tls(&cluster, node)?;
    changes(&cluster, node)?;
    replaced_role(&cluster, node)?;
    bad_packets(&cluster, node)?;
    real_address(&cluster, node)?;
    directory(&cluster, node)?;
    certificates_alone(&cluster, node)?;
    no_secret_in_logs(&cluster)
}

/// "ok", or the server's message.
pub(super) fn login(cluster: &Cluster, node: &Node, port: u16, options: &str) -> Result<String> {
    let target = format!("port={port} password={SECRET} sslmode=disable {options}");
    let mut psql = program(cluster, node, "psql");
    let output = psql.args(["-XAtwc", "SELECT 'ok'", &target]).output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    Ok(text
        .lines()
        .next()
        .and_then(|line| line.rsplit("FATAL:  ").next())
        .unwrap_or_default()
        .to_owned())
}

/// The server and the router must both give this answer.
pub(super) fn both(cluster: &Cluster, node: &Node, options: &str, wanted: &str) -> Result<()> {
    let [direct, routed] = [node.port, node.router_port()].map(|port| login(cluster, node, port, options));
    let (direct, routed) = (direct?, routed?);
    ensure!(
        direct == routed && routed.contains(wanted),
        "{options}: direct {direct:?}, routed {routed:?}"
    );
    Ok(())
}

fn certificate_options(node: &Node) -> String {
    let data = node.install.inside(&node.data());
    format!(
        "sslmode=require sslcert={0}/server.crt sslkey={0}/server.key",
        data.display()
    )
}

/// A connection that begins with the TLS handshake. Only libpq 17 and later can make one.
fn direct_tls(cluster: &Cluster, node: &Node) -> Result<()> {
    let session = [
        startup(0, &[("user", "trusted"), ("database", &cluster.database)]),
        super::wire::query("SELECT 'dir' || 'ect'"),
        message(b'X', &[]),
    ];
    for (options, wanted) in [
        (&["-alpn", "h2,postgresql"][..], "direct"),
        (&["-alpn", "http/1.1"], "without ALPN"),
        (&[], "without ALPN"),
    ] {
        let mut client = Command::new("openssl")
            .args([
                "s_client",
                "-quiet",
                "-connect",
                &format!("127.0.0.1:{}", node.router_port()),
            ])
            .args(options)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let mut input = client.stdin.take().context("no input")?;
        // A refused client sends nothing, or the reset of its connection could overtake the error.
        if wanted == "direct" {
            input.write_all(&session[..2].concat())?;
            let last = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'trusted' AND query LIKE '%dir%' AND state = 'idle'";
            node.eventually(last, "1")?;
            node.eventually("SELECT state FROM ha.status_router_clients WHERE ssl", "idle")?;
            input.write_all(&session[2])?;
        }
        let seen = String::from_utf8_lossy(&client.wait_with_output()?.stdout).into_owned();
        ensure!(
            seen.contains(wanted) && seen.contains("08P01") != (wanted == "direct"),
            "{options:?}: {seen:?}"
        );
    }
    if node.install.major >= 17 {
        let direct = "sslmode=require sslnegotiation=direct";
        both(
            cluster,
            node,
            &format!("user=secure channel_binding=require {direct}"),
            "ok",
        )?;
        both(
            cluster,
            node,
            &format!("user=holder {} {direct}", certificate_options(node)),
            "ok",
        )?;
    }
    Ok(())
}

fn matrix(cluster: &Cluster, node: &Node) -> Result<()> {
    let certificate = certificate_options(node);
    for (options, wanted) in [
        ("user=app", "ok"),
        ("user=app password=wrong", "password authentication failed"),
        ("user=missing", "password authentication failed"),
        ("user=app dbname=nowhere", "does not exist"),
        (
            "user=app dbname=nowhere password=wrong",
            "password authentication failed",
        ),
        ("user=app dbname=template0", "not currently accepting"),
        ("user=app options=-cwork_mem=much", "invalid value"),
        ("user=app options=-clog_statement=none", "permission denied"),
        ("user=rejected", "rejects connection"),
        ("user=unlisted", "no pg_hba.conf entry"),
        ("user=secure sslmode=require channel_binding=require", "ok"),
        ("user=secure", "no pg_hba.conf entry"),
        ("user=plain", "ok"),
        ("user=plain password=wrong", "password authentication failed"),
        ("user=plain sslmode=require", "no pg_hba.conf entry"),
        ("user=old", "ok"),
        ("user=old password=wrong", "password authentication failed"),
        ("user=trusted", "ok"),
        ("user=ghost", "does not exist"),
        (&format!("user=holder {certificate}"), "ok"),
        (
            &format!("user=stranger {certificate}"),
            "certificate authentication failed",
        ),
        (
            "user=holder sslmode=require",
            "requires a valid client certificate",
        ),
    ] {
        both(cluster, node, options, wanted)?;
    }
    for (options, wanted) in [
        ("user=directory", "method \"ident\""),
        ("user=postgres replication=database", "replication"),
        ("user=app dbname=pgbouncer", "permission denied"),
    ] {
        let seen = login(cluster, node, node.router_port(), options)?;
        ensure!(seen.contains(wanted), "{options}: {seen}");
    }
    Ok(())
}

/// Each change bites at the next login, while a client keeps the pool warm.
fn changes(cluster: &Cluster, node: &Node) -> Result<()> {
    let database = &cluster.database;
    let target = format!(
        "host=127.0.0.1 port={} dbname={database} user=app password={SECRET}",
        node.router_port()
    );
    let mut warm = postgres::Client::connect(&target, postgres::NoTls)?;
    for (change, wanted, undo) in [
        (
            "ALTER ROLE app NOLOGIN",
            "not permitted to log in",
            "ALTER ROLE app LOGIN",
        ),
        (
            "ALTER ROLE app VALID UNTIL '2001-01-01'",
            "password authentication failed",
            "ALTER ROLE app VALID UNTIL 'infinity'",
        ),
        (
            "ALTER ROLE app CONNECTION LIMIT 1",
            "too many connections",
            "ALTER ROLE app CONNECTION LIMIT -1",
        ),
        (
            "REVOKE team FROM app",
            "no pg_hba.conf entry",
            "GRANT team TO app",
        ),
        (
            &format!("REVOKE CONNECT ON DATABASE {database} FROM PUBLIC"),
            "permission denied",
            &format!("GRANT CONNECT ON DATABASE {database} TO PUBLIC"),
        ),
        (
            "ALTER ROLE app PASSWORD 'new'",
            "password authentication failed",
            "SELECT",
        ),
    ] {
        warm.simple_query("SELECT")?;
        cluster.everywhere(change)?;
        both(cluster, node, "user=app", wanted)?;
        cluster.everywhere(undo)?;
    }
    both(cluster, node, "user=app password=new", "ok")?;

    // An edit counts from the reload on, and a file with an error changes nothing.
    let routed = || login(cluster, node, node.router_port(), "user=app password=new");
    node.write_file("pg_hba.conf", &format!("host all app 127.0.0.1/32 reject\n{HBA}"))?;
    ensure!(routed()? == "ok", "pg_hba.conf was read without a reload");
    reconfigure(node, &[])?;
    wait::until("the new rule applies", TIMEOUT, || {
        routed().map(|seen| Probe::when(seen.contains("rejects"), seen))
    })?;
    node.write_file("pg_hba.conf", &format!("{HBA}nonsense\n"))?;
    let since = node.log_position();
    reconfigure(node, &[])?;
    wait::until("the postmaster and the agent have read the file", TIMEOUT, || {
        let log = node.log_since(since)?;
        Ok(Probe::when(
            log.matches("invalid connection type").count() >= 2,
            log,
        ))
    })?;
    ensure!(
        routed()?.contains("rejects"),
        "an invalid pg_hba.conf changed the rules"
    );

    // The postmaster reads the rules even if the settings have an error.
    let settings = std::fs::read_to_string(node.data().join("postgresql.conf"))?;
    node.write_file("postgresql.conf", &format!("{settings}\nno_such_setting = 1\n"))?;
    node.write_file("pg_hba.conf", &HBA.replace("+team,", ""))?;
    node.exec("SELECT pg_reload_conf()")?;
    wait::until("the rule applies in spite of the settings", TIMEOUT, || {
        both(cluster, node, "user=app password=new", "no pg_hba.conf entry").map(Probe::Ready)
    })?;
    node.write_file("postgresql.conf", &settings)?;
    node.write_file("pg_hba.conf", HBA)
}

/// A new role with an old name does not get the old role's backends, or its clients.
fn replaced_role(cluster: &Cluster, node: &Node) -> Result<()> {
    let trusted = || Wire::connect(node.router_port(), "trusted", &cluster.database, &[]);
    let mut warm = trusted()?;
    warm.run("SELECT")?;
    cluster.everywhere("ALTER ROLE trusted RENAME TO former; CREATE ROLE trusted LOGIN")?;
    trusted()?.check("SELECT current_user", "trusted")?;
    warm.expect("ERROR 57P01").map(drop)
}

fn bad_packets(cluster: &Cluster, node: &Node) -> Result<()> {
    let app = startup(0, &[("user", "missing"), ("database", &cluster.database)]);
    let ssl_then_data = [&[0, 0, 0, 8, 4, 210, 22, 47][..], &app].concat();
    for (bytes, code) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], "08P01"),
        (&[0, 0, 0, 9, 0, 2, 0, 0, 0], "0A000"),
        (&[0, 0, 0, 10, 0, 3, 0, 0, b'a', 0], "08P01"),
        (&ssl_then_data, "08P01"),
        (&[&app[..], b"p\x3f\0\0\0"].concat(), "08P01"),
        (
            &[app.clone(), message(b'p', &[b"SCRAM-SHA-256\0\0\0\0\x03n,,"])].concat(),
            "08P01",
        ),
        (&[app.clone(), super::wire::query("SELECT 1")].concat(), "08P01"),
    ] {
        let mut wire = Wire::open(node.router_port())?;
        wire.send(&[bytes])?;
        ensure!(
            wire.expect(&format!("ERROR {code}"))?.status.is_none(),
            "the connection stays open"
        );
    }
    let mut newer = Wire::open(node.router_port())?;
    let answer = newer.ask(&[&startup(2, &[("user", "postgres")])])?;
    ensure!(
        answer.tags.starts_with('R') && newer.key.len() == 36,
        "protocol 3.2: {answer:?}"
    );
    Ok(())
}

/// A login behind a load balancer, and its error.
fn login_from(cluster: &Cluster, node: &Node, address: &str, user: &str) -> Result<(Wire, String)> {
    let mut wire = Wire::open(node.router_port())?;
    let header = format!("PROXY TCP4 {address} 127.0.0.1 4711 5432\r\n");
    let answer = wire.ask(&[
        header.as_bytes(),
        &startup(0, &[("user", user), ("database", &cluster.database)]),
    ])?;
    Ok((wire, answer.lines.concat()))
}

/// The server trusts its own address, which must not help a client from elsewhere.
fn real_address(cluster: &Cluster, node: &Node) -> Result<()> {
    let from = |address, user| login_from(cluster, node, address, user);
    ensure!(
        from("192.0.2.1", "trusted")?.1 == "ERROR 08P01",
        "a PROXY header was accepted from an unlisted address"
    );
    output(program(cluster, node, "psql").args(["-Xc", "SELECT"]))?;
    reconfigure(node, &[("ha.router_proxy_networks", "10.0.0.0/8, 127.0.0.1")])?;
    let mut remote = wait::until("the header is accepted", TIMEOUT, || {
        let (wire, error) = from("192.0.2.1", "trusted")?;
        Ok(if error.is_empty() {
            Probe::Ready(wire)
        } else {
            Probe::NotYet(error)
        })
    })?;
    let pid = remote.run("BEGIN; SELECT pg_backend_pid()")?;
    let mapped = format!(
        "SELECT host(client_addr::inet) || ':' || client_port FROM ha.status_router_clients WHERE backend_pid = {pid}"
    );
    ensure!(node.text(&mapped)? == "192.0.2.1:4711");
    remote.run("COMMIT")?;
    ensure!(
        from("198.51.100.1", "trusted")?.1 == "ERROR 28000",
        "a rejected address got a warm backend"
    );
    Ok(())
}

/// The server checks a password of the directory for each client, although its socket trusts the router.
fn directory(cluster: &Cluster, node: &Node) -> Result<()> {
    if !node
        .text("SELECT setting FROM pg_config WHERE name = 'CONFIGURE'")?
        .contains("--with-ldap")
    {
        return Ok(());
    }
    let directory = Directory::new()?;
    let method = directory.method()?;
    let rules = format!(
        "local all all trust\nhost all directory 127.0.0.1/32 {method}\nhost all trusted 192.0.2.0/24 {method}\n"
    );
    node.write_file("pg_hba.conf", &format!("{rules}{HBA}"))?;
    reconfigure(node, &[])?;
    // This role's rule for the router's own address is trust, so the server would check nothing.
    wait::until("a rule that the router cannot follow is refused", TIMEOUT, || {
        let error = login_from(cluster, node, "192.0.2.1", "trusted")?.1;
        Ok(Probe::when(error == "ERROR 28000", error))
    })?;
    reconfigure(node, &[("ha.router_proxy_networks", "")])?;
    directory.during(|| {
        wait::until("the directory admits a client", TIMEOUT, || {
            both(cluster, node, "user=directory", "ok").map(Probe::Ready)
        })?;
        both(
            cluster,
            node,
            "user=directory password=wrong",
            "LDAP authentication failed",
        )?;
        directory::changed_passwords(cluster, node, &directory)
    })
}

/// The doctor names a file exactly if the router cannot log in for its clients.
fn certificates_alone(cluster: &Cluster, node: &Node) -> Result<()> {
    const FOUND: &str =
        "SELECT coalesce(min(found), 'nothing') FROM ha.doctor() WHERE check_name = 'router: pg_hba.conf'";
    const RULES: &str = "local all postgres trust\nhostssl all all all cert map=certificates\n";
    // A pool without backends has to log in.
    let options = format!("user=holder dbname=postgres {}", certificate_options(node));
    node.expect(FOUND, "nothing")?;
    for (rules, answer, found) in [
        (
            RULES.to_owned(),
            "router could not connect",
            "clients of line 2 (cert) cannot log in through a router: no line admits this server's own router for them",
        ),
        (
            format!("host all holder 127.0.0.1/32 trust\n{RULES}"),
            "ok",
            "nothing",
        ),
    ] {
        node.write_file("pg_hba.conf", &rules)?;
        reconfigure(node, &[])?;
        wait::until(&format!("a login gets {answer:?}"), TIMEOUT, || {
            login(cluster, node, node.router_port(), &options)
                .map(|seen| Probe::when(seen.contains(answer), seen))
        })?;
        node.expect(FOUND, found)?;
    }
    Ok(())
}
