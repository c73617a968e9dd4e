//! `pg_ha run`: the entry point of a container. It makes the volume a member of the peers' group, with the set-up
//! commands, and stays the server's parent: it answers probes and peers, and prepares the shutdown.

mod children;
mod command;
mod configuration;
mod decision;
mod founder;
mod log;
mod monitor;
pub(crate) mod options;
mod peers;
mod prune;
mod registration;
mod router;
mod stop;
mod volume;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use self::children::Child;
use self::decision::{Decision, PeerState, Stage};
use self::log::log;
use self::options::{Address, Founding, Input, Member, Role, RunOptions};
use self::peers::SharedState;
use self::volume::Volume;
use crate::cluster::citus;
use crate::host::{container, directory, machine, password};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::interrupt;

const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a waiting member repeats its reason.
const REMINDER: Duration = Duration::from_secs(60);
const MAX_RETRY: Duration = Duration::from_secs(16);

/// Runs the member until it is stopped. Returns false if `--check` finds it not ready.
pub(crate) fn run(options: &RunOptions) -> Result<bool> {
    command::exec_unless_server(&options.command)?;
    let input = Input {
        options,
        environment: &|name| std::env::var(name).ok(),
    };
    let host_name = nix::unistd::gethostname().unwrap_or_default();
    let host_name = host_name.to_string_lossy();
    if options.prune {
        return prune::run(&input.superuser()?, &input.peers()?).map(|()| true);
    }
    if options.check {
        return check(&input.local_address()?);
    }
    let member = Arc::new(input.member(&host_name)?);
    machine::refuse_root()
        .map_err(|error| error.hint("Run the container as another user, such as the image's own."))?;
    let run_directory = volume::run_directory(&member)?;
    if machine::account().name.is_empty() {
        return Err(run_with_account(&run_directory));
    }
    let volume = Volume::open(&member, run_directory)?;
    if member.loads_citus() {
        citus::require_installed(&volume.programs)
            .map_err(|error| error.hint("Use an image that has Citus 13 or 14; pg_ha's own does not."))?;
    }
    children::adopt_orphans_and_catch_signals()?;
    let shared = SharedState::new(PeerState {
        address: member.address.clone(),
        founder: member.founder().clone(),
        stage: volume.stage(&member)?,
        cluster: volume.cluster(member.role),
        is_primary: false,
        is_ready: false,
        is_stopping: false,
    });
    peers::serve(member.listen_address(), member.address.own_port(), &shared)?;
    let result = become_member(&member, &volume, &shared);
    // A set-up command leaves its server running, also if it fails.
    let running = volume
        .server()
        .process_id()
        .filter(|_| volume::has_processes(&volume.data));
    let running = running.map(Child::adopted);
    if children::stop_requests() > 0 || result.is_err() {
        running.map(Child::shut_down);
        return result
            .or_else(|error| (children::stop_requests() > 0).then_some(()).ok_or(error))
            .map(|()| true);
    }
    let postmaster = running.map_or_else(|| start_server(&member, &volume), Ok)?;
    supervise(&member, &volume, &shared, postmaster).map(|()| true)
}

fn check(address: &Address) -> Result<bool> {
    let report = peers::fetch(&address.host, address.own_port())
        .map_err(|why| Error::new(format!("the member {why}")))?;
    say!("{}", if report.is_ready { "ready" } else { "not ready" });
    Ok(report.is_ready)
}

/// Runs this command again with a name for its user, which `initdb` insists on. Returns only if that fails.
fn run_with_account(run_directory: &Path) -> Error {
    let (user, group) = (machine::user_id(), nix::unistd::getegid());
    if std::env::var_os("NSS_WRAPPER_PASSWD").is_some() {
        return Error::new(format!("user {user} has no entry in /etc/passwd"))
            .hint("Install libnss_wrapper.so, or run as a user that the system knows.");
    }
    let home = run_directory.parent().unwrap_or(run_directory).display();
    let (users, groups) = (run_directory.join("passwd"), run_directory.join("group"));
    let written = directory::write_file(&users, format!("postgres:x:{user}:{group}::{home}:/bin/sh\n"))
        .and_then(|()| directory::write_file(&groups, format!("postgres:x:{group}:\n")));
    let mut command = match written.and_then(|()| own_command()) {
        Ok(command) => command,
        Err(error) => return error,
    };
    let preloaded = std::env::var("LD_PRELOAD").unwrap_or_default();
    command
        .args(std::env::args_os().skip(1))
        .env("LD_PRELOAD", format!("libnss_wrapper.so {preloaded}").trim_end())
        .env("NSS_WRAPPER_PASSWD", users)
        .env("NSS_WRAPPER_GROUP", groups);
    Error::new(format!("could not run this command again: {}", command.exec()))
}

fn own_command() -> Result<Command> {
    let program = std::env::current_exe().context(|| "could not find this program".to_owned())?;
    Ok(Command::new(program))
}

/// Sets the volume up. Returns when it is a member's, or a stop is requested.
fn become_member(member: &Member, volume: &Volume, shared: &SharedState) -> Result<()> {
    let (mut said, mut retry) = (None::<(String, Instant)>, Duration::from_secs(1));
    let publish =
        |stage| shared.change(|report| (report.stage, report.cluster) = (stage, volume.cluster(member.role)));
    while children::stop_requests() == 0 {
        publish(volume.stage(member)?);
        let has_backups = member.backups.as_ref().is_some_and(|backups| {
            backups.driver == "directory" && Path::new(&backups.location).join("pg_ha_backup.json").exists()
        });
        let decision =
            match decision::decide(&shared.report(), &peers::ask(&member.other_peers()), has_backups) {
                // The others are about to connect to this name, and so is the set-up itself.
                Decision::Found | Decision::Follow(_) if !resolves(&member.address.host) => {
                    Decision::Wait(format!(
                        "this member's own name, {}, does not resolve",
                        member.address.host
                    ))
                }
                decision => decision,
            };
        let (stage, primary) = match decision {
            Decision::Start => return volume.end_set_up(),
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
            Decision::Found => (Stage::Founding, None),
            Decision::Follow(primary) => (Stage::Following, Some(primary)),
        };
        publish(stage);
        volume.begin_set_up(stage)?;
        if set_up(member, volume, primary.as_ref())? {
            volume.end_set_up()?;
            publish(Stage::Member);
            return Ok(());
        }
        if children::stop_requests() == 0 {
            log(&format!(
                "the set-up has failed; trying again in {} s",
                retry.as_secs()
            ));
        }
        publish(volume.stage(member)?);
        children::pause(retry);
        retry = MAX_RETRY.min(retry * 2);
    }
    Ok(())
}

fn resolves(name: &str) -> bool {
    machine::resolve(name).is_ok()
}

/// The set-up command of the group's first member, with the arguments that only it has.
fn founder_command(member: &Member, volume: &Volume) -> Result<Command> {
    let mut command = own_command()?;
    match &member.founding {
        Founding::Region(cluster) => {
            log("founding the group, as a region of another cluster");
            command.args(["join", "--from", &cluster.to_conninfo()]);
        }
        Founding::Shard(cluster) => {
            log("founding the group, as a shard group");
            command.env(container::SUPERUSER_VARIABLE, &member.superuser.name);
            command.args(["shard", "add", "--from", &cluster.to_conninfo()]);
        }
        Founding::Cluster | Founding::Coordinator => {
            log("founding the group");
            if !volume.has_data() {
                founder::create_data_directory(member, volume)?;
            }
            command.env(container::SUPERUSER_VARIABLE, &member.superuser.name);
            command.arg("init").arg(format!("--dbname={}", member.database));
            command.args(member.loads_citus().then_some("--sharded"));
        }
    }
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
    command.args(member.networks.iter().map(|network| format!("--allow={network}")));
    // The set-up decides about certificates before it starts a server.
    let about_tls =
        |name: &&str| name.starts_with("ssl") && !name.contains("passphrase") || *name == "ha.tls_names";
    for name in member.settings.names().filter(about_tls) {
        command.arg(format!(
            "--set={name}={}",
            member.settings.get(name).unwrap_or_default()
        ));
    }
    if password::require_writable_file().is_err() {
        command.env("PGPASSFILE", volume.run_directory.join("pgpass"));
    }
    command
        .env(
            container::SETTINGS_VARIABLE,
            configuration::settings(member, &volume.sockets()).text(),
        )
        .env("PGUSER", &member.superuser.name)
        .env("PGPASSWORD", &member.superuser.password)
        // Its result is advice for a person, on how to add members by hand.
        .stdout(Stdio::null())
        .stdin(Stdio::null());
    Ok(Child::spawn(&mut command)?.wait() == 0)
}

fn start_server(member: &Member, volume: &Volume) -> Result<Child> {
    let server = volume.server();
    server.write_container_settings(&configuration::settings(member, &volume.sockets()).text())?;
    log(&format!("starting node \"{}\"", member.name));
    Child::spawn(server.postgres().stdin(Stdio::null()))
}

/// Watches the postmaster until it ends. It keeps its process through a demotion, a rewind and a re-clone.
fn supervise(
    member: &Arc<Member>,
    volume: &Volume,
    shared: &SharedState,
    mut postmaster: Child,
) -> Result<()> {
    let verdict = monitor::start(member, volume, shared);
    let ended = |status| match status {
        0 => Ok(()),
        _ => Err(Error::new(format!("the server has exited with status {status}")).hint("Its log is above.")),
    };
    while children::stop_requests() == 0 {
        if let Some(status) = postmaster.status() {
            return ended(status);
        }
        if let Ok(error) = verdict.try_recv() {
            postmaster.shut_down();
            return Err(error);
        }
        if interrupt::RELOAD_REQUESTED.swap(false, SeqCst) {
            postmaster.signal(Signal::SIGHUP);
        }
        children::pause(Duration::from_millis(100));
    }
    log("stopping");
    shared.change(|report| report.is_stopping = true);
    stop::prepare(member, volume, &mut postmaster);
    ended(postmaster.shut_down())
}
