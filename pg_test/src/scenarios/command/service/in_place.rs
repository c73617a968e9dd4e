//! The guide to upgrades in place, on hosts with systemd.

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::guides::{SUBNET, kill_postmaster};
use super::super::machines::{DATA, Machines};
use super::super::package_hosts::{DEBIAN, PackageHosts, share_17};
use super::super::page::Page;
use super::group::{APPLICATION, Group, MEMBERS};
use crate::runner::scenario::Stage;

/// Here db4 is the application's host, and no witness.
fn guide() -> Result<Page> {
    let text = include_str!("../../../../../docs/guides/pg-upgrade.md");
    let mut page = Page::parse(&text.replace(", db4", "").replace(" and db4", ""))?;
    page.skip("Leave the cluster");
    page.skip("Subscribe again");
    Ok(page)
}

pub(super) fn run(stage: &Stage) -> Result<()> {
    let hosts = PackageHosts::boot(stage, DEBIAN, &SUBNET, share_17)?;
    let steps = || {
        (1..=APPLICATION).try_for_each(|number| hosts.offer(number, "packages"))?;
        let group = Group::create(stage, &hosts, "standby")?;
        hosts.run(2, "root", &format!("pg_ha service -D {DATA} --turn-timeout 77"))?;
        let mut page = guide()?;
        for heading in ["Prepare", "Upgrade the primary", "Upgrade the other members"] {
            page.section(&hosts, heading)?;
        }
        runs_under_unit(&group, 17)?;
        page.section(&hosts, "Go back")?;
        runs_under_unit(&group, 15)?;

        // Again, and db2 without root.
        hosts.until(1, "pg_ha switchover n1 --if-not-primary")?;
        group.await_whole()?;
        let mut page = guide()?;
        page.skip("Prepare");
        page.skip("Upgrade the other members");
        page.skip("Go back");
        page.section(&hosts, "Upgrade the primary")?;
        let upgrade = format!("pg_ha upgrade --in-place -D {DATA} --bindir /usr/lib/postgresql/17/bin");
        hosts.run(3, "root", &upgrade)?;
        let printed = hosts.run(2, POSTGRES, &upgrade)?;
        let advice = printed.lines().find(|line| line.contains("sudo pg_ha service"));
        hosts.run(
            2,
            "root",
            advice.with_context(|| format!("no command is named in: {printed}"))?,
        )?;
        group.await_whole()?;
        page.section(&hosts, "Finish")?;
        page.finish()?;
        hosts.reboot(&[2])?;
        runs_under_unit(&group, 17)
    };
    hosts.with_logs(steps())
}

/// Fails unless only this version's unit has the drop-in, with its option, and restarts the server.
fn runs_under_unit(group: &Group<'_>, major: u32) -> Result<()> {
    let (hosts, unit) = (group.hosts, format!("postgresql@{major}-main"));
    group.await_whole()?;
    for number in MEMBERS {
        let script = format!(
            "systemctl -q is-active {unit}; cd /etc/systemd/system; find . -path '*postgresql@*' ! -type d | sort"
        );
        let found = hosts.run(number, "root", &script)?;
        ensure!(
            found.lines().count() == 8 && found.lines().all(|line| line.contains(&unit)),
            "db{number} has:\n{found}"
        );
    }
    hosts.run(
        2,
        "root",
        &format!("systemctl show -p ExecStop {unit} | grep -e '--turn-timeout 77'"),
    )?;
    kill_postmaster(hosts, 3, &DATA.replace("15", &major.to_string()))?;
    group.await_whole()?;
    hosts.until(APPLICATION, &format!("{}pgbench -n -t 5", group.client))?;
    hosts.until(group.primary()?, "pg_ha doctor >&2")
}
