//! Failure story: the primary changes, and the new one does not take over its archive or the slots of its backup tools.
//! A restore then finishes normally and lacks rows.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::run;
use crate::harness::node::{Node, NodeSpec, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, sql, template};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "archive_two_failovers",
        "two primaries are lost while the archiver lags, and their segments never reach the archive",
        two_failovers,
    )
    .full_only(),
    Scenario::new(
        "archive_short_timeline",
        "a standby misses two changes of primary within one segment, and asks for ever for the file that the second \
         has renamed for the archive",
        short_timeline,
    )
    .full_only(),
    Scenario::new(
        "archive_switchover",
        "the archive is away during a switchover, and a segment that is sent twice blocks the archiver",
        switchover,
    )
    .full_only(),
    Scenario::new(
        "archive_forced_promotion",
        "the history files of skipped timelines are not archived, and a restore ends on the old timeline",
        forced_promotion,
    )
    .full_only(),
    Scenario::new(
        "archive_library_always",
        "a failover leaves a gap with archive_library and archive_mode = always",
        library_always,
    )
    .full_only(),
    Scenario::new(
        "archive_limit",
        "a failing archive fills the disks of the standbys, or leaves an unreported gap",
        limit,
    )
    .full_only(),
    Scenario::new(
        "archive_gap_and_backup",
        "a gap stays a finding although a new base backup has made it harmless",
        gap_and_backup,
    )
    .full_only(),
    Scenario::new(
        "archive_truncated",
        "a truncated segment in the archive blocks the new primary's archiver, or counts as archived",
        truncated,
    )
    .full_only(),
    Scenario::new(
        "archive_physical_slot",
        "a backup tool's slot is missing on the new primary and retains WAL on the old one",
        physical_slot,
    )
    .full_only(),
];

/// The archive, as seen from any server's data directory.
const ARCHIVE: &str = "../../n1/archive";

/// A group with WAL segments of 1 MB, its archive, and a base backup from before the first row.
struct Archived {
    cluster: Arc<Cluster>,
    archive: PathBuf,
    backup: Node,
}

impl Archived {
    fn start(stage: &Stage, plan: Plan) -> Result<Archived> {
        let cluster = stage.cluster(plan.node(1, |spec| spec.later = true))?;
        let one = cluster.node(1)?;
        let (install, archive) = (&one.install, one.directory.join("archive"));
        install.private_directory(&archive)?;
        let data = install.inside(&one.data());
        run(install
            .command("pg_resetwal", None)
            .arg("--wal-segsize=1")
            .arg(data))?;
        one.start()?;
        template::use_ready_database(one, &cluster.database)?;
        cluster.create_node(one)?;
        one.exec("CREATE TABLE t (id serial)")?;
        for node in cluster.nodes.iter().skip(1) {
            group::join(&cluster, node)?;
        }
        let directory = one.directory.with_file_name("backup");
        let backup = Node::create(install, "archive", &directory, 9, NodeSpec::default())?;
        backup.copy_from(one)?;
        group::wait_complete(&cluster)?;
        Ok(Archived {
            cluster,
            archive,
            backup,
        })
    }

    fn set_writable(&self, writable: bool) -> Result<()> {
        let mode = if writable { 0o700 } else { 0o500 };
        Ok(fs::set_permissions(
            &self.archive,
            fs::Permissions::from_mode(mode),
        )?)
    }

    /// Writes one row each into `count` segments, and returns their names.
    fn write(&self, primary: &Node, count: usize) -> Result<Vec<String>> {
        let segment = |_| {
            primary.exec("INSERT INTO t DEFAULT VALUES")?;
            primary.text("SELECT pg_walfile_name(pg_switch_wal() - 1)")
        };
        (0..count).map(segment).collect()
    }

    /// Archives a segment as a primary does that dies before it can report it.
    fn archive_unreported(&self, primary: &Node, segment: &str) -> Result<()> {
        let copy = primary.directory.join("segment");
        fs::copy(primary.data().join("pg_wal").join(segment), &copy)?;
        primary.install.chown_to_server(&copy)?;
        self.set_writable(true)?;
        fs::rename(copy, self.archive.join(segment))?;
        self.set_writable(false)
    }

    fn expect(&self, node: &Node, query: &str, wanted: &str) -> Result<()> {
        wait::until(
            &format!("{}: {query} gives {wanted:?}", node.name),
            TIMEOUT,
            || {
                let seen = sql::show(&node.rows(query)?);
                Ok(Probe::when(seen == wanted, seen))
            },
        )
    }

    /// Waits until a check of `ha.doctor()` fails with these words.
    fn expect_finding(&self, node: &Node, check: &str, words: &str) -> Result<()> {
        let (check, words) = (sql::literal(check), sql::literal(words));
        let query =
            format!("SELECT ok, strpos(found, {words}) > 0 FROM ha.doctor() WHERE check_name = {check}");
        self.expect(node, &query, "f | t")
    }

    fn expect_no_finding(&self, node: &Node) -> Result<()> {
        let query = "SELECT coalesce(string_agg(found, '; '), 'none') FROM ha.doctor() \
                      WHERE NOT ok AND check_name ~ '^(archive|slot)'";
        self.expect(node, query, "none")
    }

    fn expect_event(&self, node: &Node, kind: &str) -> Result<()> {
        self.expect(
            node,
            &format!("SELECT count(*) > 0 FROM ha.events WHERE kind = '{kind}'"),
            "t",
        )
    }

    /// Waits until the primary's watermark has passed all that it has written.
    fn wait_archived(&self, primary: &Node) -> Result<()> {
        let end = primary.text("SELECT pg_switch_wal() - 1")?;
        let query =
            format!("SELECT restart_lsn > '{end}' FROM pg_replication_slots WHERE slot_name = 'ha_archive'");
        self.expect(primary, &query, "t")
    }

    /// Waits until a group of one, which has no slot, has archived every history file and emptied its queue.
    fn wait_drained(&self, primary: &Node) -> Result<()> {
        let waiting = "SELECT name FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' UNION ALL \
                       (SELECT name || '.done' FROM pg_ls_waldir() WHERE name LIKE '%.history' \
                        EXCEPT SELECT name FROM pg_ls_archive_statusdir())";
        self.expect(primary, &format!("SELECT count(*) FROM ({waiting}) waiting"), "0")
    }

    /// Restores the backup to the end of the archive, with the default `recovery_target_timeline`.
    fn restore(&self, rows: usize) -> Result<()> {
        let backup = &self.backup;
        backup.configure(&[("restore_command", format!("cp {ARCHIVE}/%f %p"))])?;
        backup.write_file("recovery.signal", "")?;
        backup.start()?;
        self.expect(backup, "SELECT pg_is_in_recovery()", "f")?;
        let restored = backup.text("SELECT count(*) FROM t")?;
        ensure_rows!(
            restored == rows.to_string(),
            "the restore has {restored} of {rows} rows"
        );
        Ok(())
    }
}

fn archiving(members: usize, command: &str) -> Plan {
    group::plan(members)
        .with("archive_mode", "on")
        .with("archive_command", command)
}

fn force_promote(test: &Archived, node: &Node) -> Result<()> {
    wait::until("the standby is promoted by force", TIMEOUT, || {
        node.exec("SELECT ha.promote(force => true)").map(Probe::Ready)
    })?;
    group::primary(&test.cluster).map(drop)
}

fn short_timeline(stage: &Stage) -> Result<()> {
    const SEGMENT: &str = "SELECT pg_walfile_name(pg_current_wal_lsn())";
    let cluster = group::start(stage, archiving(5, "echo %f >>../archived"))?;
    let first = cluster.node(1)?;
    let second = cluster.node(2)?;
    let absent = cluster.node(5)?;
    first.exec("CREATE TABLE marks (mark text)")?;
    absent.stop(Stop::Fast)?;
    let in_rule = "SELECT count(*) FROM ha.status WHERE sync_state <> 'async'";
    first.eventually(in_rule, "3")?;

    group::switch_over(first, second)?;
    group::other_primary(&cluster, first)?;
    let segment = second.text(SEGMENT)?;
    first.eventually("SELECT count(*) FROM ha.explain_failover() WHERE eligible", "3")?;
    second.exec("INSERT INTO marks VALUES ('second')")?;
    second.kill_server()?;
    let third = group::other_primary(&cluster, second)?;
    third.exec("INSERT INTO marks VALUES ('third')")?;
    let partial = third.data().join(format!("pg_wal/{segment}.partial"));
    ensure!(partial.exists(), "the timeline did not end in {segment}");

    absent.start()?;
    absent.eventually(
        "SELECT string_agg(mark, ' ' ORDER BY mark) FROM marks",
        "second third",
    )?;
    ensure!(
        !absent.log_since(0)?.contains("re-cloning"),
        "the standby was re-cloned"
    );
    third.exec("CHECKPOINT")?;
    let next = third.text("SELECT pg_walfile_name(pg_switch_wal())")?;
    let archived = wait::until("the archiver has caught up", TIMEOUT, || {
        let names = fs::read_to_string(third.data().join("../archived"))?;
        Ok(if names.contains(&next) {
            Probe::Ready(names)
        } else {
            Probe::NotYet(names)
        })
    })?;
    ensure!(
        !archived.lines().any(|name| name == segment),
        "the incomplete segment was archived as a whole one: {archived}"
    );
    Ok(())
}

fn two_failovers(stage: &Stage) -> Result<()> {
    let command = format!("test ! -f {ARCHIVE}/%f && cp %p {ARCHIVE}/%f");
    let test = Archived::start(stage, archiving(3, &command))?;
    let (cluster, one) = (&test.cluster, test.cluster.node(1)?);
    test.wait_archived(one)?;
    test.set_writable(false)?;
    let segments = test.write(one, 20)?;
    test.expect_finding(one, "archiver", "failing on")?;
    // Only ha_archive keeps these segments through a restartpoint.
    let end = one.text("SELECT pg_current_wal_lsn()")?;
    one.exec("CHECKPOINT")?;
    let retaining = format!("SELECT slot_name FROM pg_replication_slots WHERE restart_lsn < '{end}'");
    for standby in cluster.nodes.iter().skip(1) {
        test.expect(
            standby,
            &format!("SELECT pg_last_wal_replay_lsn() > '{end}'"),
            "t",
        )?;
        standby.exec("CHECKPOINT")?;
    }
    for standby in cluster.nodes.iter().skip(1) {
        test.expect(standby, &retaining, "ha_archive")?;
    }
    one.exec("CHECKPOINT")?;
    test.write(one, 1)?;
    for standby in cluster.nodes.iter().skip(1) {
        standby.exec("CHECKPOINT")?;
    }
    one.kill_server()?;
    test.archive_unreported(one, &segments[0])?;
    let second = group::other_primary(cluster, one)?;
    test.write(second, 2)?;
    one.start()?;
    group::wait_complete(cluster)?;
    second.kill_server()?;
    let third = group::other_primary(cluster, second)?;
    test.set_writable(true)?;
    test.write(third, 1)?;
    test.wait_archived(third)?;
    test.restore(24)?;
    test.expect(
        third,
        "SELECT found FROM ha.doctor() WHERE check_name = 'archive: gaps'",
        "none",
    )
}

/// The command is a script and there is no `restore_command`, so pg_ha cannot look into the archive.
fn switchover(stage: &Stage) -> Result<()> {
    let script = format!("test ! -f {ARCHIVE}/$2 && cp $1 {ARCHIVE}/$2\n");
    let plan =
        archiving(2, "sh push.sh %p %f").node(1, |spec| spec.files.push(("push.sh".to_owned(), script)));
    let test = Archived::start(stage, plan)?;
    let (cluster, one, two) = (&test.cluster, test.cluster.node(1)?, test.cluster.node(2)?);
    test.wait_archived(one)?;
    test.set_writable(false)?;
    let segments = test.write(one, 10)?;
    group::switch_over(one, two)?;
    group::other_primary(cluster, one)?;
    test.expect(one, "SELECT pg_is_in_recovery()", "t")?;
    test.archive_unreported(one, &segments[3])?;
    test.set_writable(true)?;
    test.write(two, 1)?;
    test.wait_archived(two)?;
    // The segment before these is skipped too, if the standby had not yet heard that it was archived.
    let skipped = "SELECT max(details->>'file') FROM ha.events WHERE kind = 'archive_file_skipped'";
    test.expect(two, skipped, &segments[3])?;
    // The former primary would send its own queue again after its next promotion.
    test.expect(
        one,
        "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'",
        "0",
    )?;
    test.expect_no_finding(two)?;
    test.restore(11)
}

fn forced_promotion(stage: &Stage) -> Result<()> {
    let test = Archived::start(stage, archiving(2, &format!("cp %p {ARCHIVE}/%f")))?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.write(one, 2)?;
    test.wait_archived(one)?;
    one.kill_server()?;
    // As from a member that was promoted and died.
    let (taken, history) = (
        test.archive.join("00000002.history"),
        "1\t0/FF000000\tno recovery target specified\n",
    );
    fs::write(&taken, history)?;
    one.install.chown_to_server(&taken)?;
    force_promote(&test, two)?;
    let segments = test.write(two, 3)?;
    let timeline = u32::from_str_radix(&segments[0][..8], 16)?;
    ensure!(timeline > 3, "timeline {timeline} skips too few numbers");
    test.wait_drained(two)?;
    ensure!(
        fs::read_to_string(&taken)? == history,
        "a placeholder has replaced a real history file"
    );
    test.restore(5)
}

/// The standby has no archiver before its promotion, so it has also queued segments that the archive has.
fn library_always(stage: &Stage) -> Result<()> {
    let plan = group::plan(2)
        .with("archive_mode", "always")
        .with("basic_archive.archive_directory", ARCHIVE)
        .node(1, |spec| {
            spec.settings
                .push(("archive_library".to_owned(), "basic_archive".to_owned()))
        });
    let test = Archived::start(stage, plan)?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.expect_finding(one, "archive: takeover", "\"n2\" is not set up")?;
    test.write(one, 1)?;
    test.wait_archived(one)?;
    test.set_writable(false)?;
    test.write(one, 5)?;
    one.kill_server()?;
    force_promote(&test, two)?;
    test.set_writable(true)?;
    two.configure(&[("archive_library", "basic_archive")])?;
    two.restart()?;
    group::primary(&test.cluster)?;
    test.write(two, 1)?;
    test.wait_drained(two)?;
    test.restore(7)
}

/// A pair whose standby has exceeded its retention limit, and is then promoted.
fn with_gap(stage: &Stage) -> Result<Archived> {
    let plan = archiving(2, &format!("cp %p {ARCHIVE}/")).with("ha.max_archive_retained", "4MB");
    let test = Archived::start(stage, plan)?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.wait_archived(one)?;
    test.set_writable(false)?;
    let segments = test.write(one, 12)?;
    test.expect_event(two, "archive_retention_exceeded")?;
    test.expect_finding(one, "archive: takeover", "\"n2\" does not retain")?;
    let lost = two.data().join("pg_wal").join(&segments[0]);
    wait::until("the standby removes WAL beyond the limit", TIMEOUT, || {
        one.exec("CHECKPOINT")?;
        two.exec("CHECKPOINT")?;
        Ok(Probe::when(!lost.exists(), "it is still there"))
    })?;
    one.kill_server()?;
    force_promote(&test, two)?;
    test.expect_event(two, "archive_gap")?;
    test.expect_finding(two, "archive: gaps", "were not archived")?;
    Ok(test)
}

fn limit(stage: &Stage) -> Result<()> {
    let test = with_gap(stage)?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    // archive_command names no path with %f, so the probe needs this.
    two.exec(&format!(
        "ALTER SYSTEM SET restore_command = 'cp {ARCHIVE}/%f %p'"
    ))?;
    two.exec("SELECT pg_reload_conf()")?;
    // As the hint says: from the former primary's pg_wal.
    for entry in fs::read_dir(one.data().join("pg_wal/archive_status"))? {
        if let Some(segment) = entry?.file_name().to_string_lossy().strip_suffix(".ready") {
            test.archive_unreported(one, segment)?;
        }
    }
    test.set_writable(true)?;
    test.write(two, 1)?;
    test.expect_event(two, "archive_gap_closed")?;
    test.wait_drained(two)?;
    test.expect_no_finding(two)?;
    test.restore(13)
}

fn gap_and_backup(stage: &Stage) -> Result<()> {
    let test = with_gap(stage)?;
    let two = test.cluster.node(2)?;
    test.set_writable(true)?;
    test.backup.copy_from(two)?;
    // The restore uses its own configuration alone.
    test.backup.write_file("postgresql.auto.conf", "")?;
    test.write(two, 1)?;
    test.wait_drained(two)?;
    test.expect_no_finding(two)?;
    test.restore(13)
}

/// The primary dies during `cp`, and a member that was promoted and died has archived its last partial segment.
fn truncated(stage: &Stage) -> Result<()> {
    let command = format!("test ! -f {ARCHIVE}/%f && cp %p {ARCHIVE}/%f");
    let test = Archived::start(stage, archiving(2, &command))?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.wait_archived(one)?;
    test.set_writable(false)?;
    let segments = test.write(one, 3)?;
    one.exec("INSERT INTO t DEFAULT VALUES")?;
    let last = one.text("SELECT pg_walfile_name(pg_current_wal_lsn())")?;
    one.kill_server()?;
    test.set_writable(true)?;
    for name in [&segments[0], &format!("{last}.partial")] {
        fs::write(test.archive.join(name), "")?;
        one.install.chown_to_server(&test.archive.join(name))?;
    }
    force_promote(&test, two)?;
    let later = test.write(two, 1)?;
    test.expect_finding(two, "archive: gaps", &segments[0])?;
    wait::until("later segments are archived", TIMEOUT, || {
        Ok(Probe::when(test.archive.join(&later[0]).exists(), "they are not"))
    })?;
    fs::remove_file(test.archive.join(&segments[0]))?;
    test.expect_no_finding(two)?;
    test.wait_drained(two)?;
    test.restore(5)
}

/// The archive is written by `pg_receivewal`.
fn physical_slot(stage: &Stage) -> Result<()> {
    let test = Archived::start(stage, group::plan(2))?;
    let (cluster, one, two) = (&test.cluster, test.cluster.node(1)?, test.cluster.node(2)?);
    let position = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'tool'";
    let receive = |primary: &Node| -> Result<()> {
        let end = primary.text("SELECT pg_current_wal_lsn()")?;
        primary.exec("CHECKPOINT")?;
        let install = &primary.install;
        run(install
            .command("pg_receivewal", None)
            .args([
                "--slot=tool",
                "--no-loop",
                "--synchronous",
                "-U",
                "postgres",
                "--endpos",
                &end,
            ])
            .args(["-p", &primary.port.to_string(), "-h"])
            .arg(install.inside(&primary.directory))
            .arg("-D")
            .arg(install.inside(&test.archive)))
        .map(drop)
    };
    one.exec("SELECT pg_create_physical_replication_slot('tool', true)")?;
    two.exec("SELECT pg_create_physical_replication_slot('local', true)")?;
    test.write(one, 2)?;
    receive(one)?;
    test.write(one, 3)?;
    test.expect_finding(one, "slot \"tool\"", "idle")?;
    test.expect(two, position, &one.text(position)?)?;
    group::switch_over(one, two)?;
    group::other_primary(cluster, one)?;
    test.write(two, 2)?;
    receive(two)?;
    test.restore(7)?;
    test.expect(
        two,
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'tool' AND active",
        "0",
    )?;
    test.expect(one, position, &two.text(position)?)?;
    let names = "SELECT string_agg(slot_name, ',' ORDER BY slot_name) FROM pg_replication_slots WHERE slot_name !~ '^ha_'";
    test.expect(two, names, "local,tool")?;
    two.exec("SELECT pg_drop_replication_slot('tool')")?;
    test.expect(one, names, "local")
}
