//! Failure story: a backup or a restore reports success, but the data are damaged, incomplete or of another time.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::fixture::{Backed, COMMAND, DIRECTORY, PGBACKREST, expect_error, plan};
use crate::harness::install::run;
use crate::harness::node::Stop;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_targets",
        "a restore ends at another point than its target, or as a member",
        |stage| targets(stage, DIRECTORY),
    )
    .full_only(),
    Scenario::new("backup_targets_pgbackrest", "the same with pgBackRest", |stage| {
        targets(stage, PGBACKREST)
    })
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_damage",
        "a flipped byte or a missing segment goes unnoticed",
        |stage| damage(stage, DIRECTORY),
    )
    .full_only(),
    Scenario::new(
        "backup_damage_pgbackrest",
        "the same with pgBackRest, and a wrong key",
        |stage| damage(stage, PGBACKREST),
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_retention_pgbackrest",
        "pgBackRest's own retention settings remove WAL within the recoverable window",
        foreign_retention,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_locations",
        "backups go to a location that is full, missing or another cluster's",
        locations,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "backup_tablespaces",
        "a restore beside a running server writes into its tablespaces, or is refused after CREATE TABLESPACE",
        tablespaces,
    )
    .full_only(),
    Scenario::new(
        "backup_restored_links",
        "a tool restores pg_wal as a link, and the copy writes into the original's WAL",
        links,
    )
    .full_only(),
    Scenario::new(
        "backup_in_place",
        "a member that is restored to a target follows its group to the present",
        in_place,
    )
    .full_only(),
];

fn targets(stage: &Stage, driver: &'static str) -> Result<()> {
    // The archive must grow only when this test switches the WAL, or it could reach a target that lay past its end.
    // The tests' WAL segments are small enough for autovacuum to fill one.
    let plan = plan(2).with("archive_timeout", "1h").with("autovacuum", "off");
    let test = Backed::start(stage, driver, plan)?;
    // Neither the verification nor the restored server may try to replicate DDL.
    test.exec("ALTER TABLE t ADD PRIMARY KEY (id)")?;
    test.exec("SELECT ha.set_schema_mode('automatic')")?;
    let too_early = test.text("SELECT now()")?;
    test.configure("NULL")?;
    test.backup()?;
    test.write(1)?;
    test.exec("SELECT pg_create_restore_point('before it''s late')")?;
    test.write(1)?;
    let time = test.text("SELECT now()")?;
    test.write(1)?;
    test.backup()?;
    test.exec("INSERT INTO t DEFAULT VALUES")?;
    let lsn = test.text("SELECT pg_create_restore_point('here')")?;
    test.write(2)?;
    test.wait_archived()?;
    let node = if driver == DIRECTORY { "n2" } else { "n1" };
    let row = "SELECT node_name, state, bytes > 0, stop_lsn >= start_lsn FROM ha.backups WHERE backup_id = 2";
    test.expect(row, &format!("{node} | completed | t | t"))?;
    test.expect("SELECT kind FROM ha.backups WHERE backup_id = 2", "incremental")?;

    test.expect_rows(&["--target-name", "before it's late"], 1)?;
    test.expect_rows(&["--target-time", &time], 2)?;
    test.expect_rows(&["--target-lsn", &lsn], 4)?;
    test.expect_refusal(&["--target-time", &too_early], "before the oldest backup")?;
    test.expect_refusal(
        &["--target-time", &test.text("SELECT now()")?],
        "past the end of the archive",
    )?;
    test.expect_refusal(&["--target-name", "never"], "is not in the archived WAL")?;
    // The window's end is just before the last commit.
    let is_current = "SELECT recoverable_to > (SELECT max(pg_xact_commit_timestamp(xmin)) - interval '1 ms' FROM t), \
                             recoverable_from = (SELECT min(finished_at) FROM ha.backups) FROM ha.status_archive";
    test.expect(is_current, "t | t")?;
    // That is the sixth row's, unless a background worker has committed between it and the switch.
    let end = test.text("SELECT recoverable_to FROM ha.status_archive")?;
    let before_end = format!("SELECT count(*) FROM t WHERE pg_xact_commit_timestamp(xmin) <= '{end}'");
    test.expect_rows(&["--target-time", &end], test.text(&before_end)?.parse()?)?;

    test.verify("1")?;
    test.expect_findings("none")?;

    let mut restored = test.restore(&[])?;
    let state = "SELECT concat_ws(' ', (SELECT count(*) FROM t), (SELECT count(*) FROM ha.nodes), pg_is_in_recovery(), \
                        current_setting('archive_mode'), current_setting('ha.node_name') = '')";
    let state = restored.session.text(state)?;
    ensure_rows!(
        state == "6 0 f off t",
        "the restored server is not one of its own: {state}"
    );
    let mut unsafe_path = test.install.command("pg_ha", None);
    unsafe_path
        .args(["restore", "--from", &test.location, "-D"])
        .arg(test.install.inside(&test.work.join("a$b")));
    let refusal = String::from_utf8(unsafe_path.output()?.stderr)?;
    ensure!(refusal.contains("cannot use the path"), "{refusal}");
    let mut again = test.install.command("pg_ha", None);
    again
        .args(["restore", "--from", &test.location, "-D"])
        .arg(test.install.inside(&restored.data));
    let refusal = format!(
        "{:#}",
        run(&mut again)
            .err()
            .context("a restore went into a data directory")?
    );
    ensure!(refusal.contains("is not empty"), "{refusal}");
    restored
        .session
        .exec("INSERT INTO t DEFAULT VALUES; CREATE TABLE more ()")
}

fn foreign_retention(stage: &Stage) -> Result<()> {
    let mut test = Backed::start(stage, PGBACKREST, plan(1))?;
    let text = format!(
        "[global]\nrepo1-path={}\nlock-path={}\nlog-level-file=off\ncompress-type=zst\n\
         repo1-retention-diff=1\nrepo1-retention-archive=1\nrepo1-retention-archive-type=incr\n\
         tablespace-map=other=/nonexistent\nlink-map=pg_wal=/nonexistent\n[shop]\n",
        test.install.inside(&test.repository).display(),
        test.install.inside(&test.work).display()
    );
    test.location = test.write_file("pgbackrest.conf", &text)?;
    test.configure("NULL")?;
    test.backup()?;
    test.write(1)?;
    let time = test.text("SELECT now()")?;
    test.write(1)?;
    test.backup()?;
    test.expect_rows(&["--target-time", &time], 1)?;
    test.configure("NULL, '1 ms'")?;
    test.backup()?;
    test.expect(
        "SELECT string_agg(state, ' ' ORDER BY backup_id) FROM ha.backups",
        "expired expired completed",
    )
}

/// Changes one byte in the middle of a file; a second call changes it back.
fn flip(path: &Path) -> Result<()> {
    let mut content = fs::read(path)?;
    let middle = content.len() / 2;
    content[middle] ^= 0x10;
    Ok(fs::write(path, content)?)
}

fn damage(stage: &Stage, driver: &'static str) -> Result<()> {
    let mut test = Backed::start(stage, driver, plan(1))?;
    let with_key = |test: &Backed, key: &str| {
        let (repository, work) = (
            test.install.inside(&test.repository),
            test.install.inside(&test.work),
        );
        let text = format!(
            "[global]\nrepo1-path={}\nlock-path={}\nlog-level-file=off\ncompress-type=zst\n\
             repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass={key}\n[shop]\n",
            repository.display(),
            work.display()
        );
        test.write_file("pgbackrest.conf", &text)
    };
    if driver == PGBACKREST {
        test.location = with_key(&test, "right-key")?;
    }
    test.exec("CREATE TABLE noise AS SELECT md5(n::text) FROM generate_series(1, 20000) n")?;
    let noise = test.text("SELECT pg_relation_filepath('noise')")?;
    test.configure("NULL")?;
    test.expect_findings("backup: age")?;
    test.backup()?;
    test.expect_findings("backup: verification")?;
    let segments = test.write(3)?;
    test.verify("NULL")?;
    let verified = "SELECT verification, verified_at IS NOT NULL, restore_time > '0' FROM ha.backups";
    test.expect(verified, "passed | t | t")?;
    test.expect_findings("none")?;
    // The scratch server was promoted to timeline 2.
    ensure!(
        test.files("/00000002")?.is_empty(),
        "the verification has written to the archive"
    );
    ensure!(
        !test.cluster.node(1)?.directory.join("data.ha/verify").exists(),
        "the scratch directory is left"
    );

    let data = test.file(if driver == DIRECTORY { "base.tar" } else { &noise })?;
    flip(&data)?;
    expect_error(test.verify("1"), "failed verification")?;
    test.expect(
        "SELECT verification, verified_at IS NULL FROM ha.backups",
        "failed | t",
    )?;
    test.expect_findings("backup: age, backup: verification")?;
    flip(&data)?;

    let segment = test.file(&segments[1])?;
    flip(&segment)?;
    test.expect_refusal(
        &[],
        if driver == DIRECTORY {
            "is damaged"
        } else {
            // It depends on the key's salt whether the damaged data can still be decompressed.
            "pgbackrest failed|is damaged"
        },
    )?;
    flip(&segment)?;
    let hidden = test.work.join("hidden");
    fs::rename(&segment, &hidden)?;
    let missing = format!("WAL segment {} is missing", segments[1]);
    expect_error(test.verify("1"), &missing)?;
    test.expect_refusal(&[], &missing)?;
    fs::rename(&hidden, &segment)?;

    if driver == PGBACKREST {
        with_key(&test, "wrong-key")?;
        test.expect_refusal(&[], "could not read stanza \"shop\"")?;
        expect_error(test.verify("1"), "failed verification")?;
        test.expect("SELECT strpos(error, '-key') FROM ha.backups", "0")?;
        with_key(&test, "right-key")?;
    }
    test.verify("1")?;
    test.expect_findings("none")
}

fn locations(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1))?;
    let one = test.cluster.node(1)?;
    let configure = |path: &Path| {
        let path = literal(&test.install.inside(path).display().to_string());
        test.exec(&format!(
            "SELECT ha.backup_configure('directory', {path}, NULL, verify_schedule => NULL)"
        ))
    };
    expect_error(configure(&test.work.join("missing")), "does not exist")?;
    expect_error(configure(&one.data().join("base")), "inside the data directory")?;
    fs::create_dir(test.work.join("theirs"))?;
    expect_error(configure(&test.work.join("theirs")), "Permission denied")?;
    let marker = r#"{"format":1,"system_identifier":7,"group":"","major_version":15,"segment_size":1048576}"#;
    test.write_file("theirs/pg_ha_backup.json", marker)?;
    expect_error(configure(&test.work.join("theirs")), "belongs to another cluster")?;
    test.expect(
        "SELECT driver IS NULL, current_setting('archive_command') = '' FROM ha.status_archive",
        "t | t",
    )?;

    let small = one.directory.join("small");
    one.mount_small_disk(&small, 1)?;
    configure(&small)?;
    expect_error(test.backup(), "No space left on device")?;
    test.expect("SELECT state FROM ha.backups", "failed")?;
    ensure!(
        fs::read_dir(small.join("base"))?.count() == 0,
        "a partial backup is left"
    );

    test.configure("NULL")?;
    test.backup()?;
    let scratch = literal(&test.install.inside(&small).display().to_string());
    test.exec(&format!(
        "ALTER SYSTEM SET ha.backup_verify_directory = {scratch}"
    ))?;
    one.restart()?;
    expect_error(test.verify("NULL"), "but a restore needs")?;
    test.expect_findings("backup: verification")?;
    test.exec("ALTER SYSTEM RESET ha.backup_verify_directory")?;
    test.exec("SELECT pg_reload_conf()")?;
    test.set_available(false)?;
    test.write(1)?;
    test.expect(
        "SELECT last_error ~ 'Permission denied', segments_waiting > 0 FROM ha.status_archive",
        "t | t",
    )?;
    test.set_available(true)?;
    test.wait_archived()
}

fn tablespaces(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1))?;
    let create = |name: &str| {
        test.install.private_directory(&test.work.join(name))?;
        let location = literal(&test.install.inside(&test.work.join(name)).display().to_string());
        test.exec(&format!("CREATE TABLESPACE {name} LOCATION {location}"))?;
        test.exec(&format!("ALTER TABLE t SET TABLESPACE {name}"))
    };
    create("early")?;
    test.configure("NULL")?;
    test.backup()?;
    test.write(2)?;
    test.verify("NULL")?;
    test.restore(&[])?.session.exec("DELETE FROM t; CHECKPOINT")?;
    test.expect_rows(&[], 2)?;
    create("late")?;
    test.verify("NULL")?;
    let mut restored = test.restore(&[])?;
    restored.session.exec("DELETE FROM t; CHECKPOINT")?;
    let location = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'late'";
    let location = restored.session.text(location)?;
    ensure!(
        location.contains(".tablespaces/"),
        "the tablespace is in {location}"
    );
    test.expect_rows(&[], 2)?;
    test.cluster.node(1)?.restart()?;
    test.expect("SELECT count(*) FROM t", "2")
}

fn links(stage: &Stage) -> Result<()> {
    let test = Backed::with_backup(stage, COMMAND, plan(1))?;
    let theirs = test.work.join("theirs");
    test.install.private_directory(&theirs)?;
    let backup = test.file("backup_label")?;
    let link = |name: &str| {
        fs::remove_dir_all(backup.with_file_name(name))?;
        std::os::unix::fs::symlink(test.install.inside(&theirs), backup.with_file_name(name))
    };
    link("pg_wal")?;
    test.expect_rows(&[], 0)?;
    link("pg_stat")?;
    test.expect_refusal(&[], "was restored as a link")?;
    ensure_rows!(
        fs::read_dir(&theirs)?.count() == 0,
        "the restore has written through a link"
    );
    Ok(())
}

/// As after `pgbackrest restore --type=time` of a backup that was taken on a standby, which has `standby.signal`.
fn in_place(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(2))?;
    let two = test.cluster.node(2)?;
    two.stop(Stop::Fast)?;
    two.write_file("recovery.signal", "")?;
    two.configure(&[("recovery_target_name", "earlier"), ("restore_command", "false")])?;
    for has_state in [true, false] {
        if !has_state {
            fs::remove_dir_all(two.directory.join("data.ha"))?;
        }
        let position = two.log_position();
        two.launch()?;
        wait::until("the member refuses to start", TIMEOUT, || {
            Ok(Probe::when(two.exit_status()?.is_some(), "it runs"))
        })?;
        let log = two.log_since(position)?;
        ensure!(
            log.contains("cannot perform point-in-time recovery on a member"),
            "{log}"
        );
    }
    Ok(())
}
