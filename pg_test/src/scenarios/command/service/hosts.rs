//! What else is on a host: a dropped cluster, a tunnel, a server that was started by hand, a mistake in a file.

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::machines::{DATA, Machines};
use super::super::operator::refused;
use super::group::{APPLICATION, Group, UNIT, with_group};
use crate::runner::scenario::Stage;

pub(super) fn run(stage: &Stage) -> Result<()> {
    with_group(stage, "standby", |group| {
        router_options(group).context("a mistake in router.env")?;
        tunnel(group).context("a tunnel")?;
        dropped_cluster(group).context("a dropped cluster")?;
        started_by_hand(group).context("a start by hand")?;
        failed_start(group).context("a start that fails")
    })
}

fn router_options(group: &Group<'_>) -> Result<()> {
    let as_root = |script: &str| group.hosts.run(APPLICATION, "root", script);
    as_root("cp /etc/pg_ha/router.env good.env")?;
    for mistake in ["OPTIONS=--form db1", "OPTIONS=--from db1,,db2"] {
        as_root(&format!(
            "echo '{mistake}' >/etc/pg_ha/router.env; ! systemctl restart pg_ha-router || exit 1"
        ))?;
        group
            .hosts
            .until(APPLICATION, "! (: <>/dev/tcp/127.0.0.1/6432) || exit 1")?;
        as_root("cp good.env /etc/pg_ha/router.env; systemctl restart pg_ha-router")?;
        group.primary()?;
    }
    Ok(())
}

/// Units stop in the reverse of this order.
fn tunnel(group: &Group<'_>) -> Result<()> {
    for template in ["wg-quick", "openvpn-client"] {
        let script = format!(
            "printf '[Service]\\nExecStart=/bin/sleep infinity\\n' >/lib/systemd/system/{template}@.service
             systemctl daemon-reload; systemctl start {template}@site
             systemctl show --value -p After {UNIT} | grep {template}@site.service"
        );
        group.hosts.run(2, "root", &script)?;
    }
    Ok(())
}

fn dropped_cluster(group: &Group<'_>) -> Result<()> {
    let script = format!(
        "pg_createcluster 15 trial --port 5499; pg_ha service -D /var/lib/postgresql/15/trial | grep 'several members'
         pg_dropcluster --stop 15 trial; systemctl restart {UNIT}; journalctl -u {UNIT}"
    );
    let journal = group.hosts.run(2, "root", &script)?;
    ensure!(!journal.contains("waits for no turn"), "{journal}");
    group.await_whole()
}

fn started_by_hand(group: &Group<'_>) -> Result<()> {
    let hosts = group.hosts;
    hosts.run(2, "root", &format!("systemctl stop {UNIT}"))?;
    refused(
        &mut hosts.shell(2, POSTGRES, &format!("pg_ha start -D {DATA}"))?,
        1,
        "sudo systemctl start",
    )?;
    hosts.run(
        2,
        POSTGRES,
        "pg_ctlcluster --skip-systemctl-redirect 15 main start >/dev/null 2>&1",
    )?;
    let state = hosts.run(
        2,
        "root",
        &format!("systemctl start {UNIT} || true; systemctl show --value -p SubState {UNIT}"),
    )?;
    ensure!(state == "dead", "the unit goes on trying: {state}");
    hosts.run(2, "root", &format!("pg_ha service -D {DATA}"))?;
    group.await_whole()
}

/// A process that outlasts the failed server keeps the unit's control group from becoming empty.
fn failed_start(group: &Group<'_>) -> Result<()> {
    let script = format!(
        "systemctl stop {UNIT}
         printf '#!/bin/sh\\nsleep 600 >/dev/null 2>&1 &\\nexit 1\\n' >/usr/local/bin/failing; chmod 755 /usr/local/bin/failing
         echo \"pg_ctl_options = '-p /usr/local/bin/failing'\" >/etc/postgresql/15/main/pg_ctl.conf
         timeout 60 systemctl start {UNIT} || echo $?
         : >/etc/postgresql/15/main/pg_ctl.conf"
    );
    let status = group.hosts.run(2, "root", &script)?;
    ensure!(status == "1", "systemctl start has ended with {status:?}");
    group.await_whole()
}
