//! Failure story: a user follows the guide from a managed service, and loses a row, a role's rights or a sequence's position.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::hosts::Hosts;
use super::load::Background;
use super::machines::Machines;
use super::operator::refused;
use super::page::Page;
use crate::runner::scenario::{Need, Scenario, Stage, old_server};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_from_managed_service",
    "moving from PostgreSQL 13 without a superuser loses rows, rights or the positions of sequences",
    migration,
)
.needs(&[Need::Hosts, Need::OldServer])
.weight(2)
.full_only()];

const SOURCE: usize = 4;

/// Only the provider is a superuser, and it cannot log in over the network.
fn start_source(hosts: &Hosts) -> Result<()> {
    fs::write(hosts.home(SOURCE).join("shop.sql"), include_str!("migration.sql"))?;
    let script = format!(
        "PATH={}:$PATH
         initdb --no-sync --username=provider --auth=trust --encoding=UTF8 data
         echo 'host all admin,shop samenet md5' >>data/pg_hba.conf
         pg_ctl start -D data -l data.log \
           -o \"-c wal_level=logical -c fsync=off -c shared_buffers=16MB -h old.example.com -k $HOME\"
         psql -X -v ON_ERROR_STOP=1 -h $HOME -U provider -f shop.sql postgres",
        old_server().context("PG_HA_OLD_SERVER is not set")?.display()
    );
    hosts.run(SOURCE, "postgres", &script).map(drop)
}

fn migration(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, SOURCE)?;
    hosts.add_name(SOURCE, "old.example.com")?;
    start_source(&hosts)?;
    let mut adopt = hosts.shell(SOURCE, "postgres", "pg_ha init -D data --name n1")?;
    let message = refused(&mut adopt, 1, "PostgreSQL 13 is not supported")?;
    ensure!(
        !message.contains("postgresql-13"),
        "it names a package: {message}"
    );

    // It writes until the source turns it away.
    let order = "WITH new AS (INSERT INTO orders (item) VALUES ('tea') RETURNING id), \
                      counted AS (UPDATE totals SET orders = orders + 1) \
                 INSERT INTO events SELECT id FROM new RETURNING id";
    let writer = format!(
        "while PGPASSWORD=tea psql -XqAt -h old.example.com -U shop -c \"{order}\" >>acknowledged; do sleep 0.1; done"
    );
    let mut writer = Background(hosts.spawn(1, &writer, "writer.log")?);
    let mut page = Page::parse(include_str!("../../../../docs/guides/migration.md"))?;
    for heading in [
        "Create the group",
        "Copy the roles",
        "Copy the schema",
        "Copy the rows",
    ] {
        page.section(&hosts, heading)?;
    }
    // The subscription goes on from another primary.
    for target in ["n2", "n1"] {
        hosts.until(1, &format!("pg_ha switchover {target} --if-not-primary"))?;
        let last = hosts.run(1, "postgres", "tail -1 acknowledged")?;
        let newer = format!("psql -XAt shop -c 'SELECT max(id) > {last} + 1 FROM orders' | grep t");
        hosts.until(1, &newer)?;
    }
    ensure!(writer.0.try_wait()?.is_none(), "the source has refused a write");
    page.section(&hosts, "Cut over")?;
    writer.0.wait()?;
    page.section(&hosts, "Finish")?;
    page.finish()?;

    let lost = "psql -XAt shop -c 'SELECT id FROM orders JOIN events USING (id)' | sort | comm -13 - <(sort acknowledged)";
    let lost = hosts.run(1, "postgres", lost)?;
    ensure_rows!(lost.is_empty(), "acknowledged orders are lost: {lost}");
    let password = hosts.password("shop").context("no password was generated")?;
    let application = format!("PGPASSWORD={password} psql -XqAt -h db2.example.com -p 6432 -U shop -c");
    for (query, wanted) in [
        ("SELECT (TABLE totals) = count(*) FROM orders", "t"),
        ("SELECT (TABLE summary) = count(*) FROM orders", "t"),
        (
            "INSERT INTO orders (item) VALUES ('new') RETURNING id > ALL (TABLE events)",
            "t",
        ),
        (r#"SELECT nextval('\"Billing\".\"next invoice\"')"#, "5000"),
        ("SELECT has_table_privilege('report', 'orders', 'SELECT')", "t"),
        (
            "SELECT rolconfig FROM pg_roles WHERE rolname = 'report'",
            "{work_mem=9MB}",
        ),
        (
            "SELECT count(*) FROM pg_roles WHERE rolname IN ('admin', 'provider')",
            "0",
        ),
    ] {
        let found = hosts.run(3, "postgres", &format!("{application} \"{query}\""))?;
        ensure_rows!(found == wanted, "{query} gives {found}");
    }
    let slots = "psql -XAt -h old.example.com -U admin shop -c 'SELECT count(*) FROM pg_replication_slots'";
    ensure!(hosts.run(1, "postgres", slots)? == "0", "the source retains WAL");
    hosts.until(1, "pg_ha doctor >&2")
}
