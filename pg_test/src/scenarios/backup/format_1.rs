//! Failure story: a repository in the first format no longer restores, or new backups do not go on in it.

use anyhow::{Result, ensure};

use super::fixture::{Backed, DIRECTORY, expect_error, plan};
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::install::run;
use crate::harness::node::Stop;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_format_1",
        "a backup that pg_basebackup has written, in full or from WAL summaries, does not restore or is built on",
        restores,
    )
    .full_only(),
    Scenario::new(
        "backup_format_rolling",
        "a rolling upgrade leaves a gap in the archive, or the previous release's program misreads the new format",
        rolling,
    )
    .needs(&[Need::Release("0.8.0")])
    .full_only(),
];

/// Stores a backup with the label `$2` as the first format has it. `$3` is the label of its full backup, or empty.
const TAKE: &str = r#"set -eu; cd "$1/base"; label=$2; parent=$3; bin=$4; shift 4
"$bin/pg_basebackup" "$@" -Ft -Xnone -cfast --compress=client-zstd -D "$label.new" \
    ${parent:+--incremental="$parent/backup_manifest"}
lsn() {
    found=$(sed -n "s/.*\"$1\": \"\([0-9A-F/]*\).*/\1/p" "$label.new/backup_manifest")
    echo $(((0x${found%/*} << 32) + 0x${found#*/}))
}
printf '{"label": "%s", %s "timeline": 1, "start_lsn": %s, "stop_lsn": %s, "finished_at": %s, "bytes": %s,
         "checksums": 1, "has_sound_summaries": true}' "$label" "${parent:+\"parent\": \"$parent\",}" \
    "$(lsn Start-LSN)" "$(lsn End-LSN)" "$(date +%s%6N)" "$(cat "$label.new"/* | wc -c)" >description
mv description "$label.new/backup.json"; mv "$label.new" "$label""#;

fn take(test: &Backed, label: &str, parent: &str) -> Result<()> {
    let mut command = test.install.command("/bin/sh", None);
    command.args(["-c", TAKE, "sh", &test.location, label, parent]);
    command.arg(test.text("SELECT setting FROM pg_config WHERE name = 'BINDIR'")?);
    let (socket, port) = (
        test.text("SHOW unix_socket_directories")?,
        test.text("SHOW port")?,
    );
    run(command.args(["-U", "postgres", "-h", &socket, "-p", &port]))?;
    test.write(1)?;
    test.wait_archived()
}

fn restores(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1))?;
    test.configure("NULL")?;
    let format = || {
        let marker: serde_json::Value =
            serde_json::from_slice(&std::fs::read(test.file("pg_ha_backup.json")?)?)?;
        Ok::<_, anyhow::Error>(marker["format"].as_u64())
    };
    let has_summaries = test.install.has_setting("summarize_wal");
    if has_summaries {
        test.exec("SELECT ha.parameter_set('summarize_wal', 'on')")?;
        test.expect("SHOW summarize_wal", "on")?;
    }
    take(&test, "1", "")?;
    test.expect_rows(&["--backup", "1"], 1)?;
    test.write(1)?;
    take(&test, "2", if has_summaries { "1" } else { "" })?;
    test.expect_rows(&["--backup", "2"], 3)?;
    ensure!(format()? == Some(1), "the format was raised without a new file");
    test.backup_of_kind("full")?;
    ensure!(
        format()? == Some(2),
        "the previous release would misread the new backup"
    );
    test.backup_of_kind("incremental")?;
    test.expect_rows(&["--backup", "2"], 3)?;
    test.expect_rows(&[], 3)
}

fn rolling(stage: &Stage) -> Result<()> {
    let old = release_files("0.8.0")?;
    let test = Backed::start_with(
        stage,
        DIRECTORY,
        plan(2).private_copies(Some(old.clone())),
        |one| {
            one.on("postgres").exec("CREATE DATABASE demo")?;
            one.exec("CREATE EXTENSION pg_ha")
        },
    )?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.configure("NULL")?;
    let (_, first) = test.backup_of_kind("full")?;
    for node in [two, one] {
        if node.name == one.name {
            group::switch_over(one, two)?;
            group::other_primary(&test.cluster, one)?;
            group::wait_complete(&test.cluster)?;
        }
        // The running server uses the new program from now on.
        node.install
            .replace_extension(&stage.install.extension_files()?)?;
        test.write(1)?;
        test.backup_of_kind("full")?;
        node.restart()?;
        group::wait_complete(&test.cluster)?;
        test.write(1)?;
    }
    test.backup_of_kind("full")?;
    ensure!(
        test.files("hashes")?.is_empty(),
        "the new format was written too early"
    );
    expect_error(
        test.exec("SELECT ha.backup_configure(key_file => '/key')"),
        "does not exist",
    )?;
    test.exec("ALTER EXTENSION pg_ha UPDATE")?;
    // Each member writes that line once it knows of the update.
    test.cluster.on_all(|node| {
        node.eventually(
            "SELECT count(*) FROM pg_file_settings WHERE name = 'wal_consistency_checking'",
            "1",
        )
    })?;
    test.backup_of_kind("full")?;
    test.write(1)?;
    test.backup_of_kind("incremental")?;
    test.verify("1")?;
    test.expect_findings("none")?;
    test.expect_rows(&["--backup", &first], 5)?;
    test.expect_rows(&[], 5)?;
    one.stop(Stop::Fast)?;
    one.install.replace_extension(&old)?;
    test.expect_refusal(&[], "has format 2")
}
