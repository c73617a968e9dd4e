//! Failure story: a member's data and state do not match (a backup was restored, a clone has another name, the WAL is
//! gone), and the group loses rows, or the member silently fails to rejoin.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::incomplete_rewind::kept_wal_is_readable;
use super::interrupted::diverge;
use crate::harness::cluster::Plan;
use crate::harness::group;
use crate::harness::install;
use crate::harness::node::{Node, Stop};
use crate::harness::process;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::workload::client::Writer;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_restored",
        "the primary's data are restored from an older backup, and it goes on as primary without what \
         was acknowledged since",
        restored,
    )
    .full_only(),
    Scenario::new(
        "group_replays_late",
        "all members lose power, the primary stays away, and the standby that has not yet replayed what \
         it acknowledged counts as behind",
        replays_late,
    )
    .full_only(),
    Scenario::new(
        "group_wal_gone",
        "a standby was away until its WAL was gone, and never comes back",
        |stage| wal_gone(stage, 3),
    )
    .full_only(),
    Scenario::new(
        "group_wal_gone_rewound",
        "a primary was away until the WAL from the fork on was gone, is rewound, and waits for that for \
         ever",
        |stage| wal_gone(stage, 1),
    )
    .full_only(),
    Scenario::new(
        "group_copied_elsewhere",
        "a member with tablespaces cannot be re-cloned and restarts for ever, or its WAL moves off its \
         dedicated disk",
        elsewhere,
    )
    .full_only(),
    Scenario::new(
        "group_recovery_target",
        "a cluster was once recovered to a point in time, and its standbys stop there again and lose all \
         later changes",
        recovery_target,
    )
    .full_only(),
    Scenario::new(
        "group_wrong_server",
        "a server that cannot be the member that was registered is taken for it, or refused without a \
         word",
        wrong_server,
    )
    .full_only(),
];

fn restored(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    let writer = Writer::start(&cluster);
    writer.wait_for_more(50)?;
    let backup = one.directory.join("backup");
    install::run(
        one.install
            .command("pg_basebackup", None)
            .arg("-D")
            .arg(one.install.inside(&backup))
            .args([
                "--wal-method=stream",
                "--checkpoint=fast",
                "--no-sync",
                "-U",
                "postgres",
                "-h",
            ])
            .arg(one.install.inside(&one.directory))
            .args(["-p", &one.port.to_string()]),
    )?;
    writer.wait_for_more(200)?;
    one.kill_server()?;
    std::fs::remove_dir_all(one.data())?;
    install::run(Command::new("mv").arg(&backup).arg(one.data()))?;
    one.start()?;
    writer.wait_for_more(50)?;
    group::wait_complete(&cluster)?;
    let rows = writer.check(&cluster, 0)?;
    stage.measured(format!("{rows} rows acknowledged"));
    Ok(())
}

fn replays_late(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO acknowledged VALUES (-1)")?;
    wait::until("n3 has the first row", TIMEOUT, || {
        let rows = three.number("SELECT count(*) FROM acknowledged")?;
        Ok(Probe::when(rows == 1, "it has not"))
    })?;
    let receiver = process::child_titled(three.pid()?, "walreceiver").context("n3 has no walreceiver")?;
    process::signal(receiver, Signal::SIGSTOP);
    // Only n2 has it besides the primary.
    one.exec("INSERT INTO acknowledged VALUES (-2)")?;
    cluster.on_all(Node::kill_server)?;
    // Only from its next start, since commits do not wait for a delayed standby.
    two.append_to_file("postgresql.auto.conf", "recovery_min_apply_delay = '8s'\n")?;
    two.start()?;
    three.start()?;
    let new = group::other_primary(&cluster, one)?;
    let rows = new.number("SELECT count(*) FROM acknowledged")?;
    ensure_rows!(rows == 2, "{} has {rows} of 2 acknowledged rows", new.name);
    two.on("postgres")
        .exec("ALTER SYSTEM RESET recovery_min_apply_delay")?;
    two.on("postgres").exec("SELECT pg_reload_conf()")?;
    one.start()?;
    group::wait_complete(&cluster)
}

fn wal_gone(stage: &Stage, away: usize) -> Result<()> {
    let plan = group::plan(3)
        .with("max_wal_size", "48MB")
        .with("min_wal_size", "32MB");
    let cluster = group::start(stage, plan)?;
    let away = cluster.node(away)?;
    let last = cluster
        .node(1)?
        .text("SELECT pg_walfile_name(pg_current_wal_lsn())")?;
    if away.number == 1 {
        group::kill_with_unreplicated_wal(&cluster, || {
            away.exec("SELECT pg_logical_emit_message(false, 'alone', repeat('x', 100000))")
        })?;
    } else {
        away.kill_server()?;
    }
    let primary = group::other_primary(&cluster, away)?;
    // Not before the members are copies: it counts for the slots of their base backups too.
    let keep = |size: &str| {
        primary.configure(&[("max_slot_wal_keep_size", size)])?;
        primary.exec("SELECT pg_reload_conf()")
    };
    keep("16MB")?;
    wait::until("the slot of the member has lost its WAL", TIMEOUT, || {
        primary.exec("CREATE TABLE IF NOT EXISTS filler (id int)")?;
        primary.exec("INSERT INTO filler VALUES (1)")?;
        primary.exec("SELECT pg_switch_wal()")?;
        primary.exec("CHECKPOINT")?;
        let oldest = primary.text(
            &format!("SELECT min(right(name, 16)) > right('{last}', 16) FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{{24}}$'"),
        )?;
        Ok(Probe::when(oldest == "t", "its WAL is still there"))
    })?;
    keep("-1")?;
    away.start()?;
    // While it still asks for what is gone it may seem to stream.
    wait::until("it was re-cloned", TIMEOUT, || {
        let copied = away.number(
            "SELECT count(*) FROM ha.events WHERE kind = 'rejoin' AND message LIKE 're-creating this server%'",
        )?;
        Ok(Probe::when(copied > 0, "it was not"))
    })?;
    group::wait_complete(&cluster)?;
    Ok(())
}

fn elsewhere(stage: &Stage) -> Result<()> {
    // A server that cannot be rewound is re-cloned.
    let plan = group::plan(3).node(1, |spec| {
        spec.settings.push(("wal_log_hints".to_owned(), "off".to_owned()));
    });
    let cluster = group::bootstrap(stage, plan)?;
    let one = cluster.node(1)?;
    let space = |node: &Node| node.directory.join("space");
    let (data, wal) = (one.data().join("pg_wal"), one.directory.join("wal"));
    one.stop(Stop::Fast)?;
    install::run(Command::new("mv").args([&data, &wal]))?;
    std::os::unix::fs::symlink(one.install.inside(&wal), &data)?;
    one.start()?;
    one.install.private_directory(&space(one))?;
    let tablespace_path = one.install.inside(&space(one)).display().to_string();
    one.exec(&format!(
        "CREATE TABLESPACE elsewhere LOCATION '{tablespace_path}'"
    ))?;
    one.exec(
        "CREATE TABLE there (id int) TABLESPACE elsewhere; INSERT INTO there SELECT generate_series(1, 1000)",
    )?;
    for node in cluster.nodes.iter().skip(1) {
        let own = node.install.inside(&space(node)).display().to_string();
        group::join_with(
            &cluster,
            node,
            &[format!("--tablespace-mapping={tablespace_path}={own}")],
        )?;
    }
    group::wait_complete(&cluster)?;

    let writer = Writer::start(&cluster);
    writer.wait_for_more(50)?;
    diverge(one)?;
    group::other_primary(&cluster, one)?;
    one.start()?;
    group::wait_complete(&cluster)?;
    let copied = "SELECT count(*) FROM ha.events WHERE message LIKE 're-creating this server%'";
    ensure!(one.number(copied)? == 1, "n1 was not re-cloned exactly once");
    kept_wal_is_readable(one)?;
    ensure!(data.is_symlink(), "the WAL is in the data directory now");
    for node in &cluster.nodes {
        let location = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'elsewhere'";
        let (found, own) = (node.text(location)?, node.install.inside(&space(node)));
        ensure!(
            found == own.display().to_string(),
            "{} has its tablespace in {found}",
            node.name
        );
        ensure_rows!(
            node.number("SELECT count(*) FROM there")? == 1000,
            "rows are missing"
        );
    }
    writer.check(&cluster, 0)?;
    Ok(())
}

/// Waits until `ha.doctor()` reports why a member is absent.
fn wait_doctor_reason(primary: &Node, member: &str, words: &str) -> Result<()> {
    let sql = format!(
        "SELECT coalesce(max(found), 'nothing') FROM ha.doctor() WHERE NOT ok AND check_name = {}",
        literal(&format!("member \"{member}\""))
    );
    wait::until(
        &format!("ha.doctor reports for {member}: {words}"),
        TIMEOUT,
        || {
            let found = primary.text(&sql)?;
            Ok(Probe::when(found.contains(words), found))
        },
    )
}

fn wrong_server(stage: &Stage) -> Result<()> {
    // The third server is a base backup with another name.
    let plan = group::plan(3).node(3, |spec| {
        spec.settings.push(("ha.node_name".to_owned(), "nx".to_owned()));
    });
    let cluster = group::bootstrap(stage, plan)?;
    let (one, three) = (cluster.node(1)?, cluster.node(3)?);
    group::join(&cluster, cluster.node(2)?)?;
    group::join(&cluster, three)?;
    wait_doctor_reason(one, "n3", "ha.node_name is \"nx\" on this server")?;

    // A server with data of its own.
    let apart = stage.cluster(Plan::nodes(1))?;
    let other = apart.node(1)?;
    other.on("postgres").exec("CREATE EXTENSION pg_ha")?;
    one.exec(&format!(
        "SELECT ha.standby_create('n4', {})",
        literal(&other.on("postgres").dsn())
    ))?;
    wait_doctor_reason(one, "n4", "its system identifier is")?;
    one.exec("SELECT ha.node_drop('n4')")?;

    // Under its right name it is taken in.
    three.configure(&[("ha.node_name", "n3")])?;
    three.restart().context("with the right name")?;
    group::wait_complete(&cluster)
}

fn recovery_target(stage: &Stage) -> Result<()> {
    let cluster = group::bootstrap(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let target = one.text("SELECT now()")?;
    let setting = format!("ALTER SYSTEM SET recovery_target_time = {}", literal(&target));
    one.on("postgres").exec(&setting)?;
    // Here it is also set in another file.
    three.configure(&[("recovery_target_time", target.as_str())])?;
    for node in [two, three] {
        // One of them is to follow the other to its timeline.
        node.configure(&[("recovery_target_timeline", "current")])?;
        group::join(&cluster, node)?;
    }
    group::wait_complete(&cluster)?;
    one.exec("INSERT INTO acknowledged VALUES (-1)")?;
    for node in [two, three] {
        wait::until(&format!("{} has the row", node.name), TIMEOUT, || {
            let rows = node.number("SELECT count(*) FROM acknowledged")?;
            Ok(Probe::when(rows == 1, "it has not"))
        })?;
    }
    one.kill_server()?;
    let next = group::other_primary(&cluster, one)?;
    next.exec("INSERT INTO acknowledged VALUES (-2)")?;
    // It was a primary that passed the setting over.
    one.start()?;
    group::wait_complete(&cluster)?;
    wait::until("n1 has all rows", TIMEOUT, || {
        let rows = one.number("SELECT count(*) FROM acknowledged")?;
        Ok(Probe::when(rows == 2, format!("it has {rows}")))
    })
}
