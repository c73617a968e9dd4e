//! Failure story: an encrypted repository shows a row or a name, or a lost or changed key stops the archive or a restore.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::fixture::{Backed, DIRECTORY, expect_error, plan};
use crate::harness::group;
use crate::harness::install::run;
use crate::harness::sql::literal;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_encrypted_group",
        "with a key, a file is stored in clear, or a restore with a wrong key or after a change of key goes wrong",
        whole_life,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_encrypted_lost_key",
        "a member without the key stops archiving, replaces a file, fails a good backup, or stores a tablespace in clear",
        lost_key,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
];

const SECRET: &str = "confidential";

/// The text of a new key file, and its public key.
fn new_key() -> Result<(String, String)> {
    let text = String::from_utf8(std::process::Command::new("age-keygen").output()?.stdout)?;
    let public = text.lines().find_map(|line| line.strip_prefix("# public key: "));
    Ok((
        text.clone(),
        public.context("age-keygen names no public key")?.to_owned(),
    ))
}

fn set_key(test: &Backed, path: &str) -> Result<()> {
    test.exec(&format!(
        "SELECT ha.backup_configure(key_file => {})",
        literal(path)
    ))
}

/// Each file is encrypted, or is one of the three kinds that name nothing.
fn expect_nothing_in_clear(test: &Backed) -> Result<()> {
    for path in test.files("")? {
        let (name, content) = (path.to_string_lossy(), fs::read(&path).unwrap_or_default());
        let text = String::from_utf8_lossy(&content);
        let is_silent = name.ends_with(".json")
            && ![SECRET, test.database(), "node1"]
                .iter()
                .any(|it| text.contains(it));
        let is_encrypted = text.starts_with("age-encryption.org/v1") && !text.contains(SECRET);
        ensure_rows!(
            is_silent || is_encrypted || content.is_empty(),
            "{name} is in clear"
        );
    }
    Ok(())
}

fn whole_life(stage: &Stage) -> Result<()> {
    let test = Backed::with_backup(stage, DIRECTORY, plan(2))?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.exec(&format!("CREATE TABLE {SECRET} AS SELECT '{SECRET}'::text"))?;
    group::switch_over(one, two)?;
    group::other_primary(&test.cluster, one)?;
    group::wait_complete(&test.cluster)?;
    test.write(1)?;
    test.wait_archived()?;

    let ((first, first_public), (second, second_public)) = (new_key()?, new_key()?);
    expect_error(set_key(&test, "/absent/key"), "Could not read key file")?;
    expect_error(set_key(&test, &first), "not an absolute path")?;
    let inside = test.write_file(&format!("{}/key", test.repository.display()), &first)?;
    expect_error(set_key(&test, &inside), "inside the location")?;
    fs::remove_file(test.install.outside(Path::new(&inside)))?;
    // Each member finds its own file at this path.
    let own = "/proc/self/cwd/../own.key";
    test.write_file(&two.directory.join("own.key").to_string_lossy(), &first)?;
    expect_error(
        set_key(&test, own),
        &format!("On member \"{}\": could not read", one.name),
    )?;

    let key = test.write_file("it's a key", &first.replace('\n', "\r\n"))?;
    set_key(&test, &key)?;
    test.expect(
        "SELECT count(*) FROM ha.backups WHERE kind = 'full' AND state = 'completed'",
        "2",
    )?;
    test.verify("NULL")?;
    test.expect_findings("backup: encryption")?;
    test.write(1)?;
    test.exec("SELECT ha.backup_configure(retention => '1 ms')")?;
    test.backup_of_kind("full")?;
    test.expect("SELECT count(*) FROM ha.backups WHERE state = 'completed'", "1")?;
    test.exec("SELECT ha.backup_configure(retention => '1 day')")?;
    test.write(1)?;
    let (id, _) = test.backup_of_kind("incremental")?;
    test.verify(&id)?;
    test.expect_findings("none")?;
    expect_nothing_in_clear(&test)?;
    let by_hand = r#"age -d -i "$1" "$2" | zstd -dc | tar -t | grep -c global/pg_control"#;
    let mut command = test.install.command("/bin/sh", None);
    run(command
        .args(["-c", by_hand, "sh", &key])
        .arg(test.install.inside(&test.files("base.tar.zst.age")?[0])))?;

    let wrong = test.write_file("wrong", &second)?;
    test.expect_refusal(&[], "is encrypted, and no key file was given")?;
    test.expect_refusal(
        &["--key-file", &wrong],
        &format!("no key of \"{wrong}\" opens it"),
    )?;
    test.expect_rows(&["--key-file", &key], 3)?;
    let (without, with) = (test.listed(&[])?, test.listed(&["--key-file", &key])?);
    ensure!(
        without
            .iter()
            .all(|row| row["error"].is_null() && row["keys"][0] == *first_public),
        "{without:?}"
    );
    ensure!(
        without[1]["verification"] == "passed" && without[1]["verified_by"].is_null(),
        "{without:?}"
    );
    ensure!(with[1]["verified_by"].is_string(), "{with:?}");

    // The new key alone would leave the backups so far without theirs.
    expect_error(set_key(&test, &wrong), "former key")?;
    let both = test.write_file("both", &format!("{second}{first}"))?;
    set_key(&test, &both)?;
    test.expect("SELECT count(*) FROM ha.backups WHERE state = 'completed'", "3")?;
    test.write(1)?;
    test.wait_archived()?;
    let listed = test.listed(&[])?;
    ensure!(
        listed[0]["keys"] == serde_json::json!([first_public, second_public]),
        "{listed:?}"
    );
    test.expect_rows(
        &[
            "--key-file",
            &both,
            "--backup",
            listed[1]["label"].as_str().unwrap_or_default(),
        ],
        4,
    )?;
    // The new backup may begin in a segment from before the change.
    test.checkpoint()?;
    test.full_backup()?;
    test.expect_rows(&["--key-file", &wrong], 4)?;

    test.exec("SELECT ha.backup_disable()")?;
    expect_error(test.configure("NULL, '1 day'"), "is encrypted")
}

fn lost_key(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1))?;
    let (one, (text, _)) = (test.cluster.node(1)?, new_key()?);
    let (key, space) = (test.write_file("key", &text)?, test.work.join("space"));
    test.install.private_directory(&space)?;
    let location = literal(&test.install.inside(&space).to_string_lossy());
    test.exec(&format!("CREATE TABLESPACE {SECRET} LOCATION {location}"))?;
    test.exec(&format!("ALTER TABLE t SET TABLESPACE {SECRET}"))?;
    test.configure(&format!("NULL, key_file => {}", literal(&key)))?;
    test.expect("SELECT state FROM ha.backups", "completed")?;
    test.verify("NULL")?;
    expect_nothing_in_clear(&test)?;

    fs::remove_file(test.work.join("key"))?;
    let name = test.write(1)?.remove(0);
    test.wait_archived()?;
    test.expect(
        "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name = 'backup: key'",
        "1",
    )?;
    expect_error(test.verify("NULL"), "Could not read key file")?;
    ensure!(
        test.listed(&[])?[0]["verification"] == "passed",
        "the lack of the key counts against the backup"
    );

    let (copy, stored) = (test.work.join(&name), test.file(&name)?);
    let (mut segment, before) = (
        fs::read(one.data().join("pg_wal").join(&name))?,
        fs::read(&stored)?,
    );
    let program = |action: &str, arguments: &[&Path]| {
        let mut command = test.install.command("pg_ha_backup", None);
        command
            .args([action, "directory", &test.location])
            .args(arguments);
        Ok::<_, anyhow::Error>(command.output()?.status.code())
    };
    for wanted in [0, 1] {
        fs::write(&copy, &segment)?;
        test.install.chown_to_server(&copy)?;
        let status = program("wal-push", &[&test.install.inside(&copy)])?;
        ensure!(
            status == Some(wanted),
            "sending the segment again ends with {status:?}, not {wanted}"
        );
        segment[100] ^= 1;
    }
    ensure_rows!(
        fs::read(&stored)? == before,
        "a file that no key opens was replaced"
    );
    let status = program("wal-fetch", &[name.as_ref(), &test.install.inside(&copy)])?;
    ensure_rows!(
        status == Some(200),
        "a file that no key opens is fetched with {status:?}"
    );

    test.write_file("key", &text)?;
    test.expect_rows(&["--key-file", &key], 1)
}
