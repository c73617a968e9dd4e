//! Failure story: the backups' share is gone on one host or on all, and that is found out when it is too late.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;

use anyhow::{Result, bail, ensure};

use super::fixture::{Backed, DIRECTORY, plan};
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, http, sql};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_full_disks",
        "without the share all disks fill, and with the share back no member can start and archive",
        full_disks,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "backup_full_former_primary",
        "a standby whose disk has filled with the last copy of some WAL stays full once that is archived",
        full_former_primary,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "backup_standby_lacks",
        "a standby lacks the backups' mount, or a library of another database, and the doctor passes",
        standby_lacks,
    )
    .full_only(),
    Scenario::new(
        "group_lacking_standby",
        "a standby without a slot's plugin is promoted before a complete one, or the finding goes once it is the primary",
        lacking_comes_last,
    )
    .full_only(),
];

const WRITE: &str = "INSERT INTO t DEFAULT VALUES";

/// Fills one segment after the other until a write is refused. Returns how many have succeeded.
fn write_until_refused(primary: &Node) -> Result<usize> {
    for count in 0..400 {
        if let Err(error) = primary.exec(WRITE) {
            let is_refusal = sql::server_error(&error)
                .is_some_and(|it| it.sqlstate == "53100" && it.full_text().contains("DROP"));
            return if is_refusal { Ok(count) } else { Err(error) };
        }
        primary.exec("SELECT pg_switch_wal()")?;
        // About 30 MB a second.
        wait::pause(std::time::Duration::from_millis(30));
    }
    bail!("the disk does not fill")
}

fn full_disks(stage: &Stage) -> Result<()> {
    let mut plan = plan(3)
        .with("ha.http", "on")
        .with("wal_keep_size", "0")
        .with("min_wal_size", "8MB");
    for (number, megabytes) in [(1, 260), (2, 140), (3, 260)] {
        plan = plan.node(number, |spec| spec.whole_disk_megabytes = Some(megabytes));
    }
    let test = Backed::with_backup(stage, DIRECTORY, plan)?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    // The members' disks have no room for a restore.
    one.exec(&format!(
        "SELECT ha.parameter_set('ha.backup_verify_directory', '{}')",
        test.work.display()
    ))?;
    let away = test.work.join("away");
    fs::rename(&test.repository, &away)?;
    let written = write_until_refused(one)?;
    group::wait_streaming(&test.cluster, testkit::group::SYNCHRONOUS)?;
    two.eventually("SELECT count(*) FROM t", &written.to_string())?;
    http::wait_for(two, "/ui", |page| {
        page.body.contains("the disk of n1 is full of WAL")
    })?;
    one.exec("TRUNCATE acknowledged")?;

    // One long statement could have done this.
    let mut filler = File::create(one.data().join("filler"))?;
    while filler.write_all(&[1; 4096]).is_ok() {}
    let is_first = "SELECT max(epoch) FROM ha.status";
    wait::holds("the primary stays", std::time::Duration::from_secs(10), || {
        two.expect(is_first, "1")
    })?;
    two.exec("SELECT ha.pause()")?;
    one.stop(Stop::Immediate)?;
    one.start()?;
    group::primary(&test.cluster)?.rejects(WRITE, &["53100"], &[])?;

    fs::rename(&away, &test.repository)?;
    wait::until("writes are accepted", 2 * TIMEOUT, || {
        one.exec(WRITE).map(Probe::Ready)
    })?;
    ensure!(
        fs::metadata(one.data().with_extension("ha").join("pg_ha.reserve"))?.len() > 0,
        "there is no reserve"
    );
    one.expect(
        "SELECT count(*), (SELECT gaps FROM ha.status_archive) FROM t",
        &format!("{} | 0", written + 1),
    )?;
    test.verify("NULL")
}

fn full_former_primary(stage: &Stage) -> Result<()> {
    let plan = plan(3)
        .with("wal_keep_size", "0")
        .with("min_wal_size", "8MB")
        .with("ha.max_archive_retained", "16MB")
        .node(1, |spec| spec.whole_disk_megabytes = Some(260));
    let test = Backed::with_backup(stage, DIRECTORY, plan)?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    let away = test.work.join("away");
    fs::rename(&test.repository, &away)?;
    let written = write_until_refused(one)?;
    group::switch_over(one, two)?;
    group::other_primary(&test.cluster, one)?;
    group::wait_complete(&test.cluster)?;
    two.exec("CHECKPOINT")?;
    let more = 100;
    for _ in 0..more {
        two.exec(WRITE)?;
        two.exec("SELECT pg_switch_wal()")?;
    }
    let has_stopped = "SELECT state <> 'streaming' FROM ha.status WHERE node_name = 'n1'";
    two.eventually(has_stopped, "t")?;
    fs::rename(&away, &test.repository)?;
    wait::until("n1 has caught up", 2 * TIMEOUT, || {
        one.expect("SELECT count(*) FROM t", &(written + more).to_string())
            .map(Probe::Ready)
    })
}

fn standby_lacks(stage: &Stage) -> Result<()> {
    let mut test = Backed::start(stage, DIRECTORY, plan(2).private_copies(None))?;
    let cluster = std::sync::Arc::clone(&test.cluster);
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // The members' processes work in their own data directories, so this is a mount of each.
    "/proc/self/cwd/../share".clone_into(&mut test.location);
    for node in [one, two] {
        symlink(&test.repository, node.data().with_file_name("share"))?;
    }
    test.configure("NULL")?;
    one.exec("CREATE DATABASE other")?;
    one.on("other").exec("CREATE EXTENSION citext")?;
    two.on("other").eventually("SELECT 'a'::citext = 'A'", "t")?;
    let lacks = "SELECT coalesce(max(found), 'nothing') FROM ha.doctor() \
                  WHERE NOT ok AND check_name = 'member \"n2\": as the primary'";
    one.expect(lacks, "nothing")?;

    let libdir = two.text("SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'")?;
    fs::remove_file(format!("{libdir}/citext.so"))?;
    let library = "it would lack library \"$libdir/citext\" of database \"other\"";
    one.expect(lacks, library)?;
    fs::remove_file(two.data().with_file_name("share"))?;
    let found = one.text(lacks)?;
    ensure!(
        found.starts_with(&format!("{library}; the backups' location")),
        "{found}"
    );

    for options in [&["--dry-run"][..], &[]] {
        let mut switchover = one.install.command("pg_ha", None);
        let printed = switchover
            .args(["switchover", "n2", "-d", &one.dsn()])
            .args(options)
            .output()?;
        let text = String::from_utf8_lossy(&[&printed.stdout[..], &printed.stderr].concat()).into_owned();
        ensure!(
            !printed.status.success() && text.contains("citext") && text.contains("share"),
            "{printed:?}"
        );
    }
    Ok(())
}

fn lacking_comes_last(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3).private_copies(None))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("SELECT ha.node_set('n2', 'priority', '200')")?;
    one.exec("SELECT pg_create_logical_replication_slot('feed', 'test_decoding')")?;
    one.eventually(
        "SELECT cardinality(copied_to) FROM ha.status_slots WHERE slot_name = 'feed'",
        "2",
    )?;
    let libdir = two.text("SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'")?;
    fs::remove_file(format!("{libdir}/test_decoding.so"))?;
    let reason = "SELECT reason ~ 'comes last.*\"test_decoding\" of slot' FROM ha.explain_failover() WHERE node_name = 'n2'";
    one.eventually(reason, "t")?;
    one.kill_server()?;
    ensure_rows!(
        group::other_primary(&cluster, one)?.number == 3,
        "the standby without the plugin was promoted"
    );

    one.start()?;
    group::wait_complete(&cluster)?;
    group::switch_over(three, two)?;
    group::other_primary(&cluster, three)?.eventually(
        "SELECT found FROM ha.doctor() WHERE NOT ok AND check_name = 'as the primary'",
        "it lacks library \"test_decoding\" of slot \"feed\"",
    )
}
