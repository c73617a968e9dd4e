//! Failure story: a guide works where all servers share a host and have one database, and fails anywhere else.

use anyhow::Result;
use testkit::account::POSTGRES;

use super::application::Application;
use super::hosts::Hosts;
use super::machines::{DATA, Machines};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "hosts_install",
    "the installation page gives a group that loses a database's clients or rows with its primary",
    install,
)
.needs(&[Need::Hosts])
.weight(2)
.full_only()];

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
