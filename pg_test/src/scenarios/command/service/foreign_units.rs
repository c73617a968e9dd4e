//! What is not pg_ha's on a host: the commands that the owner has added to Debian's unit, and the services of others.

use anyhow::{Context, Result, ensure};

use super::super::guides::{SUBNET, installed};
use super::super::machines::{DATA, Machines};
use super::super::operator::refused;
use super::super::package_hosts::PackageHosts;
use super::group::UNIT;
use crate::runner::scenario::Stage;

const DOCTOR: &str = "pg_ha doctor >&2";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let (hosts, _) = installed(stage, &SUBNET[..1])?;
    let steps = || {
        added_commands(&hosts).context("the owner's commands")?;
        other_services(&hosts).context("other services")
    };
    hosts.with_logs(steps())
}

/// A script that makes these lines the owner's only drop-in.
fn drop_in(name: &str, lines: &str) -> String {
    format!(
        "mkdir -p /etc/systemd/system/{UNIT}.service.d; cd $_; rm -f *own.conf
         printf '[Service]\\n{lines}\\n' >{name}; systemctl daemon-reload; cd /"
    )
}

fn added_commands(hosts: &PackageHosts) -> Result<()> {
    let init = format!("pg_ha init -D {DATA} --name n1 --host db1.example.com --dbname shop");
    let state = format!("head -1 {DATA}/postmaster.pid; ls /etc/postgresql/15/main");
    let before = hosts.run(1, "root", &state)?;
    for (name, setting, words) in [
        ("own.conf", "ExecStopPost", "ExecStopPost runs as root now"),
        ("own.conf", "ExecStop", "ExecStop runs as root now"),
        ("own.conf", "ExecReload", "ExecReload runs as root now"),
        ("10-own.conf", "ExecStop", "would replace the ExecStop"),
    ] {
        hosts.run(
            1,
            "root",
            &drop_in(name, &format!("{setting}=/usr/bin/touch /run/stopped")),
        )?;
        for dry_run in ["--dry-run", ""] {
            refused(
                &mut hosts.shell(1, "root", &format!("{init} {dry_run}"))?,
                1,
                words,
            )?;
        }
    }
    ensure!(
        hosts.run(1, "root", &state)? == before,
        "a refused command has changed the server"
    );

    // The owner has agreed, and the command fails.
    let agreed = drop_in(
        "own.conf",
        "User=postgres\\nExecStopPost=/usr/bin/touch /run/stopped",
    );
    hosts.run(1, "root", &format!("{agreed}; {init}; pg_ha stop -D {DATA}"))?;
    // While a restart is due, the unit is "activating".
    hosts.until_as(1, "root", &format!("test $(systemctl is-active {UNIT}) = failed"))?;
    hosts
        .run(
            1,
            "root",
            &format!("pg_ha service -D {DATA} --remove; systemctl disable {UNIT}"),
        )
        .map(drop)
}

fn other_services(hosts: &PackageHosts) -> Result<()> {
    let start = format!("pg_ha start -D {DATA}");
    let foreground = format!("/usr/bin/{start} --foreground");
    let finding =
        |words: &str| format!("pg_ha doctor >/tmp/findings && exit 1; grep '{words}' /tmp/findings");
    let shared = finding("shares the control group of other.service");
    for (lines, check) in [
        (
            format!("Restart=always\\nExecStart=/bin/sh -c \"{start}; exec sleep 1d\""),
            &*shared,
        ),
        (
            format!("Type=oneshot\\nRemainAfterExit=yes\\nExecStart=/usr/bin/{start}"),
            &shared,
        ),
        (
            format!("ExecStart={foreground}"),
            &finding("other.service does not restart it"),
        ),
        (format!("Restart=on-failure\\nExecStart={foreground}"), DOCTOR),
        (
            format!("Restart=on-failure\\nExecStart=/bin/sh -c \"{foreground}; exit\""),
            DOCTOR,
        ),
    ] {
        let script = format!(
            "printf '[Service]\\nUser=postgres\\n{lines}\\n[Install]\\nWantedBy=multi-user.target\\n' \
                 >/etc/systemd/system/other.service
             systemctl daemon-reload; systemctl enable --now other"
        );
        hosts.run(1, "root", &script)?;
        hosts.until(1, check).context(lines)?;
        hosts.run(1, "root", &format!("pg_ha stop -D {DATA}; systemctl stop other"))?;
    }
    Ok(())
}
