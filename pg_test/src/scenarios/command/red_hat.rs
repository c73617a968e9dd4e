//! Failure story: a user installs the RPMs beside PGDG's PostgreSQL, and a step relies on Debian's layout or tools.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::account::POSTGRES;

use super::guides::{ORDERS, SUBNET, application, holds};
use super::machines::Machines;
use super::package_hosts::{Layout, PackageHosts};
use super::page::Page;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "rpm_install",
    "in PGDG's layout the three commands give no group, or a server that its unit starts does not rejoin",
    install,
)
.needs(&[Need::Rpms])
.run_by(POSTGRES)
.weight(2)
.full_only()];

/// The hosts have no dnf and no systemd. The RPMs are installed already, and the scenario does what the unit would.
fn install(stage: &Stage) -> Result<()> {
    let major = stage.install.major;
    let page = |text: &str| Page::parse(&text.replace("17", &major.to_string()));
    let data = format!("/var/lib/pgsql/{major}/data");
    let layout = Layout {
        variable: "PG_HA_PGDG",
        home: "/var/lib/pgsql",
        data: data.clone(),
    };
    let hosts = PackageHosts::with_layout(stage, layout, &SUBNET[..3])?;
    let mut guide = page(include_str!("../../../../docs/guides/red-hat.md"))?;
    guide.skip("Install the packages");
    guide.section(&hosts, "Create a group")?;
    guide.finish()?;
    hosts.until(3, "pg_ha doctor")?;
    let client = application(&hosts, "db2.example.com")?;
    let order = |item: &str| format!("{client}psql -c \"INSERT INTO orders (item) VALUES ('{item}')\"");
    hosts.run(3, "postgres", &format!("{client}psql -c '{ORDERS}'"))?;

    let mut guide = page(include_str!("../../../../docs/guides/systemd.md"))?;
    guide.skip("Debian's clusters");
    guide.skip("Other data directories");
    hosts.run(2, "root", "ln -s /bin/true /usr/local/bin/systemctl")?;
    guide.section(&hosts, "PGDG's RPMs")?;
    guide.finish()?;
    // As in the unit, with a slash at the end.
    let start = format!("exec /usr/pgsql-{major}/bin/postgres -D {data}/");
    let mut service = hosts.spawn(2, &start, "journal")?;
    for target in ["n2", "n1"] {
        hosts.until(
            1,
            &format!("pg_ha status | grep '{target}.*streaming'; pg_ha switchover {target}"),
        )?;
    }
    hosts.until(1, "pg_ha status | grep 'n2.*streaming'")?;
    ensure!(service.try_wait()?.is_none(), "the unit's main process has ended");

    hosts.until(3, &order("before"))?;
    let postmaster = testkit::server::postmaster(&hosts.path(1, &data)).context("db1 has no server")?;
    testkit::process::signal(postmaster, Signal::SIGKILL);
    hosts.until(3, &order("after"))?;
    let mut restarted = hosts.spawn(1, &format!("until ({start}); do sleep 2; done"), "journal")?;
    hosts.until(3, "pg_ha status | grep 'n1.*streaming'")?;
    hosts.until(
        1,
        &holds("SELECT count(DISTINCT item) = 2 AND pg_is_in_recovery() FROM orders"),
    )?;
    drop(hosts);
    service.wait()?;
    restarted.wait()?;
    Ok(())
}
