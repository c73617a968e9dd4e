//! Failure story: a group has two repositories of pgBackRest. One is down, and takes the other's backups with it; or it
//! returns, and lacks WAL that nothing reports.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::fixture::{Backed, PGBACKREST, expect_error, plan};
use crate::harness::group;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_repos",
        "a second repository gets no backups, retention or verification, or cannot be restored from",
        two,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_repos_failover",
        "a new primary finds a segment in one repository, and never sends it to the other",
        failover,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_repos_silent",
        "a repository that does not answer holds up the other's WAL and backups",
        silent,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
];

fn path(test: &Backed, repo: u32) -> PathBuf {
    test.repository.join(repo.to_string())
}

/// Writes pgBackRest's configuration, with these repositories and `more`. The second is encrypted.
fn describe(test: &mut Backed, repos: &[u32], more: &str) -> Result<()> {
    let work = test.install.inside(&test.work);
    let mut lines = vec![format!(
        "[global]\nlock-path={}\nlog-level-file=off\ncompress-type=zst\n[shop]",
        work.display()
    )];
    for &repo in repos {
        let path = test.install.inside(&path(test, repo));
        lines.push(format!("repo{repo}-path={}\nrepo{repo}-bundle=y", path.display()));
        if repo == 2 {
            lines.push("repo2-cipher-type=aes-256-cbc\nrepo2-cipher-pass=cipher-secret".to_owned());
        }
    }
    let text = format!("{}\n{more}\n", lines.join("\n"));
    test.location = test.write_file("pgbackrest.conf", &text)?;
    Ok(())
}

fn start(stage: &Stage, members: usize, repos: &[u32]) -> Result<Backed> {
    let mut test = Backed::start(
        stage,
        PGBACKREST,
        plan(members).with("ha.backup_check_interval", "1s"),
    )?;
    describe(&mut test, repos, "")?;
    test.configure("NULL")?;
    test.backup()?;
    Ok(test)
}

fn set_available(test: &Backed, repo: u32, available: bool) -> Result<()> {
    let mode = fs::Permissions::from_mode(if available { 0o700 } else { 0 });
    Ok(fs::set_permissions(path(test, repo), mode)?)
}

fn expect_states(test: &Backed, repo: u32, wanted: &str) -> Result<()> {
    let query =
        "SELECT string_agg(concat_ws('/', state, verification), ' ' ORDER BY backup_id) FROM ha.backups";
    test.expect(&format!("{query} WHERE repository = 'repo{repo}'"), wanted)
}

/// Waits until the check `backup: repository` fails, with a text that matches.
fn expect_finding(test: &Backed, pattern: &str) -> Result<()> {
    let query = format!(
        "SELECT CASE WHEN found ~ '{pattern}' THEN 'matches' ELSE found END FROM ha.doctor() \
          WHERE check_name = 'backup: repository' AND NOT ok"
    );
    test.expect(&query, "matches")
}

/// Writes a row, and waits until this repository can be restored to a time after it. Returns that time.
fn write_to(test: &Backed, repo: u32) -> Result<String> {
    test.write(1)?;
    let time = test.text("SELECT now()")?;
    test.exec("SELECT pg_current_xact_id(), pg_logical_emit_message(true, 'test', '')")?;
    test.exec("SELECT pg_switch_wal()")?;
    let reach = format!("(repositories->'repo{repo}'->>'recoverable_to')::timestamptz");
    test.expect(&format!("SELECT {reach} >= '{time}' FROM ha.status_archive"), "t")?;
    Ok(time)
}

fn two(stage: &Stage) -> Result<()> {
    let mut test = start(stage, 1, &[1])?;
    describe(&mut test, &[1, 2, 3, 4, 5], "")?;
    expect_error(test.configure("NULL"), "has 5 repositories")?;
    describe(&mut test, &[1, 2], "repo3-path=/dev/null/backups")?;
    expect_error(test.configure("NULL"), "repo3: ")?;
    describe(&mut test, &[1, 2], "")?;
    expect_finding(&test, "^repo2: is not set up")?;
    test.configure("NULL")?;
    test.backup()?;
    test.verify("NULL")?;
    expect_states(&test, 1, "completed completed/passed")?;
    expect_states(&test, 2, "completed/passed")?;
    test.expect_findings("none")?;
    test.expect_refusal(&["--repo", "3"], "has no repo3")?;

    set_available(&test, 1, false)?;
    test.write(2)?;
    expect_finding(&test, "^repo1: (?!.*repo2)")?;
    // Once the group knows that it cannot be read, the other's backup comes first.
    test.expect(
        "SELECT repositories->'repo1'->>'error' IS NOT NULL FROM ha.status_archive",
        "t",
    )?;
    expect_error(test.backup(), "Backup 4 in repo2 is not affected")?;
    test.verify("4")?;
    let time = write_to(&test, 2)?;
    let waiting = "SELECT segments_waiting > 2, last_error ~ 'repo1: ', backup_overdue, \
                          repositories->'repo2'->'segments_waiting', repositories->'repo2'->'backup_overdue', \
                          repositories->'repo1'->>'error' IS NOT NULL FROM ha.status_archive";
    test.expect(waiting, "t | t | t | 0 | false | t")?;
    test.expect_rows(&["--target-time", &time], 3)?;
    // The remedy for a full second repository works while the first is down.
    test.configure("NULL, '1 ms'")?;
    expect_states(&test, 2, "expired/passed completed/passed")?;

    set_available(&test, 1, true)?;
    write_to(&test, 1)?;
    test.expect_rows(&["--repo", "1"], 4)?;
    test.backup()?;
    test.verify("NULL")?;
    expect_states(&test, 1, "expired expired/passed failed completed/passed")?;
    expect_states(&test, 2, "expired/passed expired/passed completed/passed")?;
    test.expect_findings("none")?;
    let left = test.files("backup.manifest.copy")?;
    ensure!(left.len() == 2, "{left:?}");

    // Without a target, a restore takes the repository that reaches further, not the first.
    set_available(&test, 1, false)?;
    write_to(&test, 2)?;
    test.destroy()?;
    set_available(&test, 1, true)?;
    set_available(&test, 2, false)?;
    test.expect_refusal(&[], "repo2 cannot be read, and may have later commits")?;
    set_available(&test, 2, true)?;
    test.expect_rows(&[], 5)?;
    test.expect_rows(&["--repo", "repo1"], 4)
}

fn failover(stage: &Stage) -> Result<()> {
    let test = start(stage, 3, &[1, 2])?;
    set_available(&test, 2, false)?;
    test.write(3)?;
    write_to(&test, 1)?;
    let old = test.primary()?;
    old.kill_server()?;
    set_available(&test, 2, true)?;
    group::other_primary(&test.cluster, old)?;
    write_to(&test, 2)?;
    test.expect_rows(&["--repo", "2"], 5)?;
    old.start()?;
    group::wait_complete(&test.cluster)?;

    // A switchover during the outage.
    set_available(&test, 2, false)?;
    write_to(&test, 1)?;
    let old = test.primary()?;
    group::switch_over(old, test.cluster.node(old.number % 3 + 1)?)?;
    group::other_primary(&test.cluster, old)?;
    write_to(&test, 1)?;
    test.verify("1")?;
    set_available(&test, 2, true)?;
    write_to(&test, 2)?;
    test.verify("NULL")?;
    test.expect_findings("none")?;
    test.expect_rows(&["--repo", "2"], 8)
}

fn silent(stage: &Stage) -> Result<()> {
    let mut test = start(stage, 1, &[1, 2])?;
    // It accepts connections and says nothing. With static keys and this endpoint, pgBackRest asks no other host.
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    let dead = format!(
        "repo1-type=s3\nrepo1-s3-bucket=backups\nrepo1-s3-region=us-east-1\nrepo1-s3-uri-style=path\n\
         repo1-s3-endpoint=127.0.0.1\nrepo1-storage-port={}\nrepo1-storage-verify-tls=n\n\
         repo1-s3-key-type=shared\nrepo1-s3-key=access\nrepo1-s3-key-secret=s3-secret",
        listener.local_addr()?.port()
    );
    describe(&mut test, &[1, 2], &dead)?;
    let time = write_to(&test, 2)?;
    expect_finding(&test, "^repo1: pgbackrest failed|^repo1: no answer")?;
    test.exec("SELECT ha.backup_start()")?;
    test.expect_rows(&["--target-time", &time], 1)?;
    expect_error(test.wait_for("3"), "Backup 3 in repo2 is not affected")?;

    describe(&mut test, &[2], "")?;
    test.configure("NULL, '7 days'")?;
    test.verify("NULL")?;
    test.expect("SELECT DISTINCT repository FROM ha.backups", "repo2")?;
    test.expect_findings("none")?;
    ensure!(
        !test.primary()?.log_since(0)?.contains("-secret"),
        "the log shows a secret"
    );
    test.expect_rows(&[], 1)
}
