//! `pg_ha service`: hands a server to systemd. `pg_ha service-hook`: what its drop-ins call.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use pg_ha_model::text::shell_word;

use crate::host::server::Server;
use crate::host::systemd::drop_in::{self, Installed};
use crate::host::systemd::root::Request;
use crate::host::systemd::split::{self, UserOption};
use crate::host::systemd::systemctl;
use crate::host::systemd::unit::Unit;
use crate::host::{directory, machine, programs, service};
use crate::setup::member;
use crate::setup::options::ServerOptions;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

/// In the state directory: why the last unattended upgrade was skipped. `ha.doctor()` reads it.
const SKIPPED_FILE: &str = "upgrade_skipped";
/// Without it, the daily run installs nothing.
const UNATTENDED_UPGRADE: &str = "/usr/bin/unattended-upgrade";

#[derive(Debug, clap::Args)]
pub(crate) struct ServiceOptions {
    /// Data directory
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data_directory: PathBuf,
    #[command(flatten)]
    user: UserOption,
    /// How long the other members wait for this one to come back before the next one stops [default: the last value
    /// given, else 300]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=1200))]
    turn_timeout: Option<u32>,
    /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    bindir: Option<PathBuf>,
}

/// The drop-ins on users' hosts name these, and their options.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Hook {
    /// `ExecCondition` of the server's unit
    Condition,
    /// `ExecStartPre` of Debian's and PGDG's units
    Start,
    /// `ExecStop` of the server's unit
    Stop,
    /// `ExecCondition` of apt-daily-upgrade.service
    Upgrade,
}

impl ServiceOptions {
    fn open(&self) -> Result<Server> {
        Server::open(&self.data_directory, self.bindir.as_deref())
    }

    fn split(&self) -> Result<()> {
        if !machine::runs_systemd() {
            return Err(Error::new("systemd does not run on this host").hint(
                "Have your service manager run \"pg_ha start --foreground\" and \"pg_ha stop --planned\".",
            ));
        }
        if machine::user_id() != 0 {
            let words = std::env::args_os().map(|word| shell_word(&word.to_string_lossy()));
            let user = machine::account().name;
            let is_named = self.user.name.is_some() || user == split::DEFAULT_USER;
            return Err(Error::new("only root can change systemd's units").hint(format!(
                "Run: sudo {}{}",
                Vec::from_iter(words).join(" "),
                if is_named {
                    ""
                } else {
                    ", with --user unless the server's user is postgres"
                }
            )));
        }
        self.user.split()
    }
}

pub(crate) fn run(options: &ServiceOptions) -> Result<()> {
    options.split()?;
    let path = directory::absolute(&options.data_directory)?;
    directory::inspect(&path).map_err(|error| {
        let user = machine::account().name;
        error.hint(format!(
            "Name a data directory of user \"{user}\", or its owner with --user."
        ))
    })?;
    let server = options.open()?;
    let installed = hand_over(&server, options.turn_timeout)?;
    report(&installed);
    Ok(())
}

/// Ends a command that has made a server, or found it made.
pub(crate) fn conclude(options: &ServerOptions) -> Result<()> {
    if options.dry_run || !machine::runs_systemd() {
        return Ok(());
    }
    let server = Server::open(&options.data_directory, options.bindir.as_deref())?;
    if !split::has_root() {
        service::advise(&server);
        return Ok(());
    }
    let installed = match drop_in::of(&server.data_directory).filter(|_| service::is_managed(&server)) {
        Some(installed) => installed,
        None => hand_over(&server, None)?,
    };
    say!("");
    report(&installed);
    Ok(())
}

fn hand_over(server: &Server, turn_timeout: Option<u32>) -> Result<Installed> {
    server.wait_for_transition()?;
    service::refuse_other_unit(server)?;
    let installed = service::install(server, turn_timeout)?;
    if service::is_managed(server) {
        return Ok(installed);
    }
    if server.is_running() {
        output::step("- stop the server, which runs outside its unit");
        let is_alone = drop_in::members().len() == 1;
        let status = planned_stop(
            &server.data_directory,
            Some(&server.programs.bindir),
            is_alone,
            installed.drop_in.turn_timeout,
        )?
        .status();
        status.context(|| "could not run \"pg_ha stop\"".to_owned())?;
        if server.is_running() {
            return Err(Error::new("could not stop the server"));
        }
    }
    output::step(&format!("- start {}", installed.name));
    service::start_unit(server, &installed.name)?;
    member::await_return(server).map(|()| installed)
}

fn report(installed: &Installed) {
    say!("{} starts the server at boot and after a crash.", installed.name);
    let names = drop_in::members();
    if names.len() > 1 {
        say!(
            "This host has several members, which could wait for each other: {}.\n\
             So they stop without waiting for a turn. Restart and upgrade such hosts one at a time.",
            names.join(", ")
        );
    }
}

/// `pg_ha service --remove`. The data directory may be gone.
pub(crate) fn remove(options: &ServiceOptions) -> Result<()> {
    options.split()?;
    let path = directory::absolute(&options.data_directory)?;
    let Some(Installed { name, drop_in }) = drop_in::of(&path) else {
        say!("No unit has a drop-in for {}.", path.display());
        return Ok(());
    };
    // pg_ha's own unit needs the drop-in in order to start. The others start plain PostgreSQL too.
    let disables = drop_in.unit == Unit::Own || !path.exists();
    if disables {
        split::ask(&Request::Disable(name.clone()))?;
    }
    split::ask(&Request::Remove(name.clone()))?;
    if let Ok(server) = options.open() {
        forget_skipped_upgrade(&server);
    }
    if disables {
        say!("The drop-ins of {name} are removed, and it is disabled. No server was stopped.")
    } else {
        say!(
            "The drop-ins of {name} are removed. It still starts the server at boot, until you run: \
         systemctl disable {}",
            shell_word(&name)
        )
    }
    Ok(())
}

/// apt's unit runs its hook as root, and so does the server's with a drop-in of an earlier release.
pub(crate) fn hook(hook: Hook, options: &ServiceOptions) -> Result<()> {
    match hook {
        Hook::Condition => condition_hook(options),
        Hook::Start => start_hook(options),
        Hook::Stop => stop_hook(options),
        Hook::Upgrade => upgrade_hook(options),
    }
}

fn condition_hook(options: &ServiceOptions) -> Result<()> {
    options.user.drop_root()?;
    let server = options.open()?;
    if server.is_running() {
        output::step(&format!(
            "The server runs outside its unit. To hand it over: {}",
            service::command_line(&server)
        ));
        std::process::exit(drop_in::REFUSE_START)
    }
    Ok(())
}

fn start_hook(options: &ServiceOptions) -> Result<()> {
    options.user.drop_root()?;
    if let Err(error) = options.open()?.require_library() {
        output::step(&error.to_string());
        std::process::exit(drop_in::REFUSE_START)
    }
    Ok(())
}

fn stop_hook(options: &ServiceOptions) -> Result<()> {
    // The unit's server has ended. One that runs now was started by hand.
    if std::env::var_os("MAINPID").is_none() {
        return Ok(());
    }
    let mut waits = false;
    if drop_in::members().len() > 1 {
        output::step("This host has several members, so this one waits for no turn.");
    } else if powers_off() {
        output::step("The host powers off, so this member waits for no turn.");
    } else {
        waits = true;
    }
    options.user.drop_root()?;
    let error = planned_stop(
        &options.data_directory,
        options.bindir.as_deref(),
        waits,
        options.turn_timeout,
    )?
    .exec();
    Err(Error::new(format!("could not run \"pg_ha stop\": {error}")))
}

/// If that is not known, a wait for the turn costs less than a stop of all writes.
fn powers_off() -> bool {
    match systemctl::host_will_be_back() {
        Ok(will_be_back) => !will_be_back,
        Err(error) => {
            output::warn(&format!(
                "could not ask systemd whether the host powers off: {}",
                error.message
            ));
            false
        }
    }
}

fn upgrade_hook(options: &ServiceOptions) -> Result<()> {
    options.user.drop_root()?;
    let server = options.open()?;
    forget_skipped_upgrade(&server);
    if !server.is_running() {
        return Ok(());
    }
    let answer = planned_stop(&server.data_directory, options.bindir.as_deref(), true, None)?
        .arg("--dry-run")
        .output();
    let answer = answer.context(|| "could not run \"pg_ha stop\"".to_owned())?;
    if answer.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&[answer.stdout, answer.stderr].concat()).into_owned();
    output::step(&format!("This unattended upgrade is skipped. {}", reason.trim()));
    if Path::new(UNATTENDED_UPGRADE).exists()
        && let Err(error) = directory::write_file(&server.state_directory().join(SKIPPED_FILE), reason)
    {
        output::warn(&error.message);
    }
    std::process::exit(drop_in::SKIP_UPGRADE)
}

fn forget_skipped_upgrade(server: &Server) {
    let _missing = std::fs::remove_file(server.state_directory().join(SKIPPED_FILE));
}

/// It needs no programs of PostgreSQL, which a package upgrade may have removed.
fn planned_stop(
    data_directory: &Path,
    bindir: Option<&Path>,
    waits: bool,
    turn_timeout: Option<u32>,
) -> Result<Command> {
    let program = std::env::current_exe().context(|| "could not find this program".to_owned())?;
    let mut command = programs::command(&program);
    command
        .args(["stop", "--planned", "--pgdata"])
        .arg(data_directory);
    if let Some(bindir) = bindir {
        command.arg("--bindir").arg(bindir);
    }
    if waits {
        command.args(turn_timeout.map(|seconds| format!("--turn-timeout={seconds}")));
    } else {
        command.arg("--no-turn");
    }
    Ok(command)
}
