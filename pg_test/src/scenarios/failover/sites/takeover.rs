//! Failure story: a site is lost and the other takes over by force. The takeover ignores a neighbour's WAL, both sites
//! write, the old site needs a clone, or it discards the only copy of an acknowledged commit without a word.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{EAST, Layout, Sites, WEST};
use crate::harness::injection::Points;
use crate::harness::install::run;
use crate::harness::node::{Node, Stop, free_port};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, sql};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::failover::consumers::Subscriber;
use crate::scenarios::failover::reports;
use crate::workload::client::Writer;

const ROOT: &[Need] = &[Need::Root];

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "sites_takeover",
        "the old site acknowledges commits or needs a clone after a takeover, or its lost commits are not listed",
        takeover,
    )
    .needs(ROOT)
    .full_only(),
    Scenario::new(
        "sites_takeover_report",
        "a query on a neighbour keeps it from following a takeover, and commits are on the new primary alone",
        held_neighbour,
    )
    .needs(ROOT)
    .full_only(),
    Scenario::new(
        "sites_start_delay",
        "a site whose power returns before the link accepts writes, or an operator cannot release it",
        start_delay,
    )
    .needs(ROOT)
    .full_only(),
    Scenario::new(
        "sites_two_operators",
        "two members are promoted by force at once, or the first site cannot take over again",
        two_operators,
    )
    .needs(&[Need::Root, Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "sites_lost_commits_guide",
        "the guide to lost commits does not get their rows back",
        guide,
    )
    .needs(ROOT)
    .full_only(),
    Scenario::new(
        "sites_standby_returns",
        "a subscriber continues beyond the fork, or a migration's lock hides the lost rows on the standby that returns",
        standby_returns,
    )
    .needs(ROOT)
    .full_only(),
    Scenario::new(
        "group_lost_commits",
        "in a group without regions, a detached member does not list its lost commits, or returns unasked",
        without_regions,
    )
    .full_only(),
    Scenario::new(
        "group_forced_strict",
        "under sync_strict a member that was promoted by force commits alone, or nothing names the setting",
        forced_under_strict,
    )
    .full_only(),
];

const FORCE: &str = "SELECT ha.promote(force => true)";
const OBSTACLES: &str =
    "SELECT coalesce(string_agg(message, ' '), 'none') FROM ha.explain_promotion() WHERE kind = 'obstacle'";

/// A group whose rewinds copy little.
pub(crate) fn layout(east: usize, west: usize) -> Layout {
    Layout {
        small_segments: true,
        ..Layout::new(east, west)
    }
}

/// Promotes a member by force as soon as no member objects; the answer.
pub(crate) fn force(node: &Node) -> Result<String> {
    wait::until(&format!("{} takes over", node.name), TIMEOUT, || {
        node.text(FORCE).map(Probe::Ready)
    })
}

/// Waits until these members have the primary's WAL.
fn wait_replayed(primary: &Node, standbys: &[&Node]) -> Result<()> {
    let position = primary.text("SELECT pg_current_wal_flush_lsn()")?;
    let query = format!("SELECT pg_last_wal_replay_lsn() >= '{position}'");
    standbys.iter().try_for_each(|node| node.eventually(&query, "t"))
}

/// The rows of these scenarios have negative ids, unlike those of [`Writer`].
fn ids(node: &Node, condition: &str) -> Result<BTreeSet<String>> {
    let rows = node.rows(&format!(
        "SELECT id FROM acknowledged WHERE id < 0 AND {condition}"
    ))?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

fn expect_no_clone(sites: &Sites) -> Result<()> {
    let clones = "SELECT coalesce(string_agg(message, '; '), 'none') FROM ha.events WHERE message LIKE '%base backup%'";
    let members = sites.with_data();
    members
        .iter()
        .try_for_each(|node| node.eventually(clones, "none"))
}

/// The status of a health check, asked from the member's own network.
fn health(node: &Node, path: &str) -> Result<String> {
    let (host, port) = ("127.0.0.1", node.http_port());
    let script =
        format!("exec 3<>/dev/tcp/{host}/{port}; printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3");
    let mut shell = node.install.command("/bin/bash", node.namespace.as_deref());
    let response = run(shell.args(["-ec", &script]))?;
    Ok(response.split(' ').nth(1).unwrap_or_default().to_owned())
}

/// Checks that a router does not refuse and accept its clients in turns.
fn expect_steady_router(node: &Node) -> Result<()> {
    let changes = || -> Result<usize> {
        let log = node.log_since(0)?;
        Ok(log.matches("refusing clients").count() + log.matches("accepting clients").count())
    };
    let before = changes()?;
    wait::holds("the router is steady", Duration::from_secs(10), || {
        let count = changes()? - before;
        ensure!(
            count <= 1,
            "it has begun or ceased to refuse clients {count} times"
        );
        Ok(())
    })
}

/// Commits of every kind, across two checkpoints, each after a segment switch.
fn write_lost_commits(primary: &Node) -> Result<()> {
    let mut session = primary.session()?;
    for round in 1..=2 {
        let base = -1000 * round;
        session.exec(&format!("INSERT INTO acknowledged VALUES ({base})"))?;
        session.exec(&format!(
            "BEGIN; INSERT INTO acknowledged VALUES ({base} - 1); ROLLBACK"
        ))?;
        // The ids of its subtransactions come before that of a prepared transaction in the record, and span pages.
        session.exec(&format!(
            "BEGIN; CREATE TABLE dropped (a integer PRIMARY KEY); DROP TABLE dropped;
             DO $$ BEGIN
                 FOR n IN 1..3000 LOOP
                     BEGIN INSERT INTO acknowledged VALUES ({base} * 100 - n); EXCEPTION WHEN division_by_zero THEN END;
                 END LOOP;
             END $$;
             INSERT INTO acknowledged VALUES ({base} - 2); {}",
            if round == 1 { "COMMIT" } else { "PREPARE TRANSACTION 'late'" }
        ))?;
        session.exec("SELECT pg_switch_wal()")?;
        session.exec("CHECKPOINT")?;
    }
    session.exec("COMMIT PREPARED 'late'")?;
    session.exec("COMMIT PREPARED 'early'")
}

fn takeover(stage: &Stage) -> Result<()> {
    let layout = Layout {
        routers: true,
        ..layout(3, 3)
    };
    let sites = Sites::start_with(stage, layout, |plan| {
        plan.with("max_prepared_transactions", "2").with("ha.http", "on")
    })?;
    let (old, new) = (sites.node("e1")?, sites.relay(WEST)?);
    let mut neighbours = sites.site(WEST);
    neighbours.retain(|node| node.number != new.number);
    new.eventually(
        &format!("SELECT ({OBSTACLES}) LIKE '%hears a working primary%'"),
        "t",
    )?;
    new.rejects(FORCE, &["55000"], &["has a quorum"])?;
    new.expect("SELECT count(*) FROM ha.lost_commits", "0")?;

    // The member that is to take over misses WAL that its neighbours get.
    new.kill_server()?;
    old.exec("INSERT INTO acknowledged VALUES (-1)")?;
    old.exec("BEGIN; INSERT INTO acknowledged VALUES (-2); PREPARE TRANSACTION 'early'")?;
    wait_replayed(old, &neighbours)?;
    sites.cut();
    write_lost_commits(old)?;
    let acknowledged = ids(old, "true")?;
    sites.kill(EAST)?;
    new.start()?;
    new.eventually(OBSTACLES, "none")?;
    stage.measured(sql::show(&new.rows("SELECT * FROM ha.explain_promotion()")?));
    let answer = force(new)?;
    ensure!(
        answer.contains("generation 2") && answer.contains("cannot fence") && answer.contains("follow it"),
        "the answer was {answer}"
    );
    stage.measured(answer);
    new.expect("SELECT id FROM acknowledged", "-1")?;
    let west = "SELECT count(*) FROM ha.status WHERE votes AND state = 'streaming' AND sync_state = 'quorum'";
    new.eventually(west, "2")?;
    // The WAL since the fork must outlast these.
    new.exec("ROLLBACK PREPARED 'early'")?;
    for _ in 0..2 {
        new.exec("SELECT pg_switch_wal()")?;
        new.exec("CHECKPOINT")?;
    }

    let writer = Writer::start(&sites.cluster);
    writer.wait_for_more(1)?;
    sites.heal();
    sites.restart(EAST)?;
    let waiting = "SELECT node_name FROM ha.status WHERE last_error LIKE '%keeps % commits%'";
    new.eventually("SELECT count(*) FROM ha.status WHERE state = 'streaming'", "4")?;
    new.eventually(waiting, "e1")?;
    let missing: BTreeSet<String> = acknowledged.difference(&ids(new, "true")?).cloned().collect();
    let listed = ids(old, "xmin IN (SELECT xid FROM ha.lost_commits)")?;
    ensure_rows!(
        listed == missing && missing.len() == 6005,
        "{} rows are missing and {} are listed; they differ in {:?}",
        missing.len(),
        listed.len(),
        listed.symmetric_difference(&missing).take(10).collect::<Vec<_>>()
    );
    let wrong = "SELECT count(*) FROM ha.lost_commits \
                  WHERE committed_at IS DISTINCT FROM pg_xact_commit_timestamp(xid) OR database IS NULL";
    old.expect(wrong, "0")?;
    let advice = "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND hint ~ 'ha.lost_commits.*ha.rejoin' AND check_name =";
    old.eventually(&format!("{advice} 'forced promotion'"), "1")?;
    new.eventually(&format!("{advice} 'member \"e1\"'"), "1")?;
    old.rejects(FORCE, &["55000"], &["later generation"])?;
    for (node, path) in [
        (old, "/primary"),
        (old, "/replica"),
        (sites.node("e2")?, "/primary"),
    ] {
        wait::until(&format!("{path} of {} fails", node.name), TIMEOUT, || {
            let status = health(node, path)?;
            Ok(Probe::when(status == "503", status))
        })?;
    }

    // It stays as it is across a restart.
    let commits = old.text("SELECT count(*) FROM ha.lost_commits")?;
    old.restart()?;
    old.eventually("SELECT count(*) FROM ha.lost_commits", &commits)?;
    wait::holds("the last member keeps its rows", Duration::from_secs(3), || {
        old.expect("SELECT count(*) FROM acknowledged WHERE id < 0", "6006")
    })?;
    for node in [new, old] {
        node.rejects(
            "SELECT ha.rejoin('e1')",
            &["55000"],
            &["It has commits", "discard => true"],
        )?;
    }
    new.exec("SELECT ha.rejoin('e1', discard => true)")?;
    sites.wait_steady()?;
    old.eventually("SELECT id FROM acknowledged WHERE id < 0", "-1")?;
    // The new primary has used the same ids, so they would select other rows.
    old.expect(
        "SELECT count(*), count(xid), count(top_xid) FROM ha.lost_commits",
        &format!("{commits} | 0 | 0"),
    )?;
    writer.check_on(&sites.cluster, &sites.with_data(), 0)?;
    expect_no_clone(&sites)
}

/// Waits until the error for a write has these words.
fn expect_refusal(node: &Node, words: &str) -> Result<()> {
    wait::until(
        &format!("{} refuses writes with \"{words}\"", node.name),
        TIMEOUT,
        || {
            let error = node.exec("INSERT INTO acknowledged VALUES (-100)").err();
            let text = error.map_or_else(String::new, |error| format!("{error:#}"));
            Ok(Probe::when(text.contains(words), &text))
        },
    )
}

fn start_delay(stage: &Stage) -> Result<()> {
    let sites = Sites::start(stage, layout(1, 1))?;
    let (old, new) = (sites.node("e1")?, sites.node("w1")?);
    let waits = "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND found LIKE '%isolated_start_delay = -1%'";

    // The other site has not taken over, which only an operator can know.
    sites.cut();
    sites.kill(EAST)?;
    sites.restart(EAST)?;
    old.eventually(waits, "1")?;
    expect_refusal(old, "isolated_start_delay")?;
    old.eventually(&format!("SELECT ({OBSTACLES}) LIKE '%only just started%'"), "f")?;
    reports::succeeds(old, "promote --force --yes", "no longer waits")?;
    old.exec("INSERT INTO acknowledged VALUES (-1)")?;
    sites.heal();
    wait_replayed(old, &[new])?;

    sites.cut();
    sites.kill(EAST)?;
    force(new)?;
    sites.restart(EAST)?;
    wait::holds("the old site waits", Duration::from_secs(13), || {
        ensure_rows!(
            old.exec("INSERT INTO acknowledged VALUES (-2)").is_err(),
            "e1 has acknowledged a commit"
        );
        Ok(())
    })?;
    sites.heal();
    ensure!(sites.wait_steady()?.number == new.number, "e1 is primary again");
    old.eventually("SELECT id FROM acknowledged", "-1")
}

fn held_neighbour(stage: &Stage) -> Result<()> {
    let sites = Sites::start_with(stage, layout(1, 2), |plan| {
        plan.with("max_standby_streaming_delay", "1h")
    })?;
    let (old, new, held) = (sites.node("e1")?, sites.node("w1")?, sites.node("w2")?);
    let mut report = held.session()?;
    report.exec("BEGIN; SELECT count(*) FROM acknowledged")?;
    old.exec("TRUNCATE acknowledged")?;
    wait_replayed(old, &[new])?;
    held.eventually(
        "SELECT wait_event_type FROM pg_stat_activity WHERE backend_type = 'startup'",
        "Lock",
    )?;
    sites.kill(EAST)?;
    force(new)?;
    new.eventually(
        "SELECT state, sync_state, votes FROM ha.status WHERE node_name = 'w2'",
        "streaming | quorum | t",
    )?;
    ensure!(
        report.exec("SELECT 1").is_err(),
        "the report has outlasted the takeover"
    );
    Ok(())
}

fn two_operators(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "all")?;
    let sites = Sites::start_with(stage, layout(1, 2), |plan| {
        (1..=3)
            .fold(plan, |plan, number| points.attach(plan, number))
            .with("ha.router", "transaction")
            .with("ha.router_refuse_after", "2s")
    })?;
    let (old, west) = (sites.node("e1")?, sites.site(WEST));
    old.exec("INSERT INTO acknowledged VALUES (-1)")?;
    wait_replayed(old, &west)?;
    sites.kill(EAST)?;
    west.iter()
        .try_for_each(|node| node.eventually(OBSTACLES, "none"))?;
    let answers: Vec<Result<String>> = std::thread::scope(|scope| {
        let calls: Vec<_> = west.iter().map(|node| scope.spawn(|| node.text(FORCE))).collect();
        calls.into_iter().filter_map(|call| call.join().ok()).collect()
    });
    ensure!(
        answers.iter().filter(|answer| answer.is_ok()).count() == 1,
        "the answers were {answers:?}"
    );
    let new = sites.primary()?;
    new.eventually("SELECT count(*) FROM ha.status WHERE state = 'streaming'", "1")?;
    new.exec("INSERT INTO acknowledged VALUES (-2)")?;

    // It has lost nothing, so it needs no operator.
    sites.restart(EAST)?;
    sites.wait_steady()?;
    wait_replayed(new, &[old])?;
    sites.cut();
    new.exec("INSERT INTO acknowledged VALUES (-3)")?;
    let answer = force(old)?;
    ensure!(answer.contains("generation 3"), "the answer was {answer}");
    old.exec("INSERT INTO acknowledged VALUES (-4)")?;

    // The west has stayed alive behind the cut.
    new.exec("INSERT INTO acknowledged VALUES (-5)")?;
    sites.heal();
    let lost = "SELECT id FROM acknowledged WHERE xmin IN (SELECT xid FROM ha.lost_commits) ORDER BY id";
    old.eventually("SELECT count(*) FROM ha.status WHERE state = 'streaming'", "1")?;
    // The old primary, unless its standby has got all of its WAL and has the lower id.
    let waiting = "SELECT node_name FROM ha.status WHERE last_error LIKE '%keeps%'";
    let keeper = wait::until("one member keeps the lost commits", TIMEOUT, || {
        Ok(Probe::Ready(sites.node(&old.text(waiting)?)?))
    })?;
    keeper.eventually(lost, "-5\n-3")?;
    ensure!(
        new.exec("INSERT INTO acknowledged VALUES (-6)").is_err(),
        "the west still writes"
    );
    // A router that has outlived a restart as a standby reaches the east, although its controller does not.
    expect_steady_router(keeper)?;
    // The restart waits for a session that is slow to send the answer.
    let pause = points.pause("rejoin_answered")?;
    std::thread::scope(|scope| {
        let call = scope.spawn(|| keeper.exec("SELECT ha.rejoin(discard => true)"));
        pause.wait_reached()?;
        wait::let_run(Duration::from_millis(1500))?;
        pause.release();
        call.join().ok().context("the session panicked")?
    })?;
    sites.wait_steady()?;
    for node in sites.with_data() {
        node.eventually("SELECT id FROM acknowledged ORDER BY id", "-4\n-2\n-1")?;
    }
    expect_no_clone(&sites)
}

fn standby_returns(stage: &Stage) -> Result<()> {
    let sites = Sites::start_with(stage, layout(2, 1), |plan| {
        plan.with("max_prepared_transactions", "2")
    })?;
    let (old, keeper, new) = (sites.node("e1")?, sites.node("e2")?, sites.node("w1")?);
    old.exec("CREATE TABLE prepared (id integer)")?;
    let subscriber = Subscriber::start(stage, old, 2)?;
    wait_replayed(old, &[new])?;
    sites.cut();
    old.exec("INSERT INTO acknowledged VALUES (-1); INSERT INTO prepared VALUES (-2)")?;
    // It is held back until the west has been silent for 10 s.
    subscriber.receive_lost_commit(old)?;
    let mut migration = old.session()?;
    migration.exec("BEGIN; ALTER TABLE acknowledged ADD COLUMN note float DEFAULT random()")?;
    old.exec("BEGIN; TRUNCATE prepared; PREPARE TRANSACTION 'migration'")?;
    wait_replayed(old, &[keeper])?;
    sites.kill(EAST)?;
    new.eventually(OBSTACLES, "none")?;
    reports::succeeds(new, "promote --force --yes", "Node \"w1\" is the primary.")?;
    for id in 1..=10 {
        new.exec(&format!("INSERT INTO published VALUES ({id})"))?;
    }
    let fork = subscriber.expect_refusal(new)?;
    subscriber.cure(new, &fork)?;

    sites.heal();
    keeper.start()?;
    let lost = "SET lock_timeout = '1s';
                SELECT id FROM (SELECT xmin, id FROM acknowledged UNION ALL SELECT xmin, id FROM prepared) r (writer, id)
                 WHERE writer IN (SELECT xid FROM ha.lost_commits) ORDER BY id";
    keeper.eventually(lost, "-2\n-1")?;
    // A restart replays the locks. The new primary need not be reachable then. The cut follows the stop, which
    // would otherwise wait until authentication_timeout for a connection whose first packet the cut has lost.
    keeper.stop(Stop::Fast)?;
    sites.cut();
    keeper.start()?;
    keeper.eventually(lost, "-2\n-1")?;
    sites.heal();
    reports::succeeds(new, "rejoin e2 --yes", "Node \"e2\" is a working member.")?;
    keeper.eventually("SELECT count(*) FROM acknowledged", "0")
}

fn without_regions(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let (old, new) = (cluster.node(1)?, cluster.node(2)?);
    old.exec("SELECT ha.config_set('sync_policy', 'async')")?;
    old.eventually("SHOW synchronous_standby_names", "")?;
    group::wait_streaming(&cluster, &["async"])?;
    // It keeps its vote, and receives no WAL.
    let sender = old.text("SELECT pid FROM pg_stat_replication")?;
    run(old
        .install
        .command("/bin/bash", None)
        .args(["-c", &format!("kill -STOP {sender}")]))?;
    old.exec("INSERT INTO acknowledged VALUES (-1)")?;
    old.kill_server()?;
    new.eventually(OBSTACLES, "none")?;
    force(new)?;
    old.start()?;
    old.eventually(
        "SELECT id FROM acknowledged WHERE xmin IN (SELECT xid FROM ha.lost_commits)",
        "-1",
    )?;
    new.expect("SELECT state FROM ha.status WHERE NOT is_local", "detached")?;
    new.rejects(
        "SELECT ha.reinit('n1')",
        &["55000"],
        &["left member \"n1\" behind"],
    )?;
    old.exec("SELECT ha.rejoin(discard => true)")?;
    group::wait_streaming(&cluster, &["async"])?;
    old.eventually("SELECT count(*) FROM acknowledged", "0")
}

fn forced_under_strict(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let (old, new) = (cluster.node(1)?, cluster.node(2)?);
    let insert = |id: i32| format!("INSERT INTO acknowledged VALUES ({id})");
    let finding = |words: &str| {
        format!(
            "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name = 'local node: commits' AND found LIKE '%{words}%'"
        )
    };
    new.exec("SELECT ha.config_set('sync_strict', 'on')")?;
    old.kill_server()?;
    new.eventually(OBSTACLES, "none")?;
    new.expect(
        "SELECT count(*) FROM ha.explain_promotion() WHERE message LIKE '%commits stop%sync_strict%'",
        "1",
    )?;
    let answer = force(new)?;
    ensure!(answer.contains("sync_strict is on"), "the answer was {answer}");
    ensure_rows!(
        new.exec(&insert(-1)).is_err(),
        "a commit was acknowledged without a standby"
    );
    new.restart()?;
    new.eventually(&finding("sync_strict is on"), "1")?;
    ensure_rows!(
        new.exec(&insert(-2)).is_err(),
        "a commit was acknowledged alone after a restart"
    );
    expect_refusal(new, "sync_strict is on")?;
    let (mut standby, port) = (new.client("pg_ha"), free_port()?.to_string());
    standby.args([
        "standby",
        "--name",
        "n3",
        "--port",
        &port,
        "--from",
        &new.dsn(),
        "-D",
    ]);
    let output = standby.arg(new.directory.join("n3")).output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        said.contains("cannot register a new member"),
        "pg_ha standby said: {said}"
    );

    new.exec("SELECT ha.config_set('sync_strict', 'off')")?;
    new.eventually("SHOW transaction_read_only", "off")?;
    new.exec(&insert(-3))?;
    new.expect(&finding("sync_strict is off"), "1")?;
    new.exec("SELECT ha.config_set('sync_strict', 'on')")?;
    new.eventually("SHOW transaction_read_only", "on")?;

    old.start()?;
    new.exec("SELECT ha.rejoin('n1', discard => true)")?;
    group::wait_complete(&cluster)?;
    new.eventually("SHOW transaction_read_only", "off")?;
    new.exec(&insert(-4))?;
    old.eventually(
        "SELECT string_agg(id::text, ' ' ORDER BY id) FROM acknowledged",
        "-4 -3",
    )
}

/// psql's output without its alignment, its rule and its count of rows.
fn cells(output: &str) -> Vec<String> {
    let lines = output
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with(['-', '(']));
    lines
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect()
}

fn guide(stage: &Stage) -> Result<()> {
    const GUIDE: &str = include_str!("../../../../../docs/guides/lost-commits.md");
    // As `pg_ha init --failover-only` leaves it, since the guide must not need commit timestamps.
    let sites = Sites::start_with(stage, layout(1, 1), |plan| {
        plan.with("autovacuum", "off")
            .with("ha.failover_only", "on")
            .with("wal_level", "replica")
            .with("track_commit_timestamp", "off")
    })?;
    let (old, new) = (sites.node("e1")?, sites.node("w1")?);
    old.exec(
        "CREATE TABLE orders (id integer PRIMARY KEY, item text, status text DEFAULT 'new');
         INSERT INTO orders VALUES (1, 'tea'), (2, 'coffee'), (3, 'cocoa')",
    )?;
    old.exec("CREATE DATABASE blog")?;
    old.on("blog")
        .exec("CREATE TABLE posts (title text); INSERT INTO posts VALUES ('Welcome')")?;
    old.exec("CREATE DATABASE extended")?;
    old.on("extended").exec("CREATE EXTENSION pg_ha")?;
    wait_replayed(old, &[new])?;
    sites.cut();
    old.on("blog")
        .exec("INSERT INTO posts VALUES ('Opening hours')")?;
    old.exec("BEGIN; INSERT INTO orders VALUES (8, 'rum'); ROLLBACK")?;
    old.exec("UPDATE orders SET status = 'paid' WHERE id = 1")?;
    old.exec("DELETE FROM orders WHERE id = 2")?;
    old.exec("INSERT INTO orders VALUES (4, 'milk')")?;
    old.exec("BEGIN; INSERT INTO orders VALUES (5, 'sugar'); SAVEPOINT s; INSERT INTO orders VALUES (6, 'lemons'); COMMIT")?;
    sites.kill(EAST)?;
    force(new)?;
    new.exec("INSERT INTO orders VALUES (4, 'honey')")?;
    new.exec("INSERT INTO orders VALUES (10, 'jam')")?;
    // The only voter of its site needs no lease, and must wait for the other site all the same.
    sites.restart(EAST)?;
    wait::holds(
        "a site that starts alone does not write at once",
        Duration::from_secs(2),
        || {
            let written = old.exec("INSERT INTO orders VALUES (9, 'salt')");
            ensure_rows!(written.is_err(), "e1 has acknowledged a commit");
            Ok(())
        },
    )?;
    sites.heal();
    new.eventually(
        "SELECT count(*) FROM ha.status WHERE last_error LIKE '%keeps%'",
        "1",
    )?;

    let count = "SELECT count(*) FROM ha.lost_commits";
    old.on("extended").expect(count, &old.text(count)?)?;

    let mut blocks = GUIDE.split("```").skip(1).step_by(2).peekable();
    while let Some(block) = blocks.next() {
        let script = block
            .strip_prefix("sql\n-- on ")
            .context("a block names no member")?;
        let (name, script) = script.split_once('\n').context("a block is empty")?;
        let (node, file) = (sites.node(name)?, old.directory.join("block.sql"));
        std::fs::write(&file, script)?;
        old.install.chown_to_server(&file)?;
        let mut psql = node.install.command("psql", node.namespace.as_deref());
        let change_directory = format!("\\cd '{}'", old.install.inside(&old.directory).display());
        psql.args([
            "-Xq",
            "-v",
            "ON_ERROR_STOP=1",
            "-d",
            &node.dsn(),
            "-c",
            &change_directory,
        ]);
        let output = run(psql.args(["-f", "block.sql"]))?;
        let shown = blocks.next_if(|next| next.starts_with("text\n"));
        let (mut found, mut wanted) = (cells(&output), cells(shown.map_or("", |shown| &shown[5..])));
        if script.contains("committed_at") {
            // Ids, positions and times differ from run to run.
            stage.measured(output.clone());
            found.truncate(1);
            wanted.truncate(1);
        }
        ensure!(
            found == wanted,
            "{script}gives\n{output}and the guide shows\n{shown:?}"
        );
    }
    sites.wait_steady()?;
    old.eventually(
        "SELECT string_agg(item || ' ' || status, ', ' ORDER BY id) FROM orders",
        "tea paid, coffee new, cocoa new, honey new, sugar new, lemons new, milk new, jam new",
    )?;
    expect_no_clone(&sites)
}
