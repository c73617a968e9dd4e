//! The steps that upgrade pg_ha or PostgreSQL, go back, or finish an upgrade.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::deployment::{APPLICATION, Deployment, Group, NEW, Upgrade, data_directory, programs};
use super::{advice, checks, manual, operations};

/// The same build in packages of a higher revision. The doctor must name the restart.
pub(super) fn of_pg_ha(deployment: &mut Deployment<'_>) -> Result<()> {
    deployment.packages = "newer";
    deployment.hosts.offer(APPLICATION, "newer")?;
    for group in deployment.groups() {
        let hosts = group.hosts();
        hosts
            .iter()
            .try_for_each(|host| deployment.hosts.offer(*host, "newer"))?;
        deployment.follow(manual::UPGRADE_PACKAGES, &hosts, &[])?;
        let has_restarted = checks::follow_doctor(deployment, group.primary(), Duration::ZERO)?;
        ensure!(has_restarted, "the doctor does not report the old library");
        for database in deployment.databases.keys() {
            deployment.sql(group.primary(), database, "ALTER EXTENSION pg_ha UPDATE")?;
        }
    }
    deployment
        .follow(manual::UPGRADE_ROUTER, &[APPLICATION], &[])
        .map(drop)
}

/// The hosts have neither pg_cron nor pgaudit for the new version.
fn leave_out_extensions(deployment: &mut Deployment<'_>) -> Result<()> {
    let primary = deployment.group.primary();
    let libraries = deployment.sql(primary, "shop", "SHOW shared_preload_libraries")?;
    if !libraries.contains("pg_cron") {
        return Ok(());
    }
    deployment.sql(primary, "shop", "DROP EXTENSION IF EXISTS pg_cron, pgaudit")?;
    let statement = "SELECT ha.parameter_set('shared_preload_libraries', 'pg_ha, pg_stat_statements')";
    deployment.sql(primary, "shop", statement)?;
    deployment.operate("pg_ha restart")?;
    deployment.await_whole()
}

fn under_way(deployment: &mut Deployment<'_>) -> Result<Upgrade> {
    deployment.upgrade.take().context("no upgrade is under way")
}

pub(super) fn in_place(deployment: &mut Deployment<'_>) -> Result<()> {
    leave_out_extensions(deployment)?;
    let old = deployment.group.clone();
    deployment.follow(manual::PREPARE_IN_PLACE, &old.hosts(), &[])?;
    deployment.point_of_return = deployment.application.writes();
    let output = deployment.follow(manual::UPGRADE_PRIMARY, &old.hosts(), &[])?;
    deployment.await_writes()?;
    deployment.follow(manual::UPGRADE_OTHERS, &old.hosts(), &[])?;
    if let Ok(command) = advice::after(&output, "To update them:") {
        deployment.run(old.primary(), POSTGRES, command)?;
    }
    deployment.group.major = NEW;
    deployment.upgrade = Some(Upgrade { old, output });
    Ok(())
}

/// `--finish` then removes the new version's data, as the next attempt's dry run demands.
pub(super) fn back_in_place(deployment: &mut Deployment<'_>) -> Result<()> {
    deployment.group = under_way(deployment)?.old;
    let hosts = deployment.group.hosts();
    deployment.follow(manual::GO_BACK, &hosts, &[])?;
    deployment.follow(manual::FINISH_IN_PLACE, &hosts, &[]).map(drop)
}

pub(super) fn finish_in_place(deployment: &mut Deployment<'_>) -> Result<()> {
    let hosts = under_way(deployment)?.old.hosts();
    deployment.follow(manual::FINISH_IN_PLACE, &hosts, &[]).map(drop)
}

/// The steps of "Major upgrades of PostgreSQL", up to the move of the clients.
pub(super) fn online(deployment: &mut Deployment<'_>) -> Result<()> {
    leave_out_extensions(deployment)?;
    let mut new = Group {
        major: NEW,
        members: deployment.group.members.clone(),
        backups: deployment.new_location(),
    };
    let hosts = deployment.empty_hosts(new.members.len())?;
    for (member, host) in new.members.iter_mut().zip(hosts) {
        member.host = host;
        member.name = format!("m{}", deployment.next_serial());
    }
    let (first, others) = new.members.split_first().context("no members")?;
    let source = deployment.any_with_data()?;
    let bindir = programs(NEW);
    deployment.run(
        first.host,
        POSTGRES,
        &format!("pg_ha upgrade -h db{source} --bindir {bindir}"),
    )?;
    let join = format!(
        "pg_ha join -D {} --name {} --from db{source} --bindir {bindir}",
        data_directory(NEW),
        first.name
    );
    deployment
        .run(first.host, "root", &join)
        .context("its rehearsal had passed")?;
    turn_backups_on(deployment, &new)?;
    for member in others {
        deployment.add_member(member, NEW, first.host)?;
    }
    deployment.run(first.host, POSTGRES, "pg_ha backup")?;
    let options = "SELECT string_agg(format('SELECT ha.config_set(%L, %L);', option, value), ' ') \
                     FROM ha.config WHERE value <> default_value";
    let options = deployment.sql(source, "shop", options)?;
    deployment.sql(first.host, "shop", &format!("{options} SELECT"))?;
    let output = deployment.rehearsed(
        first.host,
        POSTGRES,
        &format!("pg_ha upgrade -h db{source} --yes"),
    )?;
    let old = std::mem::replace(&mut deployment.group, new);
    deployment.upgrade = Some(Upgrade { old, output });
    Ok(())
}

fn turn_backups_on(deployment: &Deployment<'_>, group: &Group) -> Result<()> {
    let primary = group.primary();
    deployment.sql(primary, "shop", "SELECT ha.parameter_set('archive_mode', 'on')")?;
    deployment.run(
        primary,
        POSTGRES,
        &format!("mkdir {}; pg_ha restart", group.backups),
    )?;
    let configure = format!(
        "SELECT ha.backup_configure('directory', '{}', '@daily')",
        group.backups
    );
    deployment.sql(primary, "shop", &configure).map(drop)
}

/// Runs the command that an earlier one has printed after these words. `--yes` stands in for the answer to its question.
fn as_advised(deployment: &Deployment<'_>, output: &str, words: &str) -> Result<String> {
    deployment.operate(&format!("{} --yes", advice::after(output, words)?))
}

/// Moves the clients back, and gives the upgrade up.
pub(super) fn back_online(deployment: &mut Deployment<'_>) -> Result<()> {
    let upgrade = under_way(deployment)?;
    let output = as_advised(deployment, &upgrade.output, "To go back:")?;
    let new = std::mem::replace(&mut deployment.group, upgrade.old);
    deployment.await_writes()?;
    deployment.await_whole()?;
    let output = as_advised(deployment, &output, "To give up:")?;
    operations::dissolve(deployment, &output)?;
    deployment.discard(&new.hosts())
}

pub(super) fn finish_online(deployment: &mut Deployment<'_>) -> Result<()> {
    let upgrade = under_way(deployment)?;
    as_advised(deployment, &upgrade.output, "When you are satisfied:")?;
    deployment.point_clients()?;
    deployment.discard(&upgrade.old.hosts())
}
