//! Failure story: a guide works where all servers share a host and have one database, and fails anywhere else.

mod restore;
mod upgrade;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::application::Application;
use super::hosts::Hosts;
use super::machines::{DATA, Machines};
use crate::runner::scenario::{Need, Scenario, Stage};

const fn guide(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run)
        .needs(&[Need::Hosts])
        .weight(2)
        .full_only()
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    guide(
        "hosts_upgrade",
        "a move to one server on another host stops all writes, takes only some databases, or fails after its rehearsal",
        upgrade::to_one_server,
    ),
    guide(
        "hosts_lost_group",
        "after the loss of the new group a database stays closed; a failed join names no cure, or the wrong database",
        upgrade::lost_group,
    ),
    guide(
        "hosts_install",
        "the installation page gives a group that loses a database's clients or rows with its primary",
        install,
    ),
    guide(
        "hosts_emptied_cluster",
        "a standby that is made in an emptied cluster of Debian's runs without TLS or archiving, or would not start again",
        emptied_cluster,
    ),
    guide(
        "hosts_restore",
        "a group that is restored on other hosts lacks a database's rows, or does not admit its clients",
        restore::whole_group,
    ),
];

/// A group of one on db1, with both databases.
fn init(hosts: &Hosts, options: &str) -> Result<()> {
    let script = format!(
        "pg_ha init -D {DATA} --name n1 --host db1.example.com --dbname shop {options}; pg_ha database add wiki"
    );
    hosts.run(1, POSTGRES, &script).map(drop)
}

/// db2 keeps the configuration of its default server, as after a restore of the group on the same hosts.
fn emptied_cluster(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 2)?;
    let steps = || {
        init(&hosts, "--set work_mem=5MB")?;
        hosts.run(
            2,
            "root",
            &format!("pg_createcluster 15 main -- --no-sync; rm -r {DATA}"),
        )?;
        let password = hosts.password(POSTGRES).context("no password was saved")?;
        let standby = format!("pg_ha standby -D {DATA} --name n2 --from db1.example.com");
        hosts.run(2, POSTGRES, &format!("PGPASSWORD='{password}' {standby}"))?;
        let settings =
            "SELECT current_setting('work_mem'), current_setting('config_file') LIKE '/etc/postgresql/%'";
        let found = hosts.sql(2, "shop", settings)?;
        ensure!(found == "5MB|t", "the standby has {found}");
        hosts.run(2, POSTGRES, "test -f /etc/postgresql/15/main/postgresql.conf.old")?;

        let dry_run = format!("pg_ha stop -D {DATA} --planned --dry-run");
        hosts.run(
            2,
            POSTGRES,
            "echo 'shared_buffers = 12XB' >>/etc/postgresql/15/main/pg_ha.conf",
        )?;
        hosts.until(1, "(pg_ha doctor || true) | grep 'shared_buffers.*12XB'")?;
        hosts.until(2, &format!("({dry_run} || true) | grep 'would not start again'"))?;
        Ok(())
    };
    hosts.with_logs(steps())
}

fn install(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 4)?;
    let steps = || {
        hosts.create_group()?;
        hosts.run(1, POSTGRES, "pg_ha database add wiki")?;
        let application = Application::through_routers(&hosts, 4, "db1,db2,db3")?;
        hosts.until(1, "pg_ha switchover n2 --if-not-primary")?;
        application.await_progress()?;
        application.ensure_no_errors()?;

        hosts.until(1, "pg_ha doctor >&2")?;
        hosts.crash(2)?;
        application.await_progress()?;
        application.forget_errors();
        hosts.until(2, &format!("pg_ha start -D {DATA}"))?;
        hosts.until(2, "pg_ha doctor >&2; pg_ha switchover n2 --if-not-primary")?;
        application.await_progress()?;
        application.ensure_no_errors()?;
        application.sql("wiki", "CREATE TABLE pages (id int)")?;
        application.finish(&hosts, 2)
    };
    hosts.with_logs(steps())
}
