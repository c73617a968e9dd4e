//! Failure story: every backup reads and stores all data; or an incremental one restores other rows, or its WAL summaries
//! hold up a failover.

use std::fs::{self, File};

use anyhow::{Result, ensure};

use super::fixture::{Backed, DIRECTORY, plan};
use crate::harness::group;
use crate::harness::injection::Points;
use crate::harness::install::run;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "backup_incremental",
    "backups stay full on a sound release, or a chain does not survive a failover, a verification or retention",
    chain,
)
.needs(&[Need::Postgres(17), Need::InjectionPoints])
.full_only()];

const ROWS: &str =
    "SELECT md5(string_agg(wide::text, ',' ORDER BY id)) || (SELECT count(*) FROM shrunk) FROM wide";

/// Unpacks the last backup with PostgreSQL's own program and with pg_ha's, and compares the files.
const COMPARE: &str = r#"set -eu; cd "$1"; bin=$2; repository=$3; count=0
for backup in "$repository"/base/*; do
    mkdir -m 700 "part$count"; tar -xf "$count.tar" -C "part$count"; cp "$backup/backup_manifest" "part$count"
    count=$((count + 1))
done
"$bin/pg_combinebackup" --no-manifest --no-sync -o theirs "part$((count - 2))" "part$((count - 1))"
"$bin/pg_ha_backup" unpack --driver directory --from "$repository" --pgdata "$PWD/ours" --tablespaces "$PWD/spaces"
diff -r -x pg_ha_configuration -x tablespace_map -x standby.signal -x '*.conf' ours theirs >&2"#;

fn expect_summaries(test: &Backed, wanted: &str) -> Result<()> {
    let mut nodes = test.cluster.nodes.iter();
    nodes.try_for_each(|node| node.eventually("SHOW summarize_wal", wanted))
}

/// Changes some rows, and takes a backup of this kind.
fn change_and_back_up(test: &Backed, kind: &str) -> Result<String> {
    test.exec("UPDATE wide SET v = md5(v) WHERE id % 5000 = 0")?;
    // A standby's backup begins at the last checkpoint that it has replayed.
    test.exec("CHECKPOINT")?;
    let end = test.text("SELECT pg_current_wal_flush_lsn()")?;
    test.expect(
        &format!("SELECT bool_and(replay_lsn >= '{end}') FROM pg_stat_replication"),
        "t",
    )?;
    let id = test.backup()?;
    test.expect(
        &format!("SELECT kind FROM ha.backups WHERE backup_id = {id}"),
        kind,
    )?;
    Ok(id)
}

fn expect_restore(test: &Backed) -> Result<()> {
    let (wanted, found) = (test.text(ROWS)?, test.restore(&[])?.session.text(ROWS)?);
    ensure_rows!(found == wanted, "the restored rows are {found}, not {wanted}");
    Ok(())
}

fn compare_with_postgres(test: &Backed) -> Result<()> {
    for (index, archive) in test.files("base.tar.zst")?.into_iter().enumerate() {
        let path = test.work.join(format!("{index}.tar"));
        fs::write(&path, zstd::decode_all(File::open(archive)?)?)?;
        test.install.chown_to_server(&path)?;
    }
    let mut command = test.install.command("/bin/sh", None);
    command
        .args(["-c", COMPARE, "sh"])
        .arg(test.install.inside(&test.work));
    command.arg(test.text("SELECT setting FROM pg_config WHERE name = 'BINDIR'")?);
    run(command.arg(&test.location)).map(drop)
}

fn chain(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "all")?;
    let plan = (1..=3).fold(plan(3), |plan, number| points.attach(plan, number));
    let test = Backed::start(stage, DIRECTORY, plan)?;
    let one = test.cluster.node(1)?;
    test.configure("NULL")?;
    test.exec(
        "CREATE TABLE wide AS SELECT id, sha512(id::text::bytea)::text AS v FROM generate_series(1, 100000) id; \
         CREATE TABLE shrunk AS SELECT * FROM wide LIMIT 5000; CREATE TABLE dropped AS TABLE shrunk",
    )?;
    if matches!(test.text("SHOW server_version_num")?.parse::<u32>()?, ..170_013 | 180_000..180_008 | 190_000)
    {
        expect_summaries(&test, "off")?;
        test.exec("SELECT ha.parameter_set('summarize_wal', 'on')")?;
        expect_summaries(&test, "on")?;
        change_and_back_up(&test, "full")?;
        change_and_back_up(&test, "full")?;
        test.exec("SELECT ha.parameter_set('summarize_wal', NULL)")?;
        expect_summaries(&test, "off")?;
    }
    // As after a minor upgrade.
    let _sound = points.hold("sound_summaries")?;
    expect_summaries(&test, "on")?;
    test.exec("VACUUM FREEZE")?;
    change_and_back_up(&test, "full")?;
    test.exec("DELETE FROM shrunk WHERE id > 2000; DROP TABLE dropped; CREATE TABLE added AS TABLE shrunk")?;
    test.exec("VACUUM shrunk")?;
    change_and_back_up(&test, "incremental")?;
    test.expect("SELECT min(bytes) * 5 < max(bytes) FROM ha.backups", "t")?;
    compare_with_postgres(&test)?;
    expect_restore(&test)?;

    group::kill_with_unreplicated_wal(&test.cluster, || one.exec("BEGIN; DELETE FROM shrunk; ROLLBACK"))?;
    let log = group::other_primary(&test.cluster, one)?.log_since(0)?;
    ensure!(!log.contains("still waiting for WAL summarization"), "{log}");
    one.start()?;
    group::wait_complete(&test.cluster)?;
    let id = change_and_back_up(&test, "incremental")?;
    // Also that of the rewound member.
    let has_caught_up = format!(
        "SELECT summarized_lsn >= '{}' FROM pg_get_wal_summarizer_state()",
        test.text("SELECT redo_lsn FROM pg_control_checkpoint()")?
    );
    for node in &test.cluster.nodes {
        node.exec("SELECT pg_reload_conf()")?;
        node.eventually(&has_caught_up, "t")?;
    }
    test.verify(&id)?;
    test.expect_findings("none")?;

    // The full backup outlasts its retention for as long as the last one needs it.
    test.exec("SELECT ha.backup_configure(retention => '1 ms')")?;
    test.verify(&id)?;
    expect_restore(&test)?;
    change_and_back_up(&test, "full")?;
    test.expect("SELECT count(*) FROM ha.backups WHERE state = 'completed'", "1")?;
    expect_restore(&test)?;

    test.exec("SELECT ha.parameter_set('summarize_wal', 'off')")?;
    expect_summaries(&test, "off")?;
    test.exec("SELECT ha.parameter_set('summarize_wal', NULL)")?;
    expect_summaries(&test, "on")?;
    test.exec("SELECT ha.backup_disable()")?;
    expect_summaries(&test, "off")
}
