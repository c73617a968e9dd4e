//! `pg_ha run`: the entry point of a container. It makes the volume a member of the peers' group, with the set-up
//! commands, and stays the server's parent: it answers probes and peers, and prepares the shutdown.

mod access;
mod backups;
mod certificate;
mod children;
mod command;
mod configuration;
mod copy;
mod document;
mod founder;
mod log;
mod logins;
mod member;
mod monitor;
mod notices;
pub(crate) mod options;
mod peers;
mod private_server;
mod prune;
mod reconciler;
mod record;
mod registration;
mod remains;
mod restart_check;
mod roll_call;
mod router;
mod set_up;
mod sites;
mod stop;
mod volume;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use nix::sys::signal::Signal;

use self::children::Child;
use self::log::log;
use self::member::{Address, Member};
use self::monitor::Verdict;
use self::options::{Input, RunOptions};
use self::peers::SharedState;
use self::volume::Volume;
use crate::cluster::citus;
use crate::host::{container, directory, machine};
use crate::setup::decision::{self, PeerState, Stage};
use crate::terminal::error::{Error, Result};
use crate::terminal::interrupt;

/// Runs the member until it is stopped. Returns false if `--check` finds it not ready.
pub(crate) fn run(options: &RunOptions) -> Result<bool> {
    command::exec_unless_server(&options.command)?;
    let host_name = nix::unistd::gethostname().unwrap_or_default();
    let host_name = host_name.to_string_lossy();
    let given = Input {
        options,
        environment: &|name| std::env::var(name).ok(),
    };
    // A slip in a file that was edited since the start must not fail the health check.
    let file = given
        .config_file(&host_name)
        .or_else(|error| options.check.then_some(None).ok_or(error))?;
    let supplied = file
        .as_ref()
        .map(|file| file.variables.clone())
        .unwrap_or_default();
    let input = Input {
        options,
        environment: &|name| supplied.get(name).cloned().or_else(|| std::env::var(name).ok()),
    };
    if options.prune {
        return prune::run(&input.superuser()?, &input.peers()?, input.leaving()?.as_deref()).map(|()| true);
    }
    if let Some(order) = input.restarted()? {
        return restart_check::run(&input.peers()?, &order).map(|()| true);
    }
    if options.check {
        return check(&input.local_address()?);
    }
    file.iter()
        .try_for_each(document::ConfigFile::require_own_member)?;
    let member = Arc::new(Member {
        file,
        ..input.member(&host_name)?
    });
    machine::refuse_root()
        .map_err(|error| error.hint("Run the container as another user, such as the image's own."))?;
    let run_directory = volume::run_directory(&member)?;
    if machine::account().name.is_empty() {
        return Err(run_with_account(&run_directory));
    }
    if !machine::is_writable(&std::env::temp_dir()) {
        let _first_call = tempfile::env::override_temp_dir(&run_directory);
    }
    let volume = Volume::open(&member, run_directory)?;
    if member.loads_citus() {
        citus::require_installed(&volume.programs)
            .map_err(|error| error.hint("Use an image that has Citus 13 or 14; pg_ha's own does not."))?;
    }
    children::adopt_orphans_and_catch_signals()?;
    let stage = volume.stage(&member)?;
    let shared = SharedState::new(PeerState {
        address: member.address.clone(),
        founder: member.founder().clone(),
        // The peers wait until the set-up has had a closer look.
        stage: match stage {
            Stage::Empty | Stage::Copy { .. } => Stage::Following,
            stage => stage,
        },
        cluster: volume.cluster(member.role),
        remains: None,
        wal_end: None,
        is_detached: member.detaches && stage == Stage::Member && volume.record.is_detached(),
        is_primary: false,
        is_ready: false,
        is_stopping: false,
    });
    peers::serve(member.listen_address(), member.address.own_port(), &shared)?;
    let result =
        set_up::become_member(&member, &volume, &shared).and_then(|()| match children::stop_requests() {
            0 => configure(&member, &volume),
            _ => Ok(false),
        });
    // A set-up command leaves its server running, also if it fails.
    let mut running = volume::running_postmaster(&volume.server());
    if children::stop_requests() > 0 || result.is_err() {
        running.map(Child::shut_down);
        return result
            .or_else(|error| (children::stop_requests() > 0).then_some(true).ok_or(error))
            .map(|_| true);
    }
    if let (Some(postmaster), Ok(true)) = (&mut running, result) {
        postmaster.signal(Signal::SIGHUP);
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
    let mut command = match written.and_then(|()| set_up::own_command()) {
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

/// Puts into effect the variables that live in the member's files. Returns whether a running server must read them again.
fn configure(member: &Member, volume: &Volume) -> Result<bool> {
    let files =
        || [container::SETTINGS_FILE, "pg_hba.conf"].map(|name| std::fs::read(volume.data.join(name)).ok());
    let before = files();
    certificate::remove_undeclared(member, volume)?;
    let settings = configuration::settings(member, &volume.sockets());
    volume.server().write_container_settings(&settings.text())?;
    certificate::require_one(member, volume)?;
    access::apply(member, volume)?;
    if logins::saved(member).is_none() {
        logins::save(member, member.superuser.password()?)?;
    }
    Ok(files() != before)
}

fn start_server(member: &Member, volume: &Volume) -> Result<Child> {
    volume.server().require_library()?;
    log(&format!("starting node \"{}\"", member.name));
    Child::spawn(volume.server().postgres().stdin(Stdio::null()))
}

/// Watches the postmaster until it ends. It keeps its process through a demotion, a rewind and a re-clone.
fn supervise(
    member: &Arc<Member>,
    volume: &Volume,
    shared: &SharedState,
    mut postmaster: Child,
) -> Result<()> {
    let verdict = monitor::start(member, volume, shared);
    reconciler::start(member, volume);
    roll_call::start(member, volume);
    let ended = |status| match status {
        0 => Ok(()),
        _ => Err(Error::new(format!("the server has exited with status {status}")).hint("Its log is above.")),
    };
    while children::stop_requests() == 0 {
        if let Some(status) = postmaster.status() {
            return ended(status);
        }
        match verdict.try_recv() {
            Ok(Verdict::Stop(error)) => {
                postmaster.shut_down();
                return Err(error);
            }
            Ok(Verdict::ForgetMembership) => {
                log(
                    "the node was removed from its group, whose password has changed since; restarting the server",
                );
                postmaster.shut_down();
                // The server may have heard of its removal meanwhile, and removed the file itself.
                volume::remove_file(&volume.state.join(monitor::MEMBERSHIP_FILE))?;
                postmaster = start_server(member, volume)?;
            }
            Err(_) => {}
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
