//! Failure story: in transaction mode a session's state is lost when its backend changes, or reaches the next client
//! of that backend.

use anyhow::{Context, Result, ensure};

use super::wire::{SYNC, Wire, execute, message, parse, query};
use super::{connect, single};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_session",
    "settings, prepared statements, locks or temporary tables are lost in a pool, or reach another client",
    scenario,
)
.smoke()];

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = single(stage, Plan::nodes(1).with("ha.router_pool_size", "1"))?;
    let node = cluster.node(1)?;
    cluster.everywhere(
        "CREATE ROLE app LOGIN; CREATE ROLE other ROLE app; CREATE TABLE t (a int);
         CREATE TABLE numbered (id int GENERATED ALWAYS AS IDENTITY);
         CREATE FUNCTION run(text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN EXECUTE $1; RETURN 1; END $$;
         CREATE FUNCTION privileged() RETURNS int SECURITY DEFINER LANGUAGE plpgsql
             AS $$ BEGIN SET deadlock_timeout = '7s'; RETURN 1; END $$",
    )?;
    settings(stage, &cluster, node).context("settings")?;
    commands(&cluster, node).context("the router's commands")?;
    statements(&cluster, node).context("prepared statements")?;
    pins(&cluster, node).context("pins")?;
    streams(&cluster, node).context("COPY and large messages")
}

fn settings(stage: &Stage, cluster: &Cluster, node: &Node) -> Result<()> {
    const READ: &str = "SELECT current_setting('app.tenant'), current_setting('work_mem'), current_user";
    let app = |more: &[(&str, &str)]| Wire::connect(node.router_port(), "app", &cluster.database, more);
    let mut clients = Vec::new();
    for number in 0..50 {
        let options = format!("-c app.tenant=start{number} -c work_mem={}MB", number + 5);
        clients.push((app(&[("options", &options)])?, format!("start{number}"), "app"));
    }
    for round in 0..600 {
        let number = stage.random(0..50) as usize;
        let (client, tenant, role) = &mut clients[number];
        let new = format!("é */ ,;={round}");
        let (statement, next) = match stage.random(0..8) {
            0 => (format!("SET app.tenant = '{new}'"), new),
            1 => (format!("SELECT set_config('app.tenant', '{new}', false)"), new),
            2 => (format!("SELECT run($$SET app.tenant = '{new}'$$)"), new),
            3 => (
                format!("BEGIN; SET app.tenant = '{new}'; ROLLBACK"),
                tenant.clone(),
            ),
            4 => (
                format!("BEGIN; SET LOCAL app.tenant = '{new}'; COMMIT"),
                tenant.clone(),
            ),
            5 => ("RESET ALL".to_owned(), format!("start{number}")),
            6 => {
                *role = "other";
                ("SET ROLE other".to_owned(), tenant.clone())
            }
            _ => {
                *role = "app";
                ("DISCARD ALL".to_owned(), format!("start{number}"))
            }
        };
        client.run(&statement)?;
        *tenant = next;
        let number = stage.random(0..50) as usize;
        let (client, tenant, role) = &mut clients[number];
        client.check(READ, &format!("{tenant}|{}MB|{role}", number + 5))?;
    }
    let mut plain = app(&[])?;
    plain.check(READ, "|4MB|app")?;
    app(&[("role", "other"), ("DateStyle", "German")])?
        .check("SELECT current_user, date '2001-02-03'", "other|03.02.2001")?;
    plain.check("SELECT current_user, date '2001-02-03'", "app|2001-02-03")?;

    for option in ["-c ignore_system_indexes=on", "-c log_disconnections=on"] {
        let refusal = app(&[("options", option)]).err().context(option)?;
        ensure!(refusal.to_string().contains("ERROR 55P02"), "{refusal}");
        plain.check("SHOW ignore_system_indexes", "off")?;
    }

    let (mut first, mut second) = (connect(cluster, node)?, connect(cluster, node)?);
    first.run("SET deadlock_timeout = '3s'; SET SESSION AUTHORIZATION app; SET ROLE other")?;
    const IDENTITY: &str = "SELECT session_user, current_user, current_setting('deadlock_timeout')";
    second.check(IDENTITY, "postgres|postgres|1s")?;
    first.check(IDENTITY, "app|other|3s")?;
    if node.number("SELECT count(*) FROM pg_available_extensions WHERE name = 'pg_trgm'")? == 1 {
        cluster.everywhere("CREATE EXTENSION pg_trgm")?;
        second.run("SELECT set_limit(0.5)")?;
        first.check("SELECT show_limit()", "0.3")?;
        second.check("SELECT show_limit()", "0.5")?;
    }
    let mut third = connect(cluster, node)?;
    for statement in [
        "INSERT INTO numbered DEFAULT VALUES",
        "SELECT nextval('numbered_id_seq')",
    ] {
        second.run(statement)?;
        second.check("SELECT lastval() > 0", "t")?;
        third.check("SELECT lastval()", "ERROR 55000")?;
    }

    // A client whose state cannot be restored must not run in another's.
    cluster.everywhere("REVOKE other FROM app")?;
    let mut lost = app(&[])?;
    cluster.everywhere("GRANT other TO app; GRANT INSERT ON t TO app")?;
    lost.run("SET ROLE other")?;
    plain.run("SELECT")?;
    cluster.everywhere("REVOKE other FROM app")?;
    ensure!(
        lost.check("INSERT INTO t VALUES (1)", "ERROR 42501")?
            .status
            .is_none()
    );
    second.check("SELECT count(*) FROM t", "0").map(drop)
}

/// The orders of a router that is too old are refused. A client that sends them changes nothing for the others.
fn commands(cluster: &Cluster, node: &Node) -> Result<()> {
    const ADOPT: &str = "DISCARD SEQUENCES /*pg_ha adopt ;*/";
    const SET: &str = "SET work_mem = '10MB'";
    let app = |port, more: &[(&str, &str)]| Wire::connect(port, "app", &cluster.database, more);
    let mut other = app(node.router_port(), &[])?;
    for is_block in [true, false] {
        let mut client = app(node.router_port(), &[("work_mem", "9MB")])?;
        let answer = if is_block {
            client.run(&format!("BEGIN; {SET}"))?;
            client.ask(&[&query(ADOPT)])?
        } else {
            let batch = [SET, ADOPT, "SELECT 1 / 0"].map(|text| [parse("", text), execute("")].concat());
            client.ask(&[&batch.concat(), SYNC])?
        };
        ensure!(
            !answer.lines.iter().any(|line| line == "ERROR 55000"),
            "a client's text was taken for a router's command: {answer:?}"
        );
        drop(client);
        other.check("SHOW work_mem", "4MB")?;
    }
    let unnamed = app(node.port, &[("ha.router_backend", "1")]);
    ensure!(
        unnamed.is_err(),
        "a router that names no version has got a backend"
    );
    // The pool's reads would wait for the position in this report.
    let mut backend = app(
        node.port,
        &[
            ("ha.router_backend", "1"),
            ("pg_ha.client_version", env!("CARGO_PKG_VERSION")),
        ],
    )?;
    let carrier = b"pg_ha_router_directive\0DISCARD SEQUENCES /*pg_ha directive*/\0\0\x06";
    backend.send(&[&message(b'P', &[carrier, b"await ffffffffffffffff  "]), SYNC])?;
    let report = loop {
        if let (b'S', body) = backend.receive()?.context("the connection ended")? {
            break String::from_utf8(body)?;
        }
    };
    ensure!(
        report.starts_with("ha.router\0") && !report.contains("ffffffffffffffff"),
        "{report}"
    );
    Ok(())
}

fn statements(cluster: &Cluster, node: &Node) -> Result<()> {
    let (mut a, mut b) = (connect(cluster, node)?, connect(cluster, node)?);
    a.check_batch(&[&parse("s", "SELECT 'a'")], "1Z", "")?;
    b.check_batch(&[&execute("s")], "EZ", "ERROR 26000")?;
    b.check_batch(&[&parse("s", "SELECT 'b'"), &execute("s")], "12DCZ", "b")?;
    a.check_batch(&[&message(b'D', &[b"Ss\0"]), &execute("s")], "tT2DCZ", "a")?;
    b.run("DEALLOCATE ALL")?;
    b.check_batch(&[&execute("s")], "EZ", "ERROR 26000")?;
    a.check_batch(&[&execute("s")], "2DCZ", "a")?;
    b.run("SELECT run('DEALLOCATE ALL')")?;
    a.check_batch(&[&execute("s")], "2DCZ", "a")?;

    // A failed pipeline takes back what it has skipped.
    let close = message(b'C', &[b"Ss\0"]);
    a.check_batch(
        &[&parse("bad", "SELEC"), &parse("skipped", "SELECT 1"), &close],
        "EZ",
        "ERROR 42601",
    )?;
    a.check_batch(&[&execute("s"), &execute("skipped")], "2DCEZ", "a\nERROR 26000")?;
    a.check_batch(&[&close, &execute("s")], "3EZ", "ERROR 26000")?;
    a.check_batch(&[&parse("s1", "SELECT 1"), &parse("s2", "SELECT 2")], "11Z", "")?;
    ensure!(a.check("DEALLOCATE s1", "")?.tags == "CZ");
    a.check("DEALLOCATE s1", "ERROR 26000")?;
    a.check_batch(
        &[&parse("", "deallocate s2"), &execute(""), &execute("s2")],
        "12CEZ",
        "ERROR 26000",
    )?;

    // The unnamed statement outlives a Sync, for its own client only.
    a.check_batch(&[&parse("", "SELECT 'unnamed'")], "1Z", "")?;
    b.check_batch(&[&execute("")], "EZ", "ERROR 26000")?;
    a.check_batch(&[&execute("")], "2DCZ", "unnamed")?;

    a.check_batch(&[&parse("old", "TABLE t"), &execute("old")], "12CZ", "")?;
    b.run("ALTER TABLE t ADD b int")?;
    a.check_batch(&[&execute("old")], "EZ", "ERROR 0A000")?;
    b.check_batch(&[&parse("new", "TABLE t"), &execute("new")], "12CZ", "")?;

    // More statements than a backend keeps, and reports of settings within a pipeline.
    let many: Vec<u8> = (0..700)
        .flat_map(|number| parse(&format!("n{number}"), &format!("SELECT {number}")))
        .collect();
    ensure!(a.ask(&[&many, SYNC])?.tags.len() == 701);
    a.check_batch(&[&execute("n0"), &execute("n699")], "2DC2DCZ", "0\n699")?;
    a.check("SELECT count(*) FROM pg_prepared_statements", "701")?;
    a.check("SELECT count(*) <= 510 FROM pg_backend_memory_contexts WHERE name = 'CachedPlanSource' AND ident ~ '^SELECT [0-9]+$'", "t")?;
    a.send(&[
        &query("SET TimeZone = 'Asia/Tokyo'"),
        &query("SET TimeZone = 'Europe/Oslo'"),
    ])?;
    ensure!(a.answer()?.tags == "CSZ" && a.answer()?.tags == "CSZ");
    ensure!(
        b.check("SELECT current_setting('TimeZone') = 'Europe/Oslo'", "f")?
            .tags
            == "TDCZ"
    );
    Ok(())
}

fn pins(cluster: &Cluster, node: &Node) -> Result<()> {
    const PINNED: &str = "SELECT coalesce(string_agg(pinned, '+'), 'none') FROM ha.status_router_clients";
    let app = || Wire::connect(node.router_port(), "app", &cluster.database, &[]);
    let (mut a, mut b) = (app()?, app()?);
    for (make, reason, probe, own, others, end) in [
        (
            "SELECT run('SELECT pg_advisory_lock(1)')",
            "advisory lock",
            "SELECT pg_try_advisory_xact_lock(1)",
            "t",
            "f",
            "SELECT pg_advisory_unlock(1)",
        ),
        (
            "SELECT run('CREATE TEMP TABLE x AS SELECT 1')",
            "temporary object",
            "TABLE x",
            "1",
            "ERROR 42P01",
            "DROP TABLE x",
        ),
        (
            "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
            "held cursor",
            "FETCH c",
            "1",
            "ERROR 34000",
            "CLOSE c",
        ),
        (
            "PREPARE p AS SELECT 1",
            "PREPARE",
            "EXECUTE p",
            "1",
            "ERROR 26000",
            "DEALLOCATE p",
        ),
        (
            "SELECT privileged()",
            "settings",
            "SHOW deadlock_timeout",
            "7s",
            "1s",
            "RESET ALL",
        ),
        (
            "SET ha.router_pin = on",
            "ha.router_pin",
            "SHOW ha.router_pin",
            "on",
            "off",
            "DISCARD ALL",
        ),
    ] {
        a.run(make)?;
        node.eventually(PINNED, reason)?;
        b.check(probe, others)?;
        a.check(probe, own)?;
        a.run(end)?;
        node.eventually(PINNED, "none")?;
        // The state of a client that leaves is gone.
        app()?.run(make)?;
        node.eventually(PINNED, "none")?;
    }
    node.eventually("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'", "0")?;
    b.check("TABLE x", "ERROR 42P01")?;
    a.run("BEGIN; LISTEN n; ROLLBACK; BEGIN; CREATE TEMP TABLE x () ON COMMIT DROP; SELECT pg_advisory_xact_lock(2); COMMIT")?;
    ensure!(
        node.text(PINNED)? == "none",
        "state that ended with its transaction pins"
    );

    a.run("LISTEN n")?;
    b.run("SELECT count(pg_notify('n', g::text)) FROM generate_series(1, 10000) g")?;
    while a.notifications.len() < 10_000 {
        a.run("")?;
    }
    ensure!(
        a.notifications
            .iter()
            .zip(1..)
            .all(|(payload, number)| *payload == number.to_string())
    );
    Ok(())
}

fn streams(cluster: &Cluster, node: &Node) -> Result<()> {
    let (mut a, mut b) = (connect(cluster, node)?, connect(cluster, node)?);
    let (rows, done) = (
        message(b'd', &["1\n".repeat(100_000).as_bytes()]),
        message(b'c', &[]),
    );
    let copy = [parse("", "COPY t (a) FROM STDIN"), execute(""), SYNC.to_vec()].concat();
    ensure!(a.ask(&[&query("COPY t (a) FROM STDIN"), &rows, &done])?.tags == "GCZ");
    a.check_batch(&[&copy, &rows, &done], "12GCZ", "")?;
    // As libpq does it: the first Sync is ignored, and the rows follow the server's invitation.
    for (data, tags) in [(rows, "CZ"), (message(b'd', &[b"x\n"]), "EZ")] {
        a.send(&[&copy])?;
        while a.receive()?.context("the connection ended")?.0 != b'G' {}
        ensure!(a.ask(&[&data, &done, SYNC])?.tags == tags);
        b.check("SELECT count(*) FROM t", "300000")?;
    }
    let large = format!("SELECT length('{}')", "x".repeat(3 << 20));
    a.check(&large, "3145728")?;
    a.check_batch(&[&parse("", &large)], "1Z", "")?;
    a.check_batch(&[&execute("")], "2DCZ", "3145728")?;

    // The server must wait for a client that does not read: the router keeps no more than one read of it.
    a.send(&[&query("SELECT repeat('x', 1000000) FROM generate_series(1, 60)")])?;
    node.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'",
        "1",
    )?;
    ensure!(
        a.answer()?
            .lines
            .iter()
            .filter(|row| row.len() == 1_000_000)
            .count()
            == 60
    );
    a.send(&[b"?\0\0\0\x04"])?;
    ensure!(a.expect("ERROR 08P01")?.status.is_none());
    b.check("SELECT 1", "1").map(drop)
}
