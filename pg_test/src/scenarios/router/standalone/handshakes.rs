//! Failure story: libpq connects to a server, and the router does not; or the router accepts a server that libpq refuses.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;

use super::super::unconfirmed::await_waiting;
use super::front::Front;
use super::{PASSWORD, ROLE, connect, psql, with_passwords};
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Node};
use crate::harness::standalone_router::StandaloneRouter;
use crate::harness::wire::{self, query};
use crate::runner::scenario::Stage;

const BOUND: &str = "channel_binding=require sslmode=require";
const ADMITTED: &str = "logged in";
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
const GSS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];

/// Options beside the address 127.0.0.1, and whether libpq connects with them. `$` is the server's certificate, and `%` another.
#[rustfmt::skip]
const CASES: [(&str, bool); 12] = [
    (BOUND, true),
    // The address is only in the common name.
    ("host=127.0.0.1 sslmode=verify-full sslrootcert=$", true),
    ("host=db_1.internal sslmode=verify-full sslrootcert=$", true),
    ("host=db1.example.com sslmode=verify-full sslrootcert=$", false),
    ("host=db1.example.com sslmode=verify-ca sslrootcert=$ sslcrl=/nowhere/root.crl", true),
    ("host=db1.example.com sslmode=verify-ca sslrootcert=$ sslcrldir=/nowhere", false),
    ("sslmode=require sslrootcert=/nowhere/root.crt", true),
    ("sslmode=require sslrootcert=%", false),
    // The second attempt is without TLS.
    ("sslmode=prefer sslrootcert=%", true),
    ("sslmode=require ssl_max_protocol_version=TLSv1.2", true),
    ("sslmode=require sslsni=0 gssencmode=disable keepalives_idle=30", true),
    ("sslmode=allow", true),
];

/// A certificate that is signed with RSASSA-PSS, and its key.
fn make_certificate(stage: &Stage, subject: &str) -> Result<(String, String)> {
    let key = stage.install.base.join(format!("{}.key", stage.name));
    let mut openssl = Command::new("openssl");
    openssl.args([
        "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-sha384",
    ]);
    openssl.args(["-sigopt", "rsa_padding_mode:pss", "-subj", subject]);
    openssl.args([
        "-addext",
        "subjectAltName=DNS:*.internal,DNS:db*.example.com",
        "-keyout",
    ]);
    let certificate = trimmed_output(openssl.arg(&key))?;
    Ok((certificate, fs::read_to_string(key)?))
}

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let (certificate, key) = make_certificate(stage, "/CN=127.0.0.1")?;
    let (other, _) = make_certificate(stage, "/CN=other")?;
    let plan = Plan::nodes(1).with("ssl", "on").with("ha.router", "transaction");
    let plan = plan.node(1, |spec| {
        spec.files = vec![
            ("server.crt".to_owned(), certificate),
            ("server.key".to_owned(), key),
            ("other.crt".to_owned(), other),
        ];
    });
    let cluster = stage.cluster(with_passwords(plan, 1))?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec(ROLE)?;
    let file = |name: &str| node.install.inside(&node.data().join(name)).display().to_string();
    for (options, connects) in CASES {
        let options = options
            .replace('$', &file("server.crt"))
            .replace('%', &file("other.crt"));
        compare(stage, node, &options, connects).context(options)?;
    }
    super::super::await_router(node)?;
    ensure!(
        logs_in(node, &format!("port={} {BOUND}", node.router_port()))?,
        "a member's router offers no channel binding"
    );
    behind_a_proxy(stage, node)
}

fn logs_in(node: &Node, parameters: &str) -> Result<bool> {
    let login = format!("hostaddr=127.0.0.1 dbname={DATABASE} user=app password={PASSWORD} {parameters}");
    let mut psql = node.client("psql");
    Ok(psql
        .args(["-Xw", "-d", &login, "-c", "SELECT"])
        .output()?
        .status
        .success())
}

fn compare(stage: &Stage, node: &Node, options: &str, connects: bool) -> Result<()> {
    let from = format!("hostaddr=127.0.0.1 port={} {options}", node.port);
    ensure!(logs_in(node, &from)? == connects, "libpq does otherwise");
    let router = StandaloneRouter::start(stage, None, &from, &[])?;
    let seen = psql(&router, "connect_timeout=20", &format!("SELECT '{ADMITTED}'"))?;
    let wanted = if connects {
        ADMITTED
    } else {
        "could not be verified"
    };
    ensure!(seen.contains(wanted), "the router's client gets: {seen}");
    Ok(())
}

/// Such a proxy finds the server by the name in the handshake, also for a cancel request.
fn behind_a_proxy(stage: &Stage, node: &Node) -> Result<()> {
    const NAME: &str = "db1.internal";
    let front = Front::start(node.port)?;
    let from = format!(
        "host={NAME} hostaddr=127.0.0.1 port={} sslmode=require",
        front.port
    );
    let router = StandaloneRouter::start(stage, None, &from, &[])?;
    let mut client = connect(&router)?;
    client.send(&[&query("SELECT pg_sleep(600)")])?;
    await_waiting(node, "PgSleep", 1)?;
    wire::cancel(router.port, &client.key)?;
    client.expect("ERROR 57014")?;
    let mut connections = front.sent();
    connections.retain(|sent| !GSS_REQUEST.starts_with(sent) && *sent != SSL_REQUEST);
    ensure!(connections.len() >= 3, "the router has gone around the proxy");
    for sent in connections {
        let has = |text: &str| sent.windows(text.len()).any(|part| part == text.as_bytes());
        ensure!(
            sent.starts_with(&SSL_REQUEST) && has(NAME) && has("\npostgresql"),
            "a connection lacks the server's or the protocol's name: {}",
            sent.escape_ascii()
        );
    }
    Ok(())
}
