//! The steps of a running group: outages, planned stops, and changes of its members, settings and secrets.

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::guides::kill_postmaster;
use super::deployment::{Deployment, Group, Member, OLD, Peer, Role, data_directory};
use super::{advice, consumer, manual, setup};

pub(super) fn switchover(deployment: &mut Deployment<'_>) -> Result<()> {
    let target = deployment.any_candidate(1)?;
    let command = format!("pg_ha switchover {}", target.name);
    deployment.rehearsed(deployment.any_with_data()?, POSTGRES, &command)?;
    deployment.await_true(target.host, "SELECT NOT pg_is_in_recovery()")
}

pub(super) fn crash(deployment: &mut Deployment<'_>) -> Result<()> {
    let victim = deployment.victim();
    deployment.note(&format!("kill the postmaster of {victim:?}"));
    kill_postmaster(
        &deployment.hosts,
        victim.host,
        &data_directory(deployment.group.major),
    )
}

/// Writes must go on while the host is off.
fn lose(deployment: &Deployment<'_>, host: usize) -> Result<()> {
    deployment.note(&format!("db{host} loses power"));
    deployment.hosts.cut_power(host)?;
    deployment.await_writes()?;
    consumer::outrun(deployment, Some(host))?;
    deployment.hosts.power_on(&[host])
}

pub(super) fn power_loss(deployment: &mut Deployment<'_>) -> Result<()> {
    lose(deployment, deployment.victim().host)
}

pub(super) fn lose_primary(deployment: &mut Deployment<'_>) -> Result<()> {
    lose(deployment, deployment.group.primary())
}

pub(super) fn power_loss_all(deployment: &mut Deployment<'_>) -> Result<()> {
    let hosts = deployment.group.hosts();
    for &host in &hosts {
        deployment.hosts.switch.set_link(host, false)?;
    }
    for &host in &hosts {
        deployment.hosts.cut_power(host)?;
    }
    deployment.hosts.power_on(&hosts)
}

pub(super) fn reboot(deployment: &mut Deployment<'_>) -> Result<()> {
    let victim = deployment.victim();
    deployment.note(&format!("reboot {victim:?}"));
    deployment.hosts.reboot(&[victim.host])
}

pub(super) fn reboot_all(deployment: &mut Deployment<'_>) -> Result<()> {
    deployment.hosts.reboot(&deployment.group.hosts())
}

pub(super) fn reinstall(deployment: &mut Deployment<'_>) -> Result<()> {
    let script = "apt install --reinstall /var/cache/apt/archives/postgresql-15_*.deb \
                  ./postgresql-15-pg-ha_*.deb ./pg-ha_*.deb";
    deployment.hosts.run_at_once(&deployment.group.hosts(), script)
}

pub(super) fn restart(deployment: &mut Deployment<'_>) -> Result<()> {
    deployment.operate("pg_ha restart").map(drop)
}

pub(super) fn reinit(deployment: &mut Deployment<'_>) -> Result<()> {
    let command = format!("pg_ha reinit {} --yes", deployment.any_standby()?.name);
    deployment.operate(&command).map(drop)
}

/// "The member's host is lost, and its replacement has another address", of the guide to recovery.
pub(super) fn replace_host(deployment: &mut Deployment<'_>) -> Result<()> {
    let mut member = deployment.victim();
    deployment.discard(&[member.host])?;
    deployment.group.members.retain(|other| other.host != member.host);
    deployment.await_writes()?;
    deployment.operate(&format!("pg_ha part {} --yes", member.name))?;
    member.host = deployment.empty_hosts(1)?[0];
    deployment.add_member(&member, deployment.group.major, deployment.any_with_data()?)?;
    deployment.group.members.push(member);
    Ok(())
}

/// Adds a standby for reports, or removes the one that the group has.
pub(super) fn toggle_reporting(deployment: &mut Deployment<'_>) -> Result<()> {
    let members = &mut deployment.group.members;
    if let Some(index) = members.iter().position(|it| it.role == Role::Reporting) {
        let member = members.remove(index);
        deployment.discard(&[member.host])?;
        return deployment
            .operate(&format!("pg_ha part {} --yes", member.name))
            .map(drop);
    }
    let member = Member {
        host: deployment.empty_hosts(1)?[0],
        name: format!("reports{}", deployment.next_serial()),
        role: Role::Reporting,
    };
    deployment.add_member(&member, deployment.group.major, deployment.any_with_data()?)?;
    deployment.group.members.push(member);
    let has_three_votes = "SELECT count(*) = 3 FROM ha.status \
                            WHERE votes AND group_name = (SELECT group_name FROM ha.status WHERE is_local)";
    deployment.await_true(deployment.group.primary(), has_three_votes)
}

/// Raises and lowers in turn a parameter that needs a restart, and of which a standby needs the primary's value.
pub(super) fn change_parameter(deployment: &mut Deployment<'_>) -> Result<()> {
    let host = deployment.any_with_data()?;
    let present = deployment.sql(host, "shop", "SHOW max_connections")?;
    let value = if present == "120" { "110" } else { "120" };
    deployment.sql(
        host,
        "shop",
        &format!("SELECT ha.parameter_set('max_connections', '{value}')"),
    )?;
    deployment.operate("pg_ha restart")?;
    let applies = format!("SELECT current_setting('max_connections') = '{value}'");
    let mut members = deployment.group.with_data();
    members.try_for_each(|member| deployment.await_true(member.host, &applies))
}

/// Changes the group's file, and applies it. The group then prints that file, and each member has its parameter and rule.
pub(super) fn apply_config(deployment: &mut Deployment<'_>) -> Result<()> {
    let host = deployment.any_with_data()?;
    let serial = deployment.next_serial();
    let size = format!("{}kB", 5000 + serial);
    let network = format!("10.9.{serial}.0");
    let script = format!(
        r#"pg_ha config set work_mem 5MB
           pg_ha config show | sed 's/^work_mem = .*/work_mem = "{size}"/' >group.toml
           printf '\n[[access]]\ntype = "host"\ndatabase = "shop"\nrole = "shop"\naddress = "{network}/24"\nmethod = "scram-sha-256"\n' >>group.toml
           pg_ha config apply group.toml
           pg_ha config show | diff group.toml -"#
    );
    deployment.run(host, POSTGRES, &script)?;
    let applies = format!(
        "SELECT current_setting('work_mem') = '{size}' FROM pg_hba_file_rules WHERE address = '{network}'"
    );
    let mut members = deployment.group.with_data();
    members.try_for_each(|member| deployment.await_true(member.host, &applies))
}

pub(super) fn renew_certificates(deployment: &mut Deployment<'_>) -> Result<()> {
    let script = format!(
        "md5sum {}/pg_ha_tls/server.pem",
        data_directory(deployment.group.major)
    );
    let hosts = deployment.group.hosts();
    let before = hosts.iter().map(|host| deployment.ask(*host, POSTGRES, &script));
    let before = before.collect::<Result<Vec<_>>>()?;
    deployment.operate("pg_ha tls renew")?;
    for (host, before) in hosts.into_iter().zip(before) {
        ensure!(
            deployment.ask(host, POSTGRES, &script)? != before,
            "db{host} has its old certificate"
        );
    }
    Ok(())
}

pub(super) fn rotate_password(deployment: &mut Deployment<'_>) -> Result<()> {
    let query = "SELECT md5(rolpassword) FROM pg_authid WHERE rolname = 'ha_link'";
    let primary = deployment.group.primary();
    let before = deployment.sql(primary, "shop", query)?;
    deployment.operate("pg_ha rotate-password")?;
    ensure!(
        deployment.sql(primary, "shop", query)? != before,
        "the password is the old one"
    );
    Ok(())
}

/// Adds a second writable group, and a client that writes there.
pub(super) fn join(deployment: &mut Deployment<'_>) -> Result<()> {
    let host = deployment.boot(1)?[0];
    let name = format!("eu{}", deployment.next_serial());
    let major = deployment.group.major;
    let source = format!("--from db{}.", deployment.any_with_data()?);
    let edits: [(&str, &str); 4] = [
        (
            "--consistency synchronous",
            "--consistency eventual --unlogged local",
        ),
        ("--name eu1", &format!("--name {name}")),
        ("--from db1.", &source),
        (&data_directory(OLD), &data_directory(major)),
    ];
    deployment.follow(manual::ADD_REGION, &[0, 0, 0, host], &edits)?;
    let member = Member {
        host,
        name,
        role: Role::Candidate,
    };
    let router = format!("host={} port=6432", setup::address(host));
    let password = &deployment.databases["shop"].password;
    deployment.peer = Some(Peer {
        client: deployment.application.client(&router, "shop", password),
        group: Group {
            major,
            members: vec![member],
            backups: String::new(),
        },
    });
    Ok(())
}

/// The group's own client writes until it is refused.
pub(super) fn part(deployment: &mut Deployment<'_>) -> Result<()> {
    let peer = deployment.peer.take().context("there is no second group")?;
    let command = format!("pg_ha part --group {} --yes", peer.group.members[0].name);
    let output = deployment.operate(&command)?;
    drop(peer.client);
    dissolve(deployment, &output)?;
    deployment.discard(&peer.group.hosts())
}

/// Does what `pg_ha part` has advised if it has left one group.
pub(super) fn dissolve(deployment: &Deployment<'_>, output: &str) -> Result<()> {
    if deployment.peer.is_some() {
        return Ok(());
    }
    let statement = advice::after(output, "run there in each database:")?;
    for database in deployment.databases.keys() {
        deployment.sql(deployment.group.primary(), database, statement)?;
    }
    Ok(())
}
