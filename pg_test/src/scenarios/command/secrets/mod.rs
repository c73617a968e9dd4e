//! Failure story: a password or a key gets into a backup, the WAL, a dump, a change stream, a log, a command's output, a
//! page or a process list.
//!
//! A secret's only homes are the state directories and the user's own password files. A member's key has a directory of
//! its own.

mod procedures;
mod processes;
mod search;
mod watch;

use anyhow::{Result, ensure};
use testkit::account::POSTGRES;
use testkit::host::Version;

use self::procedures::BACKUPS;
use self::watch::{AUTHORITY, CONTROL, Watch};
use super::hosts::Hosts;
use super::machines::DATA;
use crate::runner::scenario::{Need, Scenario, Stage, server_17};

const fn secrets(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run).needs(&[Need::Hosts]).weight(2)
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    secrets(
        "secrets_set_up",
        "a secret leaves when a group is set up and backed up",
        |stage| watched(stage, &Hosts::start(stage, 2)?, set_up),
    ),
    secrets(
        "secrets_operations",
        "a secret leaves in a change of primary, of members, of certificates or of the password",
        |stage| watched(stage, &Hosts::start(stage, 4)?, operations),
    )
    .full_only(),
    secrets("secrets_join", "a secret leaves in a join or a part", |stage| {
        watched(stage, &Hosts::start(stage, 4)?, join)
    })
    .full_only(),
    secrets("secrets_import", "a secret leaves in an import", |stage| {
        watched(stage, &Hosts::start(stage, 4)?, import)
    })
    .full_only(),
    secrets(
        "secrets_repository",
        "the passphrase of an encrypted repository leaves",
        |stage| watched(stage, &Hosts::start(stage, 1)?, repository),
    )
    .needs(&[Need::Hosts, Need::BackupTools])
    .full_only(),
    secrets(
        "secrets_in_place",
        "a secret leaves in a major upgrade",
        |stage| {
            let bin = server_17()?;
            let hosts = Hosts::start_with(stage, 2, Some(Version { major: 17, bin: &bin }))?;
            watched(stage, &hosts, in_place)
        },
    )
    .needs(&[Need::Hosts, Need::From15To17])
    .full_only(),
];

/// A server that records every statement, with its parameters.
const TALKATIVE: &str = "log_statement = all
log_min_duration_statement = 0
log_replication_commands = on
log_connections = on
shared_preload_libraries = pg_stat_statements";

/// The places in which the search must find a row's value.
const CONTROL_PLACES: [&str; 8] = [
    "/main/base/",
    "/main/pg_wal/",
    "unpacked/base/",
    "unpacked/wal/",
    "shown/dump",
    "shown/pgoutput",
    "shown/test_decoding",
    "shown/processes",
];

fn watched(stage: &Stage, hosts: &Hosts, steps: fn(&Watch<'_>) -> Result<()>) -> Result<()> {
    let watch = Watch::new(stage, hosts)?;
    let result = hosts.with_logs(steps(&watch));
    match (watch.verdict(), result) {
        (Err(leaks), Err(error)) => Err(error.context(leaks)),
        (verdict, result) => verdict.and(result),
    }
}

/// The installation page's set-up with this many members, and backups.
fn create_group(watch: &Watch<'_>, members: usize, settings: &str) -> Result<()> {
    let options = format!("--backup-to {BACKUPS}");
    watch.step("init", |watch| procedures::init(watch, settings, &options))?;
    (2..=members).try_for_each(|number| watch.step("standby", |watch| procedures::standby(watch, number)))
}

fn set_up(watch: &Watch<'_>) -> Result<()> {
    create_group(watch, 1, "")?;
    let control = watch.invent(CONTROL)?;
    watch.step("standby and backup", |watch| {
        // The server compresses this value.
        let row = format!("SELECT '{control}' || repeat('-', 5000) FROM pg_sleep(0.5)");
        watch
            .hosts
            .sql(1, "shop", &format!("CREATE TABLE notes AS {row}"))?;
        procedures::standby(watch, 2)?;
        procedures::backup(watch)
    })?;
    let places = watch.take_places(CONTROL);
    for wanted in CONTROL_PLACES {
        let is_found = places.iter().any(|place| place.contains(wanted));
        ensure!(
            is_found,
            "the search has missed {wanted}; it has found {places:?}"
        );
    }
    Ok(())
}

fn operations(watch: &Watch<'_>) -> Result<()> {
    create_group(watch, 3, TALKATIVE)?;
    watch.step("tls", |watch| {
        watch.operate("pg_ha tls enable --force; pg_ha tls renew")
    })?;
    ensure!(watch.knows(AUTHORITY), "the group has no authority");
    watch.step("witness", |watch| {
        procedures::add(watch, 4, "witness", "w1")?;
        watch.operate("pg_ha database add wiki")
    })?;
    watch.step("new secrets", |watch| {
        watch.operate("pg_ha tls renew --authority --yes; pg_ha rotate-password; pg_ha part w1 --yes")
    })?;
    watch.step("switchover and reinit", |watch| {
        watch.operate("pg_ha switchover n2; pg_ha reinit n3 --yes")?;
        procedures::await_standbys(watch, 2)
    })?;
    watch.step("rejoin", procedures::fail_over)?;
    watch.step("restore", |watch| {
        procedures::backup(watch)?;
        procedures::restore(watch, BACKUPS)
    })
}

fn join(watch: &Watch<'_>) -> Result<()> {
    create_group(watch, 1, TALKATIVE)?;
    watch.step("mistakes", |watch| {
        watch.operate("pg_ha tls enable --force")?;
        procedures::mistakes(watch, 2)
    })?;
    watch.step("join", |watch| {
        watch.operate("psql -X shop -c 'CREATE TABLE orders (id serial PRIMARY KEY)'")?;
        procedures::add(watch, 4, "join --consistency eventual", "eu1")
    })?;
    watch.step("two groups", |watch| {
        watch.operate("pg_ha database add wiki; pg_ha rotate-password; pg_ha diff")
    })?;
    watch.step("part", |watch| {
        watch.operate("pg_ha part --group eu1 --yes")?;
        procedures::backup(watch)
    })
}

/// The member that finishes the import is not the one that has the user's password file.
fn import(watch: &Watch<'_>) -> Result<()> {
    create_group(watch, 2, TALKATIVE)?;
    watch.step("import", |watch| {
        procedures::start_source(watch, 4)?;
        let command =
            "pg_ha import --from 'host=old.example.com user=admin sslmode=disable' --passwords passwords";
        watch.operate(&format!("{command} --dry-run; {command}; pg_ha import --status"))?;
        procedures::backup(watch)
    })?;
    watch.step("cut-over", |watch| {
        procedures::standby(watch, 3)?;
        watch.operate("pg_ha switchover n3")?;
        let insert = "psql -X -h /run/postgresql blog -c 'INSERT INTO posts VALUES (2)'";
        watch.run(4, POSTGRES, insert)?;
        watch.operate("pg_ha import; pg_ha import --finish")?;
        procedures::backup(watch)
    })?;
    let rows = watch.hosts.sql(3, "blog", "SELECT sum(id) FROM posts")?;
    ensure_rows!(rows == "3", "the ids of the imported rows add up to {rows}");
    Ok(())
}

fn repository(watch: &Watch<'_>) -> Result<()> {
    let file = "/var/lib/postgresql/pgbackrest.conf";
    watch.step("init", |watch| {
        procedures::init(watch, TALKATIVE, "-c archive_mode=on")
    })?;
    watch.step("restore", |watch| {
        procedures::encrypt_backups(watch, file)?;
        procedures::backup(watch)?;
        procedures::restore(watch, file)
    })
}

fn in_place(watch: &Watch<'_>) -> Result<()> {
    create_group(watch, 2, TALKATIVE)?;
    watch.step("upgrade", |watch| {
        watch.drop_slots()?;
        let command = format!("pg_ha upgrade --in-place -D {DATA} --bindir /usr/lib/postgresql/17/bin --yes");
        (1..=2).try_for_each(|number| watch.run(number, "root", &command).map(drop))
    })?;
    watch.step("backup", procedures::backup)
}
