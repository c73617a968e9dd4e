//! Failure story: a load balancer sends writes to a standby, the health checks vanish while a server restarts, or trouble
//! in the HTTP server takes the database down.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::harness::cluster::Plan;
use crate::harness::install::run;
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, http, process};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::api::least_privilege_tls::make_certificate;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "http_roles",
        "the role checks name the wrong member, or fail while the old primary restarts",
        roles,
    )
    .full_only(),
    Scenario::new(
        "http_life_cycle",
        "a taken port, a crash of the router or a bad request disturbs the server",
        life_cycle,
    )
    .smoke(),
    Scenario::new(
        "http_access",
        "metrics are served without the password or without TLS, or role checks need the password",
        access,
    )
    .needs(&[Need::Openssl, Need::HttpTools])
    .full_only(),
];

/// The id of this node's process `pg_ha_router MODE`.
fn router_process(node: &Node, mode: &str) -> Option<u32> {
    let words = format!(
        "pg_ha_router {mode} {}.ha ",
        node.install.inside(&node.data()).display()
    );
    fs::read_dir("/proc")
        .ok()?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .find(|pid| process::title(*pid).contains(&words))
}

fn wait_router_gone(node: &Node) -> Result<()> {
    wait::until("the router and its keeper have exited", TIMEOUT, || {
        let left = ["serve", "keeper"].map(|mode| router_process(node, mode));
        Ok(Probe::when(left == [None, None], format!("{left:?}")))
    })
}

fn reload(node: &Node, settings: &[(&str, &str)]) -> Result<()> {
    node.configure(settings)?;
    node.on("postgres").exec("SELECT pg_reload_conf()")
}

fn roles(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3).with("ha.http", "on"))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    for (target, on_primary, on_standby) in [
        ("/primary", 200, 503),
        ("/replica?lag=16MB", 503, 200),
        ("/quorum", 503, 200),
        ("/async", 503, 503),
        ("/read-only", 200, 200),
        ("/readiness", 200, 200),
        ("/liveness", 200, 200),
    ] {
        http::wait_status(one, target, on_primary)?;
        http::wait_status(two, target, on_standby)?;
    }
    let bare = http::send(one.http_port(), b"OPTIONS / HTTP/1.0\r\n\r\n")?;
    ensure!(bare.status == 200 && bare.body.is_empty(), "{bare:?}");

    // The members' application names are secrets.
    let status = http::wait_for(one, "/patroni", |response| {
        let named = |name: &str| {
            response
                .body
                .contains(&format!("\"application_name\":\"{name}\""))
        };
        named("n2") && named("n3") && !response.body.contains("pg_ha_")
    })?
    .json()?;
    let identifier = one.text("SELECT system_identifier FROM pg_control_system()")?;
    ensure!(
        status["role"] == "primary" && status["database_system_identifier"] == identifier,
        "{status}"
    );
    ensure!(http::wait_status(two, "/config", 200)?.json()?["sync_policy"] == "quorum");

    three.exec("SELECT pg_wal_replay_pause()")?;
    one.exec("CREATE TABLE filler AS SELECT generate_series(1, 20000)")?;
    let lagging = http::wait_status(three, "/replica?lag=64kB", 503)?.json()?;
    ensure!(lagging["xlog"]["paused"] == true, "{lagging}");
    http::wait_status(three, "/replica", 200)?;
    three.exec("SELECT pg_wal_replay_resume()")?;
    http::wait_status(three, "/replica?lag=64kB", 200)?;

    one.exec("SELECT ha.node_set('n3', 'noloadbalance', 'on')")?;
    http::wait_status(three, "/replica", 503)?;
    http::wait_status(three, "/health?tag_noloadbalance=true", 200)?;

    // No request to the old primary fails while its server restarts, and it never claims the role beside its successor.
    let router = router_process(one, "serve");
    std::thread::scope(|scope| -> Result<()> {
        let switching = scope.spawn(|| group::switch_over(one, two));
        wait::until("the old primary is a replica", TIMEOUT, || {
            let new = http::get(two, "/primary")?.status;
            let (old, replica) = match (http::get(one, "/primary"), http::get(one, "/replica")) {
                (Ok(old), Ok(replica)) => (old.status, replica.status),
                (Err(error), _) | (_, Err(error)) => return Ok(Probe::Ready(Err(error))),
            };
            Ok(match (new, old, replica) {
                (200, 200, _) => Probe::Ready(Err(anyhow::anyhow!("two members answer as primary"))),
                (200, _, 200) => Probe::Ready(Ok(())),
                seen => Probe::NotYet(format!("{seen:?}")),
            })
        })??;
        switching.join().ok().context("the switchover panicked")?
    })?;
    ensure!(
        router.is_some() && router_process(one, "serve") == router,
        "the router was restarted"
    );

    // A member that has restarted hears from the others in any order.
    let members = http::wait_for(one, "/cluster", |response| {
        response.body.matches("\"streaming\"").count() == 2 && response.body.contains("\"leader\"")
    })?;
    let leader = &members.json()?["members"][1];
    let url = format!("http://127.0.0.1:{}/patroni", two.http_port());
    ensure!(
        leader["role"] == "leader" && leader["port"] == two.port && leader["api_url"] == url,
        "{leader}"
    );
    let history = http::wait_for(three, "/history", |response| response.body.contains("n2"))?.json()?;
    ensure!(history[0][0] == json!(1) && history[0][4] == "n2", "{history}");
    ensure!(
        http::wait_status(two, "/ui", 200)?
            .body
            .contains("<strong>n3</strong>")
    );

    // A router that has lost its own server learns of the next primary from the other members.
    group::wait_complete(&cluster)?;
    let agent = three.number("SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha router agent'")?;
    process::signal(three.pid()?, Signal::SIGSTOP);
    process::signal(u32::try_from(agent)?, Signal::SIGTERM);
    http::wait_status(three, "/health", 503)?;
    group::switch_over(two, one)?;
    http::wait_for(three, "/cluster", |response| {
        response
            .json()
            .is_ok_and(|cluster| cluster["members"][0]["role"] == "leader")
    })?;
    ensure!(http::get(three, "/liveness")?.status == 200);
    process::signal(three.pid()?, Signal::SIGCONT);
    http::wait_status(three, "/health", 200)?;
    Ok(())
}

fn life_cycle(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1))?;
    cluster.create_nodes()?;
    let node = cluster.node(1)?;
    let mut session = node.session()?;
    ensure!(
        router_process(node, "keeper").is_none(),
        "the router runs although it is off"
    );
    ensure!(node.number("SELECT count(*) FROM ha.status_router, ha.status_router_clients")? == 0);

    let taken = TcpListener::bind(("127.0.0.1", node.http_port()))?;
    reload(node, &[("ha.http", "on")])?;
    let finding =
        "SELECT ok, found LIKE '%Address already in use%' FROM ha.doctor() WHERE check_name = 'ha.http_port'";
    node.eventually(finding, "f | t")?;
    drop(taken);
    node.eventually(finding, "t | f")?;
    http::wait_status(node, "/primary", 200)?;
    ensure!(
        node.log_since(0)?
            .contains("pg_ha router: could not listen on 127.0.0.1")
    );

    bad_requests(node)?;

    process::signal(
        router_process(node, "serve").context("no router runs")?,
        Signal::SIGKILL,
    );
    wait::until("the crash is logged", TIMEOUT, || {
        Ok(Probe::when(
            node.log_since(0)?
                .contains("restarted after a failure: signal: 9"),
            node.log_tail(3),
        ))
    })?;
    http::wait_status(node, "/primary", 200)?;
    session.exec("SELECT 'the server was not reset'")?;

    // One service starts and another stops in the same process.
    let router = router_process(node, "serve");
    reload(node, &[("ha.http", "off"), ("ha.router", "transaction")])?;
    let ports = "SELECT string_agg(found, ', ') FROM ha.doctor() WHERE check_name LIKE 'ha.%port'";
    let open = [node.router_port(), node.router_read_port()].map(|port| format!("listening on port {port}"));
    node.eventually(ports, &open.join(", "))?;
    ensure!(http::get(node, "/health").is_err() && router_process(node, "serve") == router);

    reload(node, &[("ha.router", "off")])?;
    wait_router_gone(node)?;
    reload(node, &[("ha.http", "on")])?;
    http::wait_for(node, "/metrics", |response| {
        response.body.contains("pg_ha_server_write_transactions_total{")
    })?;
    node.stop(Stop::Fast)?;
    wait_router_gone(node)
}

fn bad_requests(node: &Node) -> Result<()> {
    let port = node.http_port();
    let oversized = format!("GET /metrics HTTP/1.1\r\nCookie: {}\r\n\r\n", "c".repeat(40_000));
    for (request, status, words) in [
        (&b"\x16\x03\x01\x02\x00"[..], 400, "not valid HTTP"),
        (oversized.as_bytes(), 431, "exceeds"),
        (
            b"POST /switchover HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}",
            405,
            "ha.switchover()",
        ),
        (b"GET /nothing HTTP/1.1\r\n\r\n", 503, "\"role\""),
    ] {
        let response = http::send(port, request)?;
        ensure!(
            response.status == status && response.body.contains(words),
            "{response:?}"
        );
    }
    // More unfinished requests than the server has room for.
    let mut slow = Vec::new();
    for _ in 0..80 {
        let mut client = TcpStream::connect(("127.0.0.1", port))?;
        client.write_all(b"GET /pri")?;
        slow.push(client);
    }
    ensure!(
        http::get(node, "/health")?.status == 200,
        "slow clients lock out health checks"
    );
    slow[0].set_read_timeout(Some(TIMEOUT))?;
    let ended = slow[0].read(&mut [0]);
    let was_reset = |error: &std::io::Error| error.kind() == std::io::ErrorKind::ConnectionReset;
    ensure!(
        ended.as_ref().map_or_else(was_reset, |length| *length == 0),
        "{ended:?}"
    );
    Ok(())
}

fn access(stage: &Stage) -> Result<()> {
    let (certificate, key) = make_certificate(stage)?;
    let plan = Plan::nodes(1)
        .with("ha.http", "on")
        .with("ha.http_ssl", "on")
        .with("ha.http_auth_file", "http_users")
        .node(1, |spec| {
            let files = [
                ("server.crt", certificate),
                ("server.key", key),
                ("http_users", "ann:pa:ss\n".to_owned()),
            ];
            spec.files = files.map(|(name, text)| (name.to_owned(), text)).to_vec();
        });
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    let node = cluster.node(1)?;
    let finding = "SELECT found FROM ha.doctor() WHERE check_name = 'ha.http_port'";
    node.eventually(finding, "\"ha.http_ssl\" is on, but \"ssl\" is off")?;
    ensure!(http::get(node, "/primary").is_err(), "it answers without TLS");

    reload(node, &[("ssl", "on")])?;
    node.eventually(finding, &format!("listening on port {}", node.http_port()))?;
    ensure!(http::get(node, "/primary").is_err(), "it answers without TLS");
    // The status, and the size of the body.
    let curl = |path: &str, credentials: &str| {
        run(Command::new("curl")
            .args([
                "--silent",
                "--show-error",
                "--noproxy",
                "*",
                "--output",
                "/dev/null",
                "--cacert",
            ])
            .arg(node.data().join("server.crt"))
            .args([
                "--write-out",
                "%{http_code} %{size_download}",
                "--user",
                credentials,
            ])
            .arg(format!("https://127.0.0.1:{}{path}", node.http_port())))
    };
    for path in ["/metrics", "/ui", "/patroni", "/cluster", "/history"] {
        ensure!(
            curl(path, "ann:pa")?.starts_with("401"),
            "{path} needs no password"
        );
        ensure!(
            curl(path, "ann:pa:ss")?.starts_with("200"),
            "{path} rejects the password"
        );
    }
    ensure!(
        curl("/health", ":")? == "200 0",
        "a role check needs the password, or shows the status without it"
    );

    fs::set_permissions(node.data().join("http_users"), fs::Permissions::from_mode(0o644))?;
    ensure!(
        curl("/metrics", "ann:pa:ss")?.starts_with("500"),
        "a file that all can read is used"
    );
    let unusable = format!("SELECT ({finding}) LIKE '%is accessible to all users'");
    reload(node, &[])?;
    node.eventually(&unusable, "t")?;

    // A client that sends nothing is disconnected.
    let mut silent = TcpStream::connect(("127.0.0.1", node.http_port()))?;
    silent.set_read_timeout(Some(TIMEOUT))?;
    ensure!(silent.read(&mut [0])? == 0);
    Ok(())
}
