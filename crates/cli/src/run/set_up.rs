//! The set-up of a volume: asks the peers, and runs the command that makes the volume a member's.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::children::{self, Child};
use super::log::{self, log};
use super::member::{Address, Founding, Member, Role};
use super::peers::{self, SharedState};
use super::volume::{self, Volume};
use super::{certificate, configuration, copy, founder, notices, record, remains, roll_call, sites};
use crate::cluster::certificates::{self, CertificateKind};
use crate::host::{container, machine, password};
use crate::setup::decision::{self, Answer, Decision, PeerState, Stage};
use crate::setup::document;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a waiting member repeats its reason.
const REMINDER: Duration = Duration::from_secs(60);
const MAX_RETRY: Duration = Duration::from_secs(16);

pub(super) fn own_command() -> Result<Command> {
    let program = std::env::current_exe().context(|| "could not find this program".to_owned())?;
    Ok(Command::new(program))
}

/// Tells the peers what the volume holds.
fn publish(member: &Member, volume: &Volume, shared: &SharedState, stage: Stage) -> Result<()> {
    let known = shared.report();
    let wal_end = match stage {
        Stage::Copy { .. } if known.stage == stage => known.wal_end,
        Stage::Copy { .. } => {
            copy::require_detachable(member, volume).and_then(|()| copy::wal_end(member, volume))?
        }
        _ => None,
    };
    let remains = (stage == Stage::Empty).then(|| remains::on_volume(&volume.data));
    let remains = remains.flatten().map(|path| path.display().to_string());
    let is_detached = member.detaches && !matches!(stage, Stage::Copy { .. }) && volume.record.is_detached();
    let cluster = volume.cluster(member.role);
    shared.change(|report| {
        *report = PeerState {
            stage,
            cluster,
            remains,
            wal_end,
            is_detached,
            ..known
        }
    });
    Ok(())
}

/// Sets the volume up. Returns when it is a member's, or a stop is requested.
pub(super) fn become_member(member: &Member, volume: &Volume, shared: &SharedState) -> Result<()> {
    let (mut said, mut retry) = (None::<(String, Instant)>, Duration::from_secs(1));
    while children::stop_requests() == 0 {
        publish(member, volume, shared, volume.stage(member)?)?;
        let (own, answers) = (shared.report(), peers::ask(&member.other_peers()));
        let is_copy = matches!(own.stage, Stage::Copy { .. });
        let primary = match decide(member, volume, &own, &answers) {
            Decision::Start => {
                if is_copy {
                    output::warn(
                        "PG_HA_DETACH has no effect, because the volume has not moved and its group is running",
                    );
                }
                return finish(member, volume, shared);
            }
            Decision::Refuse(error) => return Err(error),
            Decision::Wait(why) => {
                if said
                    .as_ref()
                    .is_none_or(|(last, at)| *last != why || at.elapsed() > REMINDER)
                {
                    log(&format!("waiting, because {why}"));
                    said = Some((why, Instant::now()));
                }
                children::pause(ASK_INTERVAL);
                continue;
            }
            Decision::CreateGroup => None,
            Decision::Follow(primary) => Some(primary),
        };
        let (stage, step) = match primary {
            Some(_) => (Stage::Following, volume::FOLLOWING),
            None if is_copy || volume.unfinished().as_deref() == Some(volume::DETACHING) => {
                (Stage::Founding, volume::DETACHING)
            }
            None => (Stage::Founding, volume::FOUNDING),
        };
        if is_copy && primary.is_some() {
            log("replacing the copy by the data of the detached group");
            volume.discard(member)?;
        }
        if step == volume::FOUNDING && volume.has_data() {
            notices::require_same_restore(member, &volume.record)?;
        }
        volume.begin_set_up(step)?;
        if step == volume::DETACHING || decision::reports(&answers).any(|peer| peer.is_detached) {
            volume.record.set(record::DETACH, Some(record::DETACHED))?;
        }
        notices::record_founding(member, &volume.record)?;
        publish(member, volume, shared, stage)?;
        if step == volume::DETACHING {
            log("detaching the copy from its group");
            copy::detach(member, volume)?;
            volume.begin_set_up(volume::FOUNDING)?;
        }
        if set_up(member, volume, primary.as_ref())? {
            return finish(member, volume, shared);
        }
        if children::stop_requests() == 0 {
            log(&format!(
                "the set-up has failed; trying again in {} s",
                retry.as_secs()
            ));
        }
        publish(member, volume, shared, volume.stage(member)?)?;
        children::pause(retry);
        retry = MAX_RETRY.min(retry * 2);
    }
    Ok(())
}

fn finish(member: &Member, volume: &Volume, shared: &SharedState) -> Result<()> {
    let detach = if volume.record.is_detached() {
        record::DETACHED
    } else {
        record::SEEN
    };
    volume
        .record
        .set(record::DETACH, member.detaches.then_some(detach))?;
    volume
        .record
        .set(record::ADDRESS, Some(&member.address.to_string()))?;
    roll_call::forget_caller(volume);
    volume.end_set_up()?;
    publish(member, volume, shared, Stage::Member)
}

/// The decision, with what only this container can tell.
fn decide(member: &Member, volume: &Volume, own: &PeerState, answers: &[Answer]) -> Decision {
    let decision = if member.standby_of.is_empty() {
        decision::decide(own, answers)
    } else {
        decision::decide_for_site(own, answers, || sites::contact(member).cloned())
    };
    match decision {
        // The others are about to connect to this name, and so is the set-up itself.
        Decision::CreateGroup | Decision::Follow(_) if machine::resolve(&member.address.host).is_err() => {
            Decision::Wait(format!(
                "this member's own name, {}, does not resolve",
                member.address.host
            ))
        }
        Decision::CreateGroup if own.stage == Stage::Empty => {
            found_on_empty_volumes(member, volume, own, answers)
        }
        decision => decision,
    }
}

/// Decides whether to create the group although all volumes are empty. No new database is founded where there is a sign
/// of an old one.
fn found_on_empty_volumes(member: &Member, volume: &Volume, own: &PeerState, answers: &[Answer]) -> Decision {
    if member.restore.is_none() {
        if member.detaches {
            return Decision::Refuse(
                Error::new("cannot detach the volumes, because all are empty").hint(
                    "Mount the copies. For a new database, take out PG_HA_DETACH; in the Helm chart, detach.",
                ),
            );
        }
        let is_region = matches!(member.founding, Founding::Region(_));
        if let Some(error) = decision::remains(own, answers).filter(|_| !is_region) {
            return Decision::Refuse(error);
        }
    }
    if let Some(file) = &member.file
        && let Err(error) = document::check(&file.wanted, &member.name, &member.name, &volume.programs)
    {
        return Decision::Refuse(error.within(super::document::VARIABLE));
    }
    if let Some(backups) = &member.backups {
        match remains::in_backups(volume, backups) {
            Ok(false) => {}
            Ok(true) => return Decision::Refuse(remains::used_location(backups)),
            Err(error) => {
                return Decision::Wait(format!(
                    "the backup location may hold a cluster, and cannot be read: {}",
                    log::describe(&error)
                ));
            }
        }
    }
    roll_call::require_silence(member, volume).map_or_else(Decision::Refuse, |()| Decision::CreateGroup)
}

/// The set-up command of the group's first member, with the arguments that only it has.
fn founder_command(member: &Member, volume: &Volume) -> Result<Command> {
    let mut command = own_command()?;
    match &member.founding {
        // A copy of a region must not go back to the original's cluster.
        Founding::Region(cluster) if !volume.record.is_detached() => {
            log("founding the group, as a region of another cluster");
            command.args(["join", "--from", &cluster.to_conninfo()]);
            command.args(
                member
                    .terms
                    .unlogged
                    .iter()
                    .map(|choice| format!("--unlogged={choice}")),
            );
        }
        Founding::Shard(cluster) => {
            log("founding the group, as a shard group");
            command.env(container::SUPERUSER_VARIABLE, &member.superuser.name);
            command.args(["shard", "add", "--from", &cluster.to_conninfo()]);
        }
        _ => {
            log("founding the group");
            founder::provide_data(member, volume)?;
            command.env(container::SUPERUSER_VARIABLE, &member.superuser.name);
            command.arg("init").arg(format!("--dbname={}", member.database));
            command.args(member.loads_citus().then_some("--sharded"));
            let declines = member
                .initdb_arguments
                .iter()
                .any(|word| word == "--no-data-checksums");
            command.args(declines.then_some("--no-checksums"));
        }
    }
    command.args(
        member
            .terms
            .consistency
            .iter()
            .map(|level| format!("--consistency={level}")),
    );
    Ok(command)
}

/// Runs the set-up command: that of a follower of `primary`, or else that of the founder. Returns whether it succeeded.
fn set_up(member: &Member, volume: &Volume, primary: Option<&Address>) -> Result<bool> {
    let mut command = match primary {
        Some(primary) => {
            let what = if member.role == Role::Witness {
                "witness"
            } else {
                "standby"
            };
            log(&format!("becoming a {what} of {primary}"));
            let mut command = own_command()?;
            command.args([what, "--from", &member.superuser.dsn(primary)?.to_conninfo()]);
            // Nobody can be asked, and the container's definition names its region.
            command.args((member.role != Role::Witness).then_some("--yes"));
            command
        }
        None => founder_command(member, volume)?,
    };
    command
        .arg("--pgdata")
        .arg(&volume.data)
        .arg("--bindir")
        .arg(&volume.programs.bindir);
    command.arg(format!("--name={}", member.name));
    command.args([
        format!("--host={}", member.address.host),
        format!("--port={}", member.address.port),
    ]);
    command.args(member.region.iter().map(|region| format!("--region={region}")));
    // A document's rules admit a follower, and nobody else with it.
    if primary.is_none() || !member.has_in_file("PG_HA_ALLOW") {
        let networks = member.networks();
        command.args(networks.iter().map(|network| format!("--allow={network}")));
    }
    let mut settings = configuration::settings(member, &volume.sockets());
    // That group would refuse another certificate. The member changes to its own afterwards, as a running one does.
    if member.settings.names().any(certificate::replaces_managed)
        && primary.is_some_and(|at| has_managed_certificate(member, at))
    {
        settings.retain(|name| !certificate::replaces_managed(name));
    }
    for name in settings.names().filter(|name| certificate::is_about_tls(name)) {
        command.arg(format!("--set={name}={}", settings.get(name).unwrap_or_default()));
    }
    if password::require_writable_file().is_err() {
        command.env("PGPASSFILE", volume.run_directory.join("pgpass"));
    }
    command
        .env(container::SETTINGS_VARIABLE, settings.text())
        .env("TMPDIR", tempfile::env::temp_dir())
        .env("PGUSER", &member.superuser.name)
        .env("PGPASSWORD", member.superuser.password()?)
        // Its result is advice for a person, on how to add members by hand.
        .stdout(Stdio::null())
        .stdin(Stdio::null());
    Ok(Child::spawn(&mut command)?.wait() == 0)
}

fn has_managed_certificate(member: &Member, primary: &Address) -> bool {
    let session = member.superuser.session(primary);
    session
        .and_then(|session| certificates::kind(&session.connection))
        .is_ok_and(|kind| kind == CertificateKind::Managed)
}
