//! Failure story: a user follows the guide from a managed service, and loses a row or a role's rights, or finds that a
//! database admits no remote client.

use std::fs;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;
use testkit::command::trimmed_output;

use super::super::application::Application;
use super::super::hosts::Hosts;
use super::super::machines::Machines;
use super::super::operator::refused;
use super::super::page::Page;
use super::oracle::Dumps;
use super::servers::{self, DATABASES};
use crate::runner::scenario::{Stage, old_server};

const SOURCE: usize = 4;
const CLIENT: usize = 5;
const LOGINS: [&str; 2] = ["user=shop password=tea", "user=wiki password=ink"];

/// Only the provider is a superuser, and it cannot log in over the network.
fn start_source(hosts: &Hosts) -> Result<()> {
    fs::write(hosts.home(SOURCE).join("source.sql"), servers::SOURCE)?;
    let script = format!(
        "PATH={}:$PATH
         initdb --no-sync --username=provider --auth=trust --encoding=UTF8 data
         echo 'host all admin,shop,wiki samenet md5' >>data/pg_hba.conf
         pg_ctl start -D data -l data.log \
           -o \"-c wal_level=logical -c fsync=off -c shared_buffers=16MB -h old.example.com -k /run/postgresql\"
         psql -X -v ON_ERROR_STOP=1 -h /run/postgresql -U provider -f source.sql postgres",
        old_server().context("PG_HA_OLD_SERVER is not set")?.display()
    );
    hosts.run(SOURCE, POSTGRES, &script).map(drop)
}

pub(super) fn run(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, CLIENT)?;
    hosts.add_name(SOURCE, "old.example.com")?;
    hosts.with_logs(follow(&hosts))
}

fn follow(hosts: &Hosts) -> Result<()> {
    start_source(hosts)?;
    refused(
        &mut hosts.shell(SOURCE, POSTGRES, "pg_ha init -D data --name n1")?,
        1,
        "PostgreSQL 13 is not supported",
    )?;
    let logins = |place: &str| -> Vec<_> {
        DATABASES
            .into_iter()
            .zip(LOGINS.map(|login| format!("{place} {login}")))
            .collect()
    };
    let application = Application::start(hosts, CLIENT, &logins("host=old.example.com"))?;
    let dump = |number, role: &str, program: &str, arguments: &[&str]| {
        let mut command = hosts.host(number)?.command(POSTGRES, program);
        trimmed_output(
            command
                .env("PGTZ", "UTC")
                .args(["--username", role])
                .args(arguments),
        )
    };
    let source = |program: &str, arguments: &[&str]| dump(SOURCE, "provider", program, arguments);
    let group = |program: &str, arguments: &[&str]| dump(2, POSTGRES, program, arguments);
    let schemas = Dumps::of_schemas(&source, &DATABASES)?;

    let text = include_str!("../../../../../docs/guides/migration.md");
    // Page gives each command with that option the group's password, and the report is needed here. The source has no TLS.
    let text = text.replace("--dry-run\n", "--dry-run >report\n").replace(
        "pg_ha import --from",
        "env -u PGPASSWORD PGCHANNELBINDING=disable pg_ha import --from",
    );
    let mut page = Page::parse(&text)?;
    hosts.create_empty_group()?;
    for heading in ["Rehearse", "Copy"] {
        page.section(hosts, heading)?;
    }
    hosts.until(1, "pg_ha switchover n2 --if-not-primary")?;
    application.await_progress()?;
    application.ensure_no_errors()?;
    page.section(hosts, "Cut over")?;
    page.finish()?;

    application.finish(hosts, 2)?;
    let report = fs::read_to_string(hosts.home(1).join("report"))?;
    schemas.ensure_imported(&Dumps::of_schemas(&group, &DATABASES)?, &report)?;
    for database in DATABASES {
        source(
            "psql",
            &[
                "-Xc",
                &format!("ALTER DATABASE {database} ALLOW_CONNECTIONS true"),
                "postgres",
            ],
        )?;
    }
    Dumps::of_contents(&source, &DATABASES)?.ensure_same(&Dumps::of_contents(&group, &DATABASES)?)?;
    for database in DATABASES {
        hosts.sql(2, database, "DROP TABLE acknowledged")?;
    }
    Application::start(hosts, CLIENT, &logins("host=db3,db1 port=6432"))?.finish(hosts, 2)?;
    let slots = "psql -XAt -h old.example.com -U admin shop -c 'SELECT count(*) FROM pg_replication_slots'";
    ensure!(hosts.run(1, POSTGRES, slots)? == "0", "the source retains WAL");
    hosts.until(1, "pg_ha doctor >&2")
}
