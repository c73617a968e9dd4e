//! The procedures of the manual, as steps under a [`Watch`]. The first group's members with data are on db1 to db3.

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::guides::INSTALL;
use super::super::machines::{DATA, Machines};
use super::watch::Watch;
use crate::harness::wait::{self, Probe, TIMEOUT};

pub(super) const BACKUPS: &str = "/mnt/backup/shop";

/// Runs the installation page's command for this host, with further options.
fn follow_manual(watch: &Watch<'_>, number: usize, options: &str) -> Result<()> {
    let name = format!(" --name n{number} ");
    let mut commands = INSTALL.lines().filter(|line| line.starts_with("pg_ha "));
    let command = commands.find(|line| line.contains(&name));
    let script = format!("{} {options}", command.context("the page lacks a command")?);
    watch.run(number, "root", &script).map(drop)
}

/// Debian's default server, with these lines in its configuration, becomes the first member.
pub(super) fn init(watch: &Watch<'_>, settings: &str, options: &str) -> Result<()> {
    let create = format!(
        "pg_createcluster 15 main -- --no-sync
         printf '%s\\n' 'fsync = off' 'shared_buffers = 16MB' \"{settings}\" >>/etc/postgresql/15/main/postgresql.conf
         pg_ctlcluster 15 main start"
    );
    watch.hosts.run(1, "root", &create)?;
    follow_manual(watch, 1, options)
}

pub(super) fn standby(watch: &Watch<'_>, number: usize) -> Result<()> {
    follow_manual(watch, number, "")
}

/// `witness` or `join`.
pub(super) fn add(watch: &Watch<'_>, number: usize, command: &str, name: &str) -> Result<()> {
    let script = format!("pg_ha {command} -D {DATA} --name {name} --from db1.example.com");
    watch
        .run(number, "root", &format!("{script} --dry-run\n{script}"))
        .map(drop)
}

pub(super) fn await_standbys(watch: &Watch<'_>, count: usize) -> Result<()> {
    watch.await_true(&format!(
        "SELECT count(*) = {count} FROM ha.status WHERE role = 'standby' AND state = 'streaming'"
    ))
}

/// Takes a backup, and waits until the archive has all WAL.
pub(super) fn backup(watch: &Watch<'_>) -> Result<()> {
    watch.await_true("SELECT recoverable_from IS NOT NULL FROM ha.status_archive")?;
    watch.operate("pg_ha backup; pg_ha backup list")?;
    let switch = "SELECT pg_walfile_name(pg_switch_wal())";
    let segment = watch.hosts.sql(watch.primary()?, "shop", switch)?;
    watch.await_true(&format!(
        "SELECT last_archived_wal >= '{segment}' FROM pg_stat_archiver"
    ))
}

/// Restores beside the primary.
pub(super) fn restore(watch: &Watch<'_>, location: &str) -> Result<()> {
    watch.operate(&format!(
        "pg_ha backup verify; pg_ha restore -D restored --from {location} --port 5544; pg_ha stop -D restored"
    ))
}

/// The primary is cut off and writes on, so that it must rewind.
pub(super) fn fail_over(watch: &Watch<'_>) -> Result<()> {
    let hosts = watch.hosts;
    let old = watch.primary()?;
    hosts.switch.set_link(old, false)?;
    hosts.sql(old, "shop", "CHECKPOINT")?;
    wait::until("another member is the primary", TIMEOUT, || {
        Ok(Probe::when(watch.primary()? != old, "none"))
    })?;
    watch.look("the loss of the primary")?;
    hosts.switch.set_link(old, true)?;
    hosts.until(
        old,
        "psql -XAtc 'SELECT status FROM pg_stat_wal_receiver' | grep streaming",
    )?;
    await_standbys(watch, 2)
}

/// Commands that fail after they have logged in.
pub(super) fn mistakes(watch: &Watch<'_>, number: usize) -> Result<()> {
    for script in [
        format!("pg_ha standby -D {DATA} --name n1 --from db1.example.com"),
        format!("pg_ha join -D {DATA} --name n1 --from db1.example.com"),
        format!("pg_ha standby -D {DATA} --name n9 --from db1.example.com -c shared_buffers=none"),
    ] {
        let (has_succeeded, text) = watch.attempt(number, "root", &script, &[])?;
        ensure!(!has_succeeded, "{script} had to fail: {text}");
    }
    Ok(())
}

/// A plain server with the database `blog`. The passwords of its administrator and its owner get into files on db1.
pub(super) fn start_source(watch: &Watch<'_>, number: usize) -> Result<()> {
    let admin = watch.invent("the source's password")?;
    let owner = watch.invent("an imported role's password")?;
    let variables = [("ADMIN", &*admin), ("OWNER", &*owner)];
    watch.hosts.add_name(number, "old.example.com")?;
    let start = "initdb --no-sync --auth-local=trust --auth-host=scram-sha-256 data
        echo 'host all admin samenet scram-sha-256' >>data/pg_hba.conf
        pg_ctl start -D data -l data.log \
          -o '-c wal_level=logical -c fsync=off -c shared_buffers=16MB -c listen_addresses=* -k /run/postgresql'
        printf '%s\\n' \"CREATE ROLE blog LOGIN PASSWORD '$OWNER';\" \
          \"CREATE ROLE admin LOGIN REPLICATION CREATEDB CREATEROLE PASSWORD '$ADMIN' IN ROLE blog;\" \
          'CREATE DATABASE blog OWNER blog;' '\\c blog' 'SET ROLE blog;' 'CREATE TABLE posts (id int PRIMARY KEY);' \
          'INSERT INTO posts VALUES (1);' | psql -X -h /run/postgresql -v ON_ERROR_STOP=1";
    watch.run_with(number, POSTGRES, start, &variables)?;
    let save =
        "umask 077; echo \"old.example.com:5432:*:admin:$ADMIN\" >>.pgpass; echo \"blog:$OWNER\" >passwords";
    watch.run_with(1, POSTGRES, save, &variables).map(drop)
}

/// A group's repository, which pgBackRest encrypts.
pub(super) fn encrypt_backups(watch: &Watch<'_>, file: &str) -> Result<()> {
    let passphrase = watch.invent("the repository's passphrase")?;
    let script = format!(
        "umask 077; mkdir {BACKUPS}
         printf '%s\\n' [global] repo1-path={BACKUPS} repo1-cipher-type=aes-256-cbc \"repo1-cipher-pass=$PASSPHRASE\" >{file}
         psql -X shop -c \"SELECT ha.backup_configure('pgbackrest', '{file}', '@daily')\""
    );
    watch
        .run_with(1, POSTGRES, &script, &[("PASSPHRASE", &passphrase)])
        .map(drop)
}
