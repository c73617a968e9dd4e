//! `pg_ha service` itself: Debian's unit and pg_ha's own, what they restart, and what root does not do.

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::guides::{NO_FAILOVER, SUBNET, holds, installed, kill_postmaster};
use super::super::machines::{DATA, Machines};
use super::super::operator::refused;
use super::super::package_hosts::PackageHosts;
use super::super::page::Page;
use super::group::UNIT;
use crate::runner::scenario::Stage;

/// A server of the user `keeper`. A unit would take the percent sign for a specifier, and the space for a word's end.
const ODD: &str = "/srv/pg/100%n o-k";
const ODD_UNIT: &str = r"'pg_ha@srv-pg-100\x25n\x20o\x2dk'";
const DOCTOR: &str = "pg_ha doctor >&2";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let (hosts, _) = installed(stage, &SUBNET[..2])?;
    let steps = || {
        let from = without_root(&hosts).context("a set-up without root")?;
        own_unit(&hosts, &from).context("pg_ha's own unit")?;
        let mut page = Page::parse(include_str!("../../../../../docs/guides/systemd.md"))?;
        page.section(&hosts, "Hand a server over")?;
        page.finish()?;
        hosts.run(1, POSTGRES, &holds(NO_FAILOVER))?;
        hosts.until(1, DOCTOR)?;
        crash_and_stop(&hosts, 1, UNIT, DATA).context("Debian's unit")?;
        drop_in_of_0_7(&hosts).context("a drop-in of release 0.7.0")?;
        environment_file(&hosts, 1, UNIT, POSTGRES).context("Debian's unit")?;
        environment_file(&hosts, 2, ODD_UNIT, "keeper").context("pg_ha's own unit")?;
        reboot_and_power_off(&hosts)?;
        refusals(&hosts)?;
        removal(&hosts, 1)
    };
    hosts.with_logs(steps())
}

fn main_process(hosts: &PackageHosts, number: usize, unit: &str) -> Result<String> {
    hosts.run(
        number,
        "root",
        &format!("systemctl show --value -p MainPID {unit}"),
    )
}

/// Makes n1 on db1 and n2 on db2. n1 stays outside systemd. Returns the start of a command that adds a member.
fn without_root(hosts: &PackageHosts) -> Result<String> {
    let init = format!("pg_ha init -D {DATA} --name n1 --host db1.example.com --dbname shop");
    hosts.run(1, POSTGRES, &init)?;
    refused(&mut hosts.shell(1, POSTGRES, DOCTOR)?, 1, "runs outside systemd")?;
    let password = hosts.password(POSTGRES).context("no password was generated")?;
    let from = format!("PGPASSWORD={password} pg_ha standby --from 'host=db1.example.com user=postgres'");
    hosts.run(2, "root", "pg_dropcluster --stop 15 main")?;
    let printed = hosts.run(2, POSTGRES, &format!("{from} -D {DATA} --name n2"))?;
    let advice = printed.lines().find(|line| line.contains("sudo pg_ha service"));
    let advice = advice.with_context(|| format!("no command is named in: {printed}"))?;

    // The steps of release 0.6.0: its printed ones, and then those of its manual.
    let start = format!("runuser -u postgres -- pg_ha stop -D {DATA}; systemctl enable --now {UNIT}");
    hosts.run(2, "root", &start)?;
    hosts.until(2, "pg_ha doctor | grep 'does not restart it after a crash'")?;
    let restart = format!(
        "mkdir /etc/systemd/system/{UNIT}.service.d
         printf '[Service]\\nRestart=on-failure\\nRestartSec=2\\n' >/etc/systemd/system/{UNIT}.service.d/restart.conf
         systemctl daemon-reload"
    );
    hosts.run(2, "root", &restart)?;
    hosts.until(2, DOCTOR)?;
    let before = main_process(hosts, 2, UNIT)?;
    hosts.run(
        2,
        "root",
        &format!("umask 077; {advice} --turn-timeout 77; {advice}"),
    )?;
    hosts.run(
        2,
        "root",
        &format!("systemctl show -p ExecStop {UNIT} | grep -e '--turn-timeout 77'"),
    )?;
    ensure!(
        main_process(hosts, 2, UNIT)? == before,
        "a server under its unit was restarted"
    );
    Ok(from)
}

/// Adds n3 beside n2, for another user.
fn own_unit(hosts: &PackageHosts, from: &str) -> Result<()> {
    hosts.run(
        2,
        "root",
        "useradd --system --create-home --groups ssl-cert keeper; install -d -o keeper /srv/pg",
    )?;
    let standby = format!("{from} -D '{ODD}' --name n3 --port 5442 --priority 0 --user keeper");
    let printed = hosts.run(2, "root", &standby)?;
    ensure!(printed.contains("without waiting for a turn"), "{printed}");
    let foreign = hosts.run(2, "root", "find /srv/pg /home/keeper ! -user keeper")?;
    ensure!(foreign.is_empty(), "root has made {foreign}");
    crash_and_stop(hosts, 2, ODD_UNIT, ODD)?;
    hosts.run(2, "root", &format!("systemctl restart {ODD_UNIT}"))?;
    hosts.until_as(
        2,
        "root",
        &format!("journalctl -u {ODD_UNIT} | grep 'waits for no turn'"),
    )?;
    hosts.until(
        1,
        &holds("SELECT count(*) = 2 FROM ha.status WHERE state = 'streaming'"),
    )
}

/// A killed postmaster is started again, and a stopped one is not.
fn crash_and_stop(hosts: &PackageHosts, number: usize, unit: &str, data: &str) -> Result<()> {
    let root = |script: &str| hosts.until_as(number, "root", script);
    let is_ready = format!("systemctl is-active {unit}; grep -E '^(ready|standby)' '{data}/postmaster.pid'");
    let before = main_process(hosts, number, unit)?;
    root(&format!(
        "test $(systemctl show --value -p OOMPolicy {unit}) = continue"
    ))?;
    kill_postmaster(hosts, number, data)?;
    root(&format!(
        "test $(head -1 '{data}/postmaster.pid') != {before}; {is_ready}"
    ))?;
    let owner = format!("runuser -u $(stat -c %U '{data}') --");
    hosts.run(
        number,
        "root",
        &format!("{owner} /usr/lib/postgresql/15/bin/pg_ctl stop -D '{data}'"),
    )?;
    // While a restart is due, the unit is "activating".
    root(&format!("test $(systemctl is-active {unit}) = inactive"))?;
    hosts.run(number, "root", &format!("systemctl start {unit}"))?;
    root(&is_ready)
}

/// It still stops the server as planned, and the doctor fails until the command that it names has rewritten it.
fn drop_in_of_0_7(hosts: &PackageHosts) -> Result<()> {
    let earlier = format!(
        "sed -i -e /^User=/d -e /^ExecCondition=/d -e /^ExecStartPre=/d -e 's/ dbus.service//' \
             -e 's/^ExecStop=\"-/&+/' /etc/systemd/system/{UNIT}.service.d/50-pg_ha.conf
         systemctl daemon-reload; systemctl restart {UNIT}"
    );
    hosts.run(1, "root", &earlier)?;
    hosts.until_as(
        1,
        "root",
        &format!("journalctl -u {UNIT} | grep 'The server has stopped'"),
    )?;
    let rewrite = format!("pg_ha service -D {DATA}");
    hosts.until(1, &format!("pg_ha doctor >/tmp/findings && exit 1; grep 'as root' /tmp/findings; grep '{rewrite}' /tmp/findings"))?;
    hosts.run(1, "root", &rewrite)?;
    hosts.until(1, DOCTOR)
}

/// The server's user writes the unit's `EnvironmentFile`. With these variables, the loader of each program creates a file.
fn environment_file(hosts: &PackageHosts, number: usize, unit: &str, user: &str) -> Result<()> {
    let script = format!(
        "install -d -o {user} /srv/loader; mkdir -p /run/systemd/system/{unit}.service.d
         printf '[Service]\\nEnvironmentFile=/srv/loader/variables\\n' >/run/systemd/system/{unit}.service.d/variables.conf
         printf 'LD_DEBUG=statistics\\nLD_DEBUG_OUTPUT=/srv/loader/made\\n' | runuser -u {user} -- tee /srv/loader/variables >&2
         systemctl daemon-reload; systemctl reload {unit}; systemctl stop {unit}
         rm -r /run/systemd/system/{unit}.service.d; systemctl daemon-reload; systemctl start {unit}
         find /srv/loader -name 'made.*' -printf '%u\\n' | sort -u"
    );
    let owners = hosts.run(number, "root", &script)?;
    ensure!(owners == user, "the unit's commands have run as {owners}");
    hosts.until(1, DOCTOR)
}

/// Without root, the hook still tells the two apart while the host shuts down.
fn reboot_and_power_off(hosts: &PackageHosts) -> Result<()> {
    let last_stop =
        format!("journalctl --boot -1 -u {UNIT} >/tmp/journal; grep 'The server has stopped' /tmp/journal");
    hosts.run(1, "root", "mkdir -p /var/log/journal; journalctl --flush")?;
    hosts.reboot(&[1])?;
    hosts.run(
        1,
        "root",
        &format!("{last_stop}; ! grep -e 'no turn' -e 'could not ask' /tmp/journal"),
    )?;
    hosts.until(1, DOCTOR)?;
    hosts.power_off(1)?;
    hosts.power_on(&[1])?;
    hosts.run(
        1,
        "root",
        &format!("{last_stop}; grep 'The host powers off' /tmp/journal"),
    )?;
    hosts.until(1, DOCTOR)
}

fn refusals(hosts: &PackageHosts) -> Result<()> {
    let files = "find /etc/systemd/system -type f | sort | xargs -d '\\n' md5sum";
    let before = hosts.run(2, "root", files)?;
    let copy = "install -o postgres /usr/bin/pg_ha /var/lib/postgresql; /var/lib/postgresql/pg_ha";
    for (user, script, message) in [
        (POSTGRES, format!("pg_ha service -D {DATA}"), "sudo pg_ha service"),
        (
            "root",
            format!("pg_ha service -D {DATA} --user root"),
            "cannot run as root",
        ),
        (
            "root",
            format!("pg_ha service -D {DATA} --user nosuch"),
            "does not exist",
        ),
        ("root", format!("pg_ha service -D '{ODD}'"), "--user"),
        (
            "root",
            format!("pg_ha service -D '{ODD}' --remove"),
            "a server of user \"keeper\"",
        ),
        (
            "root",
            "pg_ha service -D /srv/nothing".to_owned(),
            "not a data directory",
        ),
        (
            "root",
            "pg_ha service -D $'/srv/a\\nUser=root'".to_owned(),
            "cannot use the path",
        ),
        (
            "root",
            format!("{copy} service -D {DATA}"),
            "other users can write",
        ),
    ] {
        refused(&mut hosts.shell(2, user, &script)?, 1, message)?;
    }
    ensure!(
        hosts.run(2, "root", files)? == before,
        "a refused command has changed a unit"
    );

    let remove = format!(
        "pg_ha service -D '{ODD}' --user keeper --remove; pg_ha service -D {DATA} --remove; pg_ha service -D {DATA} --remove
         systemctl is-active {UNIT} {ODD_UNIT} | grep -c ^active | grep 2; find /etc/systemd -name '*pg_ha*'"
    );
    let left = hosts.run(2, "root", &remove)?;
    ensure!(left.ends_with("\n2"), "--remove has left: {left}");
    added_command(hosts)
}

/// A command that the owner has added to Debian's unit does not lose root unless they say so.
fn added_command(hosts: &PackageHosts) -> Result<()> {
    let add = |prefix: &str| {
        format!(
            "mkdir -p /etc/systemd/system/{UNIT}.service.d; cd $_
             printf '[Service]\\nExecStartPre={prefix}/usr/bin/touch /run/mounted\\n' >mount.conf
             systemctl daemon-reload; pg_ha service -D {DATA}"
        )
    };
    refused(
        &mut hosts.shell(2, "root", &add(""))?,
        1,
        "ExecStartPre runs as root now",
    )?;
    let restart = format!("{}; systemctl restart {UNIT}; test -e /run/mounted", add("+"));
    hosts.run(2, "root", &restart).map(drop)
}

/// The drop-ins outlive the command's package.
fn removal(hosts: &PackageHosts, number: usize) -> Result<()> {
    hosts.run(number, "root", "dpkg --remove pg-ha; systemctl daemon-reload")?;
    crash_and_stop(hosts, number, UNIT, DATA).context("without the package")?;
    let script = format!(
        "systemctl start apt-daily-upgrade; test $(systemctl show --value -p Result apt-daily-upgrade) = success
         systemctl stop {UNIT}; test $(systemctl is-active {UNIT}) = inactive
         /usr/lib/postgresql/15/bin/pg_controldata {DATA} | grep 'state: *shut down'"
    );
    hosts.run(number, "root", &script).map(drop)
}
