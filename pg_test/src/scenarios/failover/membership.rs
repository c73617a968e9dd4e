//! Failure story: a group of two waits for its administrator although a witness could decide; or a member that has lost
//! its Raft state votes twice, or never rejoins.

use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::process;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::workload::client::Writer;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_witness",
        "two members with data and a witness do not fail over by themselves, or stop when the witness \
         is lost",
        witness,
    )
    .full_only(),
    Scenario::new(
        "group_forced",
        "all but one member are lost and the group cannot continue, or returning members take part as if \
         nothing had happened",
        forced,
    )
    .full_only(),
    Scenario::new(
        "group_forced_primary",
        "a primary that has lost its only standby for good accepts no writes until a new one is there",
        forced_primary,
    )
    .full_only(),
    Scenario::new(
        "routine_forced_promotion",
        "a forced promotion claims to lose nothing although the group went on without that member, or the doctor \
         does not say how the others come back",
        forced_stale_log,
    )
    .full_only(),
    Scenario::new(
        "group_state_lost",
        "a member without its state directory votes a second time, goes on as a primary of its own, or \
         stays out",
        state_lost,
    )
    .full_only(),
    Scenario::new(
        "group_state_damaged",
        "a primary of which only the group's records are damaged or gone founds a group of its own, and \
         there are two",
        state_damaged,
    )
    .full_only(),
    Scenario::new(
        "group_state_lost_crash",
        "a primary that has lost its membership acts as a standalone server after its processes restart",
        state_lost_crash,
    )
    .full_only(),
    Scenario::new(
        "group_forced_restart",
        "the last member is restarted before its forced promotion is through, and never gets past its \
         start again",
        forced_restart,
    )
    .full_only(),
];

/// Waits until a member has recorded an event.
fn wait_event(node: &Node, message: &str) -> Result<()> {
    let count = format!(
        "SELECT count(*) FROM ha.events WHERE message = {}",
        literal(message)
    );
    wait::until(&format!("{} reports that {message}", node.name), TIMEOUT, || {
        let found = node.number(&count)?;
        Ok(Probe::when(found > 0, "no such event"))
    })
}

/// The error for a rejected statement, in one line.
fn rejection_text(node: &Node, statement: &str) -> Result<String> {
    let error = node
        .exec(statement)
        .err()
        .ok_or_else(|| anyhow!("{} accepted {statement}", node.name))?;
    let server_error = sql::server_error(&error).context(error.to_string())?;
    ensure!(
        !server_error.detail.is_empty() && !server_error.hint.is_empty(),
        "{statement} was rejected without advice: {server_error}"
    );
    Ok(server_error.to_string())
}

/// The witness as a member sees it.
fn wait_witness(cluster: &Cluster, wanted: &str) -> Result<()> {
    for node in &cluster.nodes {
        wait::until(
            &format!("{} sees the witness {wanted}", node.name),
            TIMEOUT,
            || {
                let seen = sql::show(&node.rows(
                    "SELECT role, state, coalesce(sync_state, 'no copy') FROM ha.status WHERE node_name = 'w'",
                )?);
                Ok(Probe::when(seen == format!("witness | {wanted} | no copy"), seen))
            },
        )?;
    }
    Ok(())
}

fn witness(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let apart = stage.cluster(Plan::nodes(1))?;
    let third = apart.node(1)?;
    let create = format!(
        "SELECT ha.witness_create('w', {}, 'elsewhere')",
        literal(&third.on("postgres").dsn())
    );
    let primary = group::primary(&cluster)?;
    let standby = cluster.node(2)?;
    ensure!(rejection_text(primary, &create)?.contains("CREATE EXTENSION"));
    let copy = format!("SELECT ha.witness_create('w', {})", literal(&standby.dsn()));
    ensure!(rejection_text(primary, &copy)?.contains("the data of this group"));

    third.on("postgres").exec("CREATE EXTENSION pg_ha")?;
    primary.exec(&create)?;
    wait_witness(&cluster, "running")?;
    wait_event(primary, "node \"w\" is now a voter")?;

    // It is there, and the primary goes.
    let writer = Writer::start(&cluster);
    for _ in 0..stage.repetitions(2, 20) {
        writer.wait_for_more(100)?;
        let old = group::primary(&cluster)?;
        writer.take_longest_gap();
        old.kill_server()?;
        group::other_primary(&cluster, old)?;
        writer.wait_for_more(50)?;
        let gap = writer.take_longest_gap();
        stage.measured(format!("write gap with a witness: {} ms", gap.as_millis()));
        old.start()?;
        group::wait_complete(&cluster)?;
    }

    // It is lost, and writes go on; it comes back as what it was.
    third.kill_server()?;
    wait_witness(&cluster, "unreachable")?;
    writer.wait_for_more(100)?;
    third.start()?;
    wait_witness(&cluster, "running")?;
    third
        .on("postgres")
        .exec("CREATE TABLE own (id int); DROP TABLE own")?;
    let seen = sql::show(
        &third
            .on("postgres")
            .rows("SELECT node_name, role FROM ha.status WHERE is_local")?,
    );
    ensure!(seen == "w | witness", "the witness takes itself for {seen}");

    // It is dropped, which it learns even if it was away, and can be had again.
    third.stop(Stop::Fast)?;
    let primary = group::primary(&cluster)?;
    primary.exec("SELECT ha.node_drop('w')")?;
    third.start()?;
    wait::until("the witness knows that it is none any more", TIMEOUT, || {
        let rows = third.on("postgres").number("SELECT count(*) FROM ha.status")?;
        Ok(Probe::when(rows == 0, format!("it knows {rows} members")))
    })?;
    primary.exec(&create)?;
    wait_witness(&cluster, "running")?;
    let rows = writer.check(&cluster, 0)?;
    stage.measured(format!("{rows} rows acknowledged"));
    Ok(())
}

const SUM: &str = "SELECT coalesce(string_agg(id::text, ',' ORDER BY id), '') FROM acknowledged WHERE id < 0";

/// Forces the promotion of a member as soon as its group has no quorum any more; the answer.
fn force(node: &Node) -> Result<String> {
    let statement = format!("SELECT ha.promote({}, force => true)", literal(&node.name));
    wait::until(
        &format!("{} can be promoted by force", node.name),
        TIMEOUT,
        || node.text(&statement).map(Probe::Ready),
    )
}

/// Waits until a member knows that its group has gone on without it, and is a read-only standby.
fn wait_stale_generation(node: &Node) -> Result<()> {
    wait::until(
        &format!("{} knows that it was left behind", node.name),
        TIMEOUT,
        || {
            let seen = sql::show(&node.rows(
                "SELECT pg_is_in_recovery(), count(*) > 0 FROM ha.events \
              WHERE kind = 'left_behind' AND message LIKE '%ha.rejoin%'",
            )?);
            Ok(Probe::when(seen == "t | t", seen))
        },
    )
}

fn forced(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let promote = "SELECT ha.promote('n2', force => true)";
    ensure!(rejection_text(two, promote)?.contains("has a quorum"));
    one.exec("INSERT INTO acknowledged VALUES (-1)")?;
    wait::until("n2 has the row", TIMEOUT, || {
        let seen = two.text(SUM)?;
        Ok(Probe::when(seen == "-1", seen))
    })?;

    // In the other order, n2 could be elected between the two.
    three.kill_server()?;
    one.kill_server()?;
    ensure!(rejection_text(two, "SELECT ha.promote('n3', force => true)")?.contains("Connect to node"));
    let answer = force(two)?;
    ensure!(
        answer.contains("generation 2") && answer.contains("may be lost"),
        "the answer was {answer}"
    );
    two.exec("INSERT INTO acknowledged VALUES (-2)")?;
    let wanted = "n1 | standby | detached\nn2 | primary | running\nn3 | standby | detached";
    wait::until("n2 says who is left", TIMEOUT, || {
        let seen = sql::show(&two.rows("SELECT node_name, role, state FROM ha.status ORDER BY 1")?);
        Ok(Probe::when(seen == wanted, seen))
    })?;

    // Together the others would be a majority of what the group was.
    cluster.on_all(|node| if node.number == 2 { Ok(()) } else { node.start() })?;
    wait_stale_generation(one)?;
    wait_stale_generation(three)?;
    wait::holds(
        "no member follows without being asked",
        std::time::Duration::from_secs(2),
        || {
            let known =
                two.number("SELECT count(*) FROM ha.status WHERE role = 'standby' AND state = 'streaming'")?;
            ensure!(known == 0, "{known} members stream");
            Ok(())
        },
    )?;
    two.exec("INSERT INTO acknowledged VALUES (-3)")?;
    // The command knows that, although one of them may stream from the other.
    for node in [one, three] {
        let pg_ha = |verb: &str| {
            let mut command = node.install.command("pg_ha", None);
            let output = command.args([verb, "-d", &node.dsn()]).output()?;
            anyhow::Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
        };
        let said = pg_ha("status")?;
        let verdict = format!("UNKNOWN: a forced promotion has left {} behind", node.name);
        ensure!(said.contains(&verdict), "{said}");
        let said = pg_ha("rejoin")?;
        ensure!(said.contains("--yes"), "{said}");
    }

    ensure!(rejection_text(two, "SELECT ha.rejoin('n9')")?.contains("\"n1\", \"n3\""));
    // It needs no consent once it has found that it has nothing to lose.
    let answer = wait::until("n1 is readmitted", TIMEOUT, || {
        two.text("SELECT ha.rejoin('n1')").map(Probe::Ready)
    })?;
    ensure!(answer.contains("generation 2"), "the answer was {answer}");
    let answer = three.text("SELECT ha.rejoin(discard => true)")?;
    ensure!(answer.contains("generation 2"), "the answer was {answer}");
    group::wait_complete(&cluster)?;
    for node in &cluster.nodes {
        wait::until(&format!("{} has the same rows", node.name), TIMEOUT, || {
            let seen = node.text(SUM)?;
            Ok(Probe::when(seen == "-3,-2,-1", seen))
        })?;
    }
    let history = two.text(
        "SELECT string_agg(generation || ':' || node_name, ' ' ORDER BY generation, epoch) FROM ha.history",
    )?;
    ensure!(history == "1:n1 2:n2", "the history is {history}");

    // It is a group like before.
    two.kill_server()?;
    let next = group::other_primary(&cluster, two)?;
    ensure_rows!(next.text(SUM)? == "-3,-2,-1", "rows are missing on {}", next.name);
    two.start()?;
    group::wait_complete(&cluster)
}

fn forced_primary(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO acknowledged VALUES (-1)")?;
    two.kill_server()?;
    let answer = force(one)?;
    ensure!(
        answer.contains("generation 2") && answer.contains("This server has every acknowledged commit"),
        "the answer was {answer}"
    );
    wait::until("n1 accepts writes alone", TIMEOUT, || {
        one.exec("INSERT INTO acknowledged VALUES (-2) ON CONFLICT DO NOTHING")
            .map(Probe::Ready)
    })?;
    two.start()?;
    wait_stale_generation(two)?;
    one.text("SELECT ha.rejoin('n2', discard => true)")?;
    group::wait_complete(&cluster)?;
    wait::until("n2 has the same rows", TIMEOUT, || {
        let seen = two.text(SUM)?;
        Ok(Probe::when(seen == "-2,-1", seen))
    })
}

fn forced_stale_log(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let apart = stage.cluster(Plan::nodes(1))?;
    let witness = apart.node(1)?;
    witness.on("postgres").exec("CREATE EXTENSION pg_ha")?;
    let dsn = literal(&witness.on("postgres").dsn());
    one.exec(&format!("SELECT ha.witness_create('w', {dsn})"))?;
    // The log of n2 ends while every commit waits for it.
    two.eventually(
        "SELECT eligible FROM ha.explain_failover() WHERE node_name = 'n2'",
        "t",
    )?;
    two.kill_server()?;
    wait::until("n1 commits without n2", TIMEOUT, || {
        one.exec("INSERT INTO acknowledged VALUES (-1) ON CONFLICT DO NOTHING")
            .map(Probe::Ready)
    })?;
    one.kill_server()?;
    witness.kill_server()?;
    two.start()?;
    let answer = force(two)?;
    two.expect("SELECT count(*) FROM acknowledged", "0")?;
    ensure!(
        answer.contains("may be lost") && answer.contains("only on: \"n1\"."),
        "the answer was {answer}"
    );

    one.start()?;
    wait_stale_generation(one)?;
    let advice = |member: &str| {
        format!(
            "SELECT substring(hint FROM 'SELECT ha.rejoin\\(.*?\\)') FROM ha.doctor() \
              WHERE check_name = 'member \"{member}\"' AND hint NOT LIKE '%Start its server%' \
                AND hint LIKE '%ha.lost_commits%'"
        )
    };
    one.eventually(&advice("n2"), "SELECT ha.rejoin(discard => true)")?;
    two.eventually(&advice("n1"), "SELECT ha.rejoin('n1', discard => true)")?;
    two.exec(&two.text(&advice("n1"))?)?;
    two.eventually("SELECT state FROM ha.status WHERE node_name = 'n1'", "streaming")
}

fn remove_state(node: &Node) -> Result<()> {
    std::fs::remove_dir_all(node.directory.join("data.ha"))
        .with_context(|| format!("the state directory of {}", node.name))
}

/// Waits until the group has readmitted a member.
fn wait_renewed(node: &Node, incarnation: u32) -> Result<()> {
    wait::until(&format!("{} is readmitted", node.name), TIMEOUT, || {
        let seen = sql::show(
            &node
                .rows("SELECT max((details ->> 'incarnation')::int) FROM ha.events WHERE kind = 'joined'")?,
        );
        Ok(Probe::when(seen == incarnation.to_string(), seen))
    })
}

/// Has the group decide something. The member that is about to restart cannot be asked: it ends its sessions.
fn change_something(cluster: &Cluster, restarting: &Node) -> Result<()> {
    cluster
        .node(restarting.number % 3 + 1)?
        .exec("SELECT ha.config_set('maximum_lag_on_failover', '2MB')")
}

fn state_lost(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let writer = Writer::start(&cluster);
    writer.wait_for_more(100)?;

    // A standby, while it is stopped.
    let three = cluster.node(3)?;
    three.kill_server()?;
    remove_state(three)?;
    three.start()?;
    wait_renewed(three, 2)?;
    group::wait_complete(&cluster)?;

    // The primary, while it is stopped: it must not go on by itself.
    let old = group::primary(&cluster)?;
    writer.wait_for_more(100)?;
    old.kill_server()?;
    remove_state(old)?;
    old.start()?;
    group::other_primary(&cluster, old)?;
    wait_renewed(old, 2)?;
    group::wait_complete(&cluster)?;

    // The primary, while it runs: it notices when it has something to write down.
    let old = group::primary(&cluster)?;
    writer.wait_for_more(100)?;
    remove_state(old)?;
    change_something(&cluster, old)?;
    group::other_primary(&cluster, old)?;
    group::wait_complete(&cluster)?;
    writer.wait_for_more(100)?;
    let rows = writer.check(&cluster, 0)?;
    stage.measured(format!("{rows} rows acknowledged"));
    Ok(())
}

/// As which incarnation a server joined its group last.
fn incarnation(node: &Node) -> Result<i64> {
    node.number(
        "SELECT coalesce(max((details ->> 'incarnation')::int), 1) FROM ha.events WHERE kind = 'joined'",
    )
}

/// The identity is intact in each case: the server knows which node it is, and must not bootstrap a new group.
fn state_damaged(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let writer = Writer::start(&cluster);
    let gone = |path: &Path| Ok(std::fs::remove_file(path)?);
    let damaged = |path: &Path| {
        let mut bytes = std::fs::read(path)?;
        let middle = bytes.len() / 2;
        bytes[middle] ^= 0xFF;
        // In place: the file stays the server's.
        Ok(std::fs::write(path, bytes)?)
    };
    type Corruption<'a> = &'a dyn Fn(&Path) -> Result<()>;
    let harms: [(&str, Corruption<'_>, bool); 4] = [
        ("consensus", &gone, false),
        ("consensus", &gone, true),
        ("consensus", &damaged, false),
        ("member", &damaged, false),
    ];
    for (file, harm, running) in harms {
        writer.wait_for_more(100)?;
        let old = group::primary(&cluster)?;
        let before = incarnation(old)?;
        let path = old.directory.join("data.ha").join(file);
        if running {
            harm(&path).with_context(|| format!("{file} of {}", old.name))?;
            // It notices when it has something to write down.
            change_something(&cluster, old)?;
        } else {
            old.kill_server()?;
            harm(&path).with_context(|| format!("{file} of {}", old.name))?;
            old.start()?;
        }
        group::other_primary(&cluster, old)?;
        wait::until(&format!("{} is readmitted", old.name), TIMEOUT, || {
            let now = incarnation(old)?;
            Ok(Probe::when(now == before + 1, format!("incarnation {now}")))
        })?;
        group::wait_complete(&cluster)?;
    }
    writer.wait_for_more(100)?;
    let rows = writer.check(&cluster, 0)?;
    stage.measured(format!("{rows} rows acknowledged"));
    Ok(())
}

/// The postmaster, which checks for lost state at startup, keeps running.
fn state_lost_crash(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let writer = Writer::start(&cluster);
    writer.wait_for_more(100)?;
    let old = group::primary(&cluster)?;
    std::fs::remove_file(old.directory.join("data.ha/member"))?;
    old.kill_backend("checkpointer")?;
    group::other_primary(&cluster, old)?;
    wait_renewed(old, 2)?;
    group::wait_complete(&cluster)?;
    writer.wait_for_more(100)?;
    let rows = writer.check(&cluster, 0)?;
    stage.measured(format!("{rows} rows acknowledged"));
    Ok(())
}

fn forced_restart(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.kill_server()?;
    // Without this process no promotion comes to its end.
    let startup = process::child_titled(two.pid()?, "startup").context("n2 has no startup process")?;
    process::signal(startup, Signal::SIGSTOP);
    // The timelines that are skipped.
    let reserved = two.data().join("pg_wal/00000002.history");
    wait::until("the promotion has begun", TIMEOUT, || {
        let mut session = two.session()?;
        session.exec("SET statement_timeout = '1s'")?;
        let answer = session.exec("SELECT ha.promote('n2', force => true)");
        let begun = reserved.exists() && two.data().join("promote").exists();
        Ok(Probe::when(begun, format!("{answer:?}")))
    })?;
    two.kill_server()?;
    two.start()?;
    wait::until("n2 accepts writes", TIMEOUT, || {
        two.exec("INSERT INTO acknowledged VALUES (-1) ON CONFLICT DO NOTHING")
            .map(Probe::Ready)
    })
}
