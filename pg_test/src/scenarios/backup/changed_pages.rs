//! Failure story: a backup of the changed pages restores other rows than the group had, or damage gives a server.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::fixture::{Backed, DIRECTORY, expect_error, plan};
use crate::harness::install::run;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_pages_random",
        "after random work, changes of primary and killed backups, a listed backup does not restore the rows of its time",
        random_work,
    )
    .full_only(),
    Scenario::new(
        "backup_pages_large",
        "a file that passes 1 GB and shrinks again, or a backup of several parts, is restored wrongly",
        large_file,
    )
    .full_only(),
    Scenario::new(
        "backup_pages_damage",
        "a chain with a damaged or missing file gives a server, or retention relies on one that has failed",
        damage,
    )
    .full_only(),
];

const TABLES: &str = "CREATE TABLE wide (id int PRIMARY KEY, v text) WITH (autovacuum_enabled = off); \
                      INSERT INTO wide SELECT id, sha512(id::text::bytea) FROM generate_series(1, 30000) id; \
                      CREATE TABLE other AS TABLE wide LIMIT 500; CREATE UNLOGGED TABLE passing (id int PRIMARY KEY)";

/// The model is what the primary answers at the time. The count comes from the index and the visibility map.
const MODEL: &str = "SELECT (SELECT md5(string_agg(wide::text, ',' ORDER BY id)) FROM wide) || ' ' || \
                            (SELECT count(*) FROM wide WHERE id BETWEEN 20000 AND 21000) || ' ' || \
                            (SELECT md5(coalesce(string_agg(other::text, ',' ORDER BY id), '')) FROM other) || ' ' || \
                            (SELECT string_agg(datname, ',' ORDER BY datname) FROM pg_database)";

/// `#` is a random number.
const WORK: &[&[&str]] = &[
    &["UPDATE wide SET v = md5(v) WHERE id % 997 = #"],
    &["DELETE FROM wide WHERE id > 25000 - #", "VACUUM wide"],
    &["INSERT INTO wide SELECT id, '#' FROM generate_series(20000, 30000) id ON CONFLICT DO NOTHING"],
    &["DELETE FROM other WHERE id % 7 = # % 7", "VACUUM FULL other"],
    &["DROP TABLE other; CREATE TABLE other AS TABLE wide LIMIT #"],
    &["TRUNCATE other"],
    &["VACUUM FREEZE"],
    &["INSERT INTO passing VALUES (#) ON CONFLICT DO NOTHING"],
    // The same directory then has other files.
    &[
        "DROP DATABASE IF EXISTS further",
        "CREATE DATABASE further OID = 90000 STRATEGY = file_copy",
    ],
    &["DROP DATABASE IF EXISTS further"],
];

/// A backup, and a restore point behind it.
struct Taken {
    label: String,
    point: String,
    timeline: String,
    rows: String,
}

impl Taken {
    fn now(test: &Backed, kind: &str) -> Result<Taken> {
        let (id, label) = test.backup_of_kind(kind)?;
        let point = format!("after_{id}");
        test.exec(&format!("SELECT pg_create_restore_point('{point}')"))?;
        let timeline = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int";
        let (timeline, rows) = (test.text(timeline)?, test.text(MODEL)?);
        test.write(1)?;
        test.wait_archived()?;
        Ok(Taken {
            label,
            point,
            timeline,
            rows,
        })
    }

    fn expect_restore(&self, test: &Backed) -> Result<()> {
        let options = [
            "--backup",
            &self.label,
            "--target-name",
            &self.point,
            "--target-timeline",
            &self.timeline,
        ];
        let mut restored = test.restore(&options)?;
        restored.session.exec("SET enable_seqscan = off")?;
        let rows = restored.session.text(MODEL)?;
        ensure_rows!(
            rows == self.rows,
            "backup {} has {rows}, not {}",
            self.label,
            self.rows
        );
        let socket = restored.session.text("SHOW unix_socket_directories")?;
        let mut check = test.install.command("pg_amcheck", None);
        check.args([
            "--install-missing",
            "--heapallindexed",
            "--schema=public",
            "-U",
            "postgres",
        ]);
        run(check.args(["-h", &socket, "-p", &restored.port.to_string(), test.database()])).map(drop)
    }
}

/// Kills the backup's program at a random moment, unless it has ended by then. The group takes the backup again.
fn kill_a_backup(test: &Backed, stage: &Stage) -> Result<()> {
    let workers = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha backup'";
    let workers: Vec<String> = test
        .cluster
        .nodes
        .iter()
        .map(|node| node.text(workers))
        .collect::<Result<_>>()?;
    let id = test.text("SELECT ha.backup_start()")?;
    let state = format!("SELECT state <> 'pending' FROM ha.backups WHERE backup_id = {id}");
    test.expect(&state, "t")?;
    wait::let_run(Duration::from_millis(stage.random(0..700)))?;
    for worker in workers {
        for child in fs::read_to_string(format!("/proc/{worker}/task/{worker}/children"))?.split_whitespace()
        {
            process::signal(child.parse()?, Signal::SIGKILL);
        }
    }
    test.wait_for(&id)
}

fn fail_over(test: &Backed) -> Result<()> {
    let one = test.cluster.node(1)?;
    if test.primary()?.name != one.name {
        group::switch_over(test.primary()?, one)?;
        one.eventually("SELECT pg_is_in_recovery()", "f")?;
        group::wait_complete(&test.cluster)?;
    }
    group::kill_with_unreplicated_wal(&test.cluster, || {
        one.exec("BEGIN; DELETE FROM wide WHERE id < 900; ROLLBACK")
    })?;
    group::other_primary(&test.cluster, one)?;
    one.start()
}

fn random_work(stage: &Stage) -> Result<()> {
    let plan = plan(3).database("demo").with("ha.database", "demo");
    let test = Backed::start(stage, DIRECTORY, plan)?;
    test.configure("NULL")?;
    test.exec(TABLES)?;
    let mut taken = vec![Taken::now(&test, "full")?];
    let mut events = ["none", "switchover", "failover", "restore", "kill"].repeat(stage.repetitions(1, 4));
    stage.shuffle(&mut events);
    for event in events {
        for _ in 0..4 {
            let number = stage.random(1..900).to_string();
            for statement in *stage.pick(WORK).context("there is work")? {
                test.exec(&statement.replace('#', &number))?;
            }
        }
        let primary = test.primary()?;
        match event {
            "switchover" => {
                let target = test.cluster.nodes.iter().find(|node| node.name != primary.name);
                group::switch_over(primary, target.context("there is a standby")?)?;
                group::other_primary(&test.cluster, primary)?;
            }
            "failover" => fail_over(&test)?,
            "restore" => {
                let point = &taken.last().context("there is a backup")?.point;
                let mut command = test.install.command("pg_ha", None);
                command.args(["restore", "--group", "--yes", "--target-name", point, "-D"]);
                run(command.arg(test.install.inside(&primary.data())))?;
            }
            "kill" => kill_a_backup(&test, stage)?,
            _ => {}
        }
        group::wait_complete(&test.cluster)?;
        taken.push(Taken::now(&test, "")?);
    }
    let listed = test.listed(&[])?;
    let incremental = listed.iter().filter(|row| row["kind"] == "incremental").count();
    ensure!(incremental >= 3, "too few backups are incremental: {listed:?}");
    for row in &listed {
        let text = |key: &str| row[key].as_str().unwrap_or_default().to_owned();
        match taken.iter().find(|it| it.label == text("label")) {
            Some(known) => known.expect_restore(&test)?,
            // The group has taken it by itself.
            None => {
                let (label, lsn, timeline) = (text("label"), text("stop_lsn"), row["timeline"].to_string());
                test.restore(&[
                    "--backup",
                    &label,
                    "--target-lsn",
                    &lsn,
                    "--target-timeline",
                    &timeline,
                ])?;
            }
        }
    }
    Ok(())
}

fn large_file(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1).on_disk())?;
    test.configure("NULL")?;
    test.exec(TABLES)?;
    // One row on each page, and few bytes of WAL.
    test.exec("ALTER TABLE other SET (fillfactor = 10, autovacuum_enabled = off); TRUNCATE other")?;
    let grow = |from: u32, to: u32| {
        test.exec(&format!(
            "INSERT INTO other SELECT id, repeat('x', 450) FROM generate_series({from}, {to}) id"
        ))
    };
    grow(1, 125_000)?;
    test.exec("VACUUM FREEZE other")?;
    Taken::now(&test, "full")?;
    ensure!(
        !test.files("base.2.tar.zst")?.is_empty(),
        "the backup has one part"
    );
    grow(125_001, 135_000)?;
    test.expect("SELECT pg_relation_size('other') > 2 ^ 30", "t")?;
    Taken::now(&test, "incremental")?.expect_restore(&test)?;
    test.exec("DELETE FROM other WHERE id > 120000")?;
    test.exec("VACUUM other")?;
    Taken::now(&test, "incremental")?.expect_restore(&test)
}

fn damage(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1))?;
    test.configure("NULL")?;
    test.exec(TABLES)?;
    test.exec("VACUUM FREEZE")?;
    let (good_id, good) = test.backup_of_kind("full")?;
    test.verify(&good_id)?;
    let mut command = test.install.command("pg_ha", None);
    run(command.args(["backup", "--full", "-d", &test.primary()?.dsn()]))?;
    let full =
        test.text("SELECT label FROM ha.backups WHERE kind = 'full' ORDER BY backup_id DESC LIMIT 1")?;
    ensure!(full != good, "--full has taken no full backup");
    test.exec("UPDATE wide SET v = md5(v) WHERE id % 5000 = 0")?;
    let (id, later) = test.backup_of_kind("incremental")?;
    test.expect("SELECT min(bytes) * 20 < max(bytes) FROM ha.backups", "t")?;

    let refused = |words: &str| test.expect_refusal(&["--backup", &later], words);
    let aside = test.work.join("aside");
    for file in [
        format!("{later}/base.tar.zst"),
        format!("{later}/backup_manifest"),
        format!("{full}/base.tar.zst"),
    ] {
        let (path, content) = (test.file(&file)?, fs::read(test.file(&file)?)?);
        fs::rename(&path, &aside)?;
        refused(&file)?;
        fs::rename(&aside, &path)?;
        let mut changed = content.clone();
        changed[stage.random(20..content.len() as u64) as usize] ^= 0x55;
        for damaged in [&changed[..], &content[..content.len() - 1]] {
            fs::write(&path, damaged)?;
            refused(&file)?;
        }
        fs::write(&path, content)?;
    }
    let directory = test.repository.join("base").join(&full);
    fs::rename(&directory, &aside)?;
    refused(&format!("the full backup {full}, which is gone"))?;
    fs::rename(&aside, &directory)?;

    // The size is right, so only a verification shows it. Its record outlives what the group knows.
    let part = test.file(&format!("{full}/base.tar.zst"))?;
    fs::write(&part, vec![0xFF; fs::read(&part)?.len()])?;
    expect_error(test.verify(&id), "failed verification")?;
    test.exec("SELECT ha.backup_disable()")?;
    let listed = test.listed(&[])?;
    let verdicts = Vec::from_iter(
        listed
            .iter()
            .map(|row| (row["verification"].as_str(), row["error"].is_null())),
    );
    ensure!(
        verdicts == [(Some("passed"), true), (None, false), (Some("failed"), false)],
        "{listed:?}"
    );
    let databases = listed[0]["verified_databases"].to_string();
    ensure!(
        databases.contains(test.database()) && listed[0]["verified_by"] == *test.primary()?.name,
        "{listed:?}"
    );
    let restored = test.restore(&[])?;
    ensure!(restored.output.contains("Restored to"), "{}", restored.output);
    test.configure("NULL, '1 ms'")?;
    ensure_rows!(
        !test.files(&format!("{good}/base.tar"))?.is_empty(),
        "the good backup is gone"
    );
    test.backup_of_kind("full")?;
    wait::until(
        "the new backup has replaced all, with their records",
        TIMEOUT,
        || {
            let left = [test.files("/backup.json")?, test.files("/verified/")?].concat();
            Ok(Probe::when(left.len() == 1, format!("{left:?}")))
        },
    )
}
