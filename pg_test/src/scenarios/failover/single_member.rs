//! Failure story: an administrator restores a server that is the only member of its group, and the controller
//! interferes.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};

use crate::harness::cluster::Plan;
use crate::harness::group;
use crate::harness::node::Stop;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_one_regains",
        "a node whose state directory was lost has to be re-created, with all its subscriptions",
        recovers_identity,
    ),
    Scenario::new(
        "group_one_recovers",
        "a single server that recovers from its archive is cut off from it, and ends without its last \
         commits",
        recovers,
    )
    .full_only(),
    Scenario::new(
        "group_one_grows",
        "a server in use gets its first standbys, and refuses commits for a moment",
        grows,
    )
    .full_only(),
];

fn grows(stage: &Stage) -> Result<()> {
    let cluster = group::bootstrap(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    let whole = AtomicBool::new(false);
    let write = || -> Result<u32> {
        let mut session = one.session()?;
        let mut rows = 0;
        while !whole.load(Ordering::Relaxed) {
            rows += 1;
            session
                .exec(&format!("INSERT INTO acknowledged VALUES ({rows})"))
                .with_context(|| format!("row {rows}"))?;
        }
        Ok(rows)
    };
    let rows = thread::scope(|scope| {
        let writer = scope.spawn(write);
        let joined = cluster
            .nodes
            .iter()
            .skip(1)
            .try_for_each(|node| group::join(&cluster, node))
            .and_then(|()| group::wait_complete(&cluster));
        whole.store(true, Ordering::Relaxed);
        let rows = writer.join().map_err(|_| anyhow!("the writer panicked"))?;
        joined.and(rows)
    })?;
    stage.measured(format!("{rows} rows written meanwhile"));
    Ok(())
}

fn recovers(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1).with("archive_mode", "on"))?;
    cluster.create_nodes()?;
    let one = cluster.node(1)?;
    let archive = one.directory.join("archive");
    let archive = archive.display();
    one.exec(&format!(
        "ALTER SYSTEM SET archive_command = 'mkdir -p {archive} && cp %p {archive}/%f'"
    ))?;
    one.exec("SELECT pg_reload_conf()")?;
    one.exec("CREATE TABLE t (id int PRIMARY KEY)")?;
    wait::until("its epoch is known", TIMEOUT, || {
        let seen = sql::show(&one.rows("SELECT count(*) FROM ha.history")?);
        Ok(Probe::when(seen == "1", seen))
    })?;
    one.stop(Stop::Fast)?;
    let backup = one.directory.join("backup");
    let copy = |from: &std::path::Path, to: &std::path::Path| -> Result<()> {
        crate::harness::install::run(std::process::Command::new("cp").arg("-a").arg(from).arg(to)).map(drop)
    };
    copy(&one.data(), &backup)?;
    one.start()?;
    for id in 1..=6 {
        one.exec(&format!("INSERT INTO t VALUES ({id})"))?;
        one.exec("SELECT pg_switch_wal()")?;
    }
    wait::until("the archive has everything", TIMEOUT, || {
        let seen = sql::show(&one.rows(
            "SELECT last_archived_wal >= pg_walfile_name(pg_current_wal_lsn() - 1) FROM pg_stat_archiver",
        )?);
        Ok(Probe::when(seen == "t", seen))
    })?;
    one.stop(Stop::Fast)?;
    std::fs::remove_dir_all(one.data())?;
    copy(&backup, &one.data())?;
    std::fs::write(one.data().join("recovery.signal"), "")?;
    // Recover slowly, so that the server is observed in recovery.
    writeln!(
        std::fs::OpenOptions::new()
            .append(true)
            .open(one.data().join("postgresql.auto.conf"))
            .context("the backup's own settings")?,
        "restore_command = 'sleep 0.5 && cp {archive}/%f %p'"
    )?;
    one.start()?;
    wait::until("it has recovered and takes writes", TIMEOUT, || {
        let seen = sql::show(&one.rows("SELECT pg_is_in_recovery(), count(*) FROM t")?);
        Ok(Probe::when(seen == "f | 6", seen))
    })?;
    wait::until("its epoch continues", TIMEOUT, || {
        let seen = sql::show(&one.rows(
            "SELECT h.timeline, s.role, s.state FROM ha.history h, ha.status s ORDER BY h.epoch DESC LIMIT 1",
        )?);
        Ok(Probe::when(seen == "2 | primary | running", seen))
    })?;
    one.exec("INSERT INTO t VALUES (7)")?;
    let command = one.text("SHOW restore_command")?;
    ensure!(command.contains("cp "), "restore_command became {command:?}");
    Ok(())
}

fn recovers_identity(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (id int PRIMARY KEY)")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("SELECT count(*) FROM ha.repset_add_tables('default', 'public.*')")?;
    one.exec("INSERT INTO t VALUES (1)")?;
    cluster.sync_all()?;
    one.stop(Stop::Fast)?;
    std::fs::remove_dir_all(one.directory.join("data.ha")).context("the state directory")?;
    two.exec("INSERT INTO t VALUES (2)")?;
    one.start()?;
    let reported =
        one.text("SELECT found || ' ' || hint FROM ha.doctor() WHERE check_name = 'local node' AND NOT ok")?;
    ensure!(reported.contains("ha.rejoin('n1')"), "ha.doctor says {reported}");
    let answer = one.text("SELECT ha.rejoin('n1')")?;
    ensure!(answer.contains("again"), "the answer was {answer}");
    cluster.wait_replicating()?;
    one.exec("INSERT INTO t VALUES (3)")?;
    cluster.sync_all()?;
    for node in [one, two] {
        let there = node.text("SELECT string_agg(id::text, ',' ORDER BY id) FROM t")?;
        ensure!(there == "1,2,3", "{} has {there}", node.name);
    }
    wait::until("its group is another generation", TIMEOUT, || {
        let seen = one.text("SELECT max(generation) FROM ha.history")?;
        Ok(Probe::when(seen == "2", seen))
    })
}
