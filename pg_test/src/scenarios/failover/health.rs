//! Groups that look healthy and cannot fail over: each fault either heals or is a finding on the primary.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};

use crate::faults::Ballast;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{SECRET, no_secret_in_logs};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_health_settings",
        "settings that recovery compares are raised on the primary first, and the standbys stop replaying",
        settings,
    )
    .full_only(),
    Scenario::new(
        "group_health_settings_failed_recovery",
        "a standby that meets higher settings where recovery cannot pause shuts down",
        failed_recovery,
    )
    .full_only(),
    Scenario::new(
        "group_health_backlog",
        "a member that missed many Raft entries, or needs a large snapshot, never catches up",
        backlog,
    )
    .full_only(),
    Scenario::new(
        "group_health_findings",
        "a standby's paused replay, or its full or read-only state directory, is not seen on the primary",
        findings,
    )
    .full_only(),
    Scenario::new(
        "group_health_dsn_length",
        "a DSN that PostgreSQL truncates is accepted and never streams",
        dsn_length,
    ),
    Scenario::new(
        "group_health_dsn_repair",
        "after a change of password, correcting the DSNs needs the quorum that it is meant to restore",
        dsn_repair,
    )
    .full_only(),
    Scenario::new(
        "doctor_replication",
        "ha.doctor() overlooks pending exceptions, a subscription that does not run, or a dropped origin",
        replication,
    ),
];

pub(super) const FINDINGS: &str = "SELECT check_name, found FROM ha.doctor() WHERE NOT ok";
const ELIGIBLE: &str = "SELECT string_agg(node_name, ',' ORDER BY node_name) FILTER (WHERE eligible), 'eligible' \
                        FROM ha.explain_failover()";

/// Waits until the rows of a query, as text, are accepted.
pub(super) fn wait_rows(node: &Node, query: &str, accept: impl Fn(&str) -> bool) -> Result<()> {
    wait::until(
        &format!("{} answers as expected: {query}", node.name),
        TIMEOUT,
        || {
            let rows = node.rows(query)?;
            let seen = if rows.is_empty() {
                String::new()
            } else {
                sql::show(&rows)
            };
            Ok(Probe::when(accept(&seen), seen))
        },
    )
}

pub(super) fn wait_finding(node: &Node, finding: &str) -> Result<()> {
    wait_rows(node, FINDINGS, |seen| seen.contains(finding))
}

pub(super) fn wait_healthy(node: &Node) -> Result<()> {
    wait_rows(node, FINDINGS, str::is_empty)
}

fn write(primary: &Node, table: &str) -> Result<()> {
    wait::until("the primary commits", TIMEOUT, || {
        let statement = format!("CREATE TABLE IF NOT EXISTS {table} ()");
        primary.exec(&statement).map(Probe::Ready)
    })
}

fn wait_replayed(standby: &Node, table: &str) -> Result<()> {
    let query = format!("SELECT to_regclass('{table}') IS NOT NULL");
    wait_rows(standby, &query, |seen| seen == "t")
}

const RAISED: [(&str, &str); 5] = [
    ("max_connections", "80"),
    ("max_worker_processes", "50"),
    ("max_wal_senders", "25"),
    ("max_prepared_transactions", "5"),
    ("max_locks_per_transaction", "200"),
];

/// Restarts node 1 with higher settings, and keeps it the primary.
fn raise_on_primary(cluster: &Cluster) -> Result<()> {
    let one = cluster.node(1)?;
    one.exec("SELECT ha.pause()")?;
    one.configure(&RAISED)?;
    one.restart()?;
    write(one, "raised")
}

fn settings(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    raise_on_primary(&cluster)?;
    for standby in cluster.nodes.iter().skip(1) {
        wait_replayed(standby, "raised")?;
    }
    // A start by the administrator gets the values too.
    cluster.node(3)?.restart()?;
    for (name, value) in RAISED {
        let seen = cluster.node(3)?.text(&format!("SHOW {name}"))?;
        ensure!(seen == value, "{name} is {seen}");
    }
    group::wait_complete(&cluster)?;
    wait_finding(one, "automatic failover is paused")?;
    one.exec("SELECT ha.resume()")?;
    wait_healthy(one)?;
    one.kill_server()?;
    let new = group::other_primary(&cluster, one)?;
    write(new, "promoted")?;
    // Its settings are too low for this transaction.
    new.exec("BEGIN; CREATE TABLE prepared (); PREPARE TRANSACTION 'p'")?;
    new.restart()?;
    ensure!(new.number("SELECT count(*) FROM pg_prepared_xacts")? == 1);
    Ok(())
}

/// After a crash the standby replays higher values again, before it is consistent. Its control file has lower ones by then.
fn failed_recovery(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    raise_on_primary(&cluster)?;
    wait_replayed(two, "raised")?;
    one.configure(&[("max_connections", "60")])?;
    one.restart()?;
    write(one, "lowered")?;
    wait_replayed(two, "lowered")?;
    two.stop(Stop::Immediate)?;
    let position = two.log_position();
    two.launch()?;
    wait_replayed(two, "lowered")?;
    let log = two.log_since(position)?;
    ensure!(
        log.contains("recovery aborted because of insufficient parameter settings"),
        "{log}"
    );
    group::wait_complete(&cluster)
}

fn backlog(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(4).with("max_replication_slots", "40"))?;
    let one = cluster.node(1)?;
    let catches_up = |node: &Node, priority: u32| {
        one.exec(&format!("SELECT ha.node_set('n2', 'priority', '{priority}')"))?;
        let query = "SELECT priority FROM ha.explain_failover() WHERE node_name = 'n2'";
        wait_rows(node, query, |seen| seen == priority.to_string())
    };

    // Entries: 100 kB of them.
    let three = cluster.node(3)?;
    three.stop(Stop::Fast)?;
    let regions =
        "SELECT count(ha.node_set('n2', 'region', lpad(i::text, 250))) FROM generate_series(1, 350) i";
    one.exec(regions)?;
    three.start()?;
    catches_up(three, 7)?;

    // A snapshot of 30 kB, which a member without state needs.
    let nowhere = one.install.inside(&one.directory).join("absent");
    let absent = literal(&format!("host={} sslcrl={}", nowhere.display(), "x".repeat(700)));
    let region = "r".repeat(256);
    one.exec(
        &format!("SELECT count(ha.standby_create('absent' || i, {absent}, 0, '{region}')) FROM generate_series(1, 28) i"),
    )?;
    let four = cluster.node(4)?;
    four.stop(Stop::Fast)?;
    fs::remove_dir_all(four.directory.join("data.ha"))?;
    four.start()?;
    catches_up(four, 8)?;
    let shown = "SELECT count(*) FROM ha.status WHERE length(region) = 256";
    wait_rows(four, shown, |seen| seen == "28")
}

fn findings(stage: &Stage) -> Result<()> {
    let cluster = group::bootstrap(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let state = two.directory.join("data.ha");
    two.mount_small_disk(&state, 4)?;
    group::join(&cluster, two)?;
    group::join(&cluster, three)?;
    group::wait_complete(&cluster)?;
    let wait_eligible =
        |names: &str| wait_rows(one, ELIGIBLE, |seen| seen.starts_with(&format!("{names} |")));
    let none_eligible = "SELECT count(*) FILTER (WHERE eligible), count(*) FILTER (WHERE reason LIKE '%is not writable%') \
                  FROM ha.explain_failover()";

    three.exec("SELECT pg_wal_replay_pause()")?;
    wait_finding(one, "member \"n3\": WAL replay | paused")?;
    wait_eligible("n2")?;
    one.rejects("SELECT ha.switchover('n3')", &["55000"], &["replay is paused"])?;
    three.exec("SELECT pg_wal_replay_resume()")?;
    wait_eligible("n2,n3")?;

    let ballast = Ballast::fill(&state)?;
    wait_finding(one, "member \"n2\": ha.state_directory | could not write")?;
    wait_rows(one, none_eligible, |seen| seen == "0 | 2")?;
    // A standby knows it from the controllers' packets.
    wait_rows(three, none_eligible, |seen| seen == "0 | 2")?;
    drop(ballast);
    wait_eligible("n2,n3")?;

    for (path, broken, usual) in [
        (state.clone(), 0o500, 0o700),
        (state.join("consensus"), 0o400, 0o600),
    ] {
        fs::set_permissions(&path, fs::Permissions::from_mode(broken))?;
        wait_finding(one, "member \"n2\": ha.state_directory | could not")?;
        wait_finding(one, "automatic failover |")?;
        fs::set_permissions(&path, fs::Permissions::from_mode(usual))?;
        wait_eligible("n2,n3")?;
    }

    three.configure(&[("synchronous_standby_names", "mine")])?;
    three.exec("SELECT pg_reload_conf()")?;
    let reason = "SELECT eligible, reason FROM ha.explain_failover() WHERE node_name = 'n3'";
    wait_rows(one, reason, |seen| {
        seen.starts_with("t |") && seen.contains("synchronous_standby_names ('mine' is configured")
    })?;

    // A forced promotion beside a working primary would lose commits.
    three.stop(Stop::Fast)?;
    let advice = "n2: no majority would be left without the primary: bring back or replace \"n3\"";
    wait_finding(one, advice)?;
    let everything = "SELECT found, hint FROM ha.doctor() WHERE NOT ok \
                      UNION ALL SELECT reason, NULL FROM ha.explain_failover()";
    for node in [one, two] {
        let seen = sql::show(&node.rows(everything)?);
        ensure!(!seen.contains("force"), "{} says:\n{seen}", node.name);
    }
    Ok(())
}

/// A DSN of `length` bytes that leads to the node.
fn padded_dsn(node: &Node, length: usize) -> String {
    let dsn = format!("{} sslcrl=", node.dsn());
    literal(&format!("{dsn:x<length$}"))
}

fn dsn_length(stage: &Stage) -> Result<()> {
    let cluster = group::bootstrap(stage, group::plan(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let too_long = |statement: &str, words: &str| one.rejects(statement, &["22023"], &[words, "too long"]);
    let set = |length| format!("SELECT ha.node_set('n1', 'dsn', {})", padded_dsn(one, length));
    let create = |length| format!("SELECT ha.standby_create('n2', {})", padded_dsn(two, length));
    too_long(&create(1000), "n2")?;
    // A single server has no standby.
    one.exec(&set(1000))?;
    too_long(&create(100), "n1")?;
    one.exec(&set(760))?;
    group::join(&cluster, two)?;
    group::wait_complete(&cluster)?;
    too_long(&set(1000), "n1")?;
    too_long("SELECT ha.node_set('n2', 'region', repeat('r', 257))", "region")?;
    wait_healthy(one)
}

/// The harness itself connects by the socket.
const HBA: &str = "local all all trust\nlocal replication all trust\nhost all link 127.0.0.1/32 scram-sha-256\n\
                   host replication link 127.0.0.1/32 scram-sha-256\n";

fn dsn_repair(stage: &Stage) -> Result<()> {
    let mut plan = group::plan(3);
    for number in 1..=3 {
        plan = plan.node(number, |spec| spec.hba = Some(HBA.to_owned()));
    }
    let cluster = stage.cluster(plan)?;
    let (one, database) = (cluster.node(1)?, cluster.database.as_str());
    let dsn = |node: &Node, password: &str| {
        literal(
            &node
                .dsn()
                .replace("user=postgres", &format!("user=link password={password}")),
        )
    };
    one.on("postgres").exec(&format!("CREATE DATABASE {database}"))?;
    one.exec("CREATE EXTENSION pg_ha")?;
    one.exec("CREATE ROLE link LOGIN REPLICATION PASSWORD 'outdated' IN ROLE ha_replication")?;
    one.exec(&format!("SELECT ha.node_create('n1', {})", dsn(one, "outdated")))?;
    for node in cluster.nodes.iter().skip(1) {
        one.exec(&format!(
            "SELECT ha.standby_create('{}', {})",
            node.name,
            dsn(node, "outdated")
        ))?;
        node.copy_from(one)?;
        node.start()?;
    }
    group::wait_complete(&cluster)?;
    wait_healthy(one)?;
    one.exec(&format!("ALTER ROLE link PASSWORD '{SECRET}'"))?;
    write(one, "changed")?;
    for node in cluster.nodes.iter().rev() {
        wait_replayed(node, "changed")?;
        node.stop(Stop::Fast)?;
    }
    cluster.on_all(Node::start)?;
    wait_rows(one, "SELECT state FROM ha.status WHERE is_local", |seen| {
        seen == "fenced"
    })?;

    let set = |node: &Node, password| {
        format!(
            "SELECT ha.node_set('{}', 'dsn', {})",
            node.name,
            dsn(node, password)
        )
    };
    ensure!(
        one.exec(&set(one, "mistyped")).is_err(),
        "a wrong password was accepted"
    );
    one.exec(&set(one, SECRET))?;
    wait_finding(one, "member \"n1\": dsn | changed on this member only")?;
    one.restart()?;
    wait_finding(one, "member \"n1\": dsn | changed on this member only")?;
    one.exec(&set(cluster.node(2)?, SECRET))?;
    // A standby accepts it too.
    cluster.node(2)?.exec(&set(cluster.node(3)?, SECRET))?;
    group::wait_complete(&cluster)?;
    let primary = group::primary(&cluster)?;
    let outdated = "SELECT strpos(ha.node_exchange('{\"format\": 1}')::text, 'outdated')";
    wait_rows(primary, outdated, |seen| seen == "0")?;
    wait_healthy(primary)?;
    no_secret_in_logs(&cluster)
}

fn replication(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 't')";
    let cluster = stage.mesh(Plan::nodes(2), schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    wait_healthy(two)?;
    let library = "SELECT ok, found FROM ha.doctor() WHERE check_name = 'library'";
    wait_rows(two, library, |seen| seen.starts_with("t | built for PostgreSQL"))?;

    two.exec("ALTER TABLE t ADD CONSTRAINT small CHECK (id < 10)")?;
    one.exec("INSERT INTO t VALUES (1)")?;
    one.exec("INSERT INTO t VALUES (10)")?;
    wait_finding(two, &format!("subscription {name}: exceptions | 1 pending"))?;
    two.exec("ALTER TABLE t DROP CONSTRAINT small")?;
    two.exec("SELECT ha.exception_retry(exception_id) FROM ha.exceptions")?;
    wait_healthy(two)?;

    one.stop(Stop::Fast)?;
    wait_finding(two, &format!("subscription {name}: status | down"))?;
    one.start()?;
    // Without its origin the subscriber cannot tell that it has what the slot has released.
    let position = one.text("INSERT INTO t VALUES (2) RETURNING pg_current_wal_insert_lsn()")?;
    let released = format!("SELECT confirmed_flush_lsn > '{position}' FROM pg_replication_slots");
    wait_rows(one, &released, |seen| seen == "t")?;
    two.exec(&format!("SELECT ha.sub_disable('{name}')"))?;
    wait_finding(two, &format!("subscription {name}: status | disabled"))?;
    wait::until("the origin is dropped", TIMEOUT, || {
        two.exec("SELECT pg_replication_origin_drop('pg_ha_1')")
            .map(Probe::Ready)
    })?;
    wait_finding(two, "dropped; it tracked the changes of node \"n1\"")?;
    two.exec(&format!("SELECT ha.sub_enable('{name}')"))?;
    wait_finding(two, &format!("subscription {name}: status | failed"))
}
