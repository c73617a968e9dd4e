//! `pg_ha stop`: stops a server on this machine, at once or as planned.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pg_ha_host::server::LockLine;
use pg_ha_model::group::Turn;

use crate::cluster::planned_stop;
use crate::host::server::{self, Server};
use crate::host::systemd::root::Request;
use crate::host::systemd::split::{self, UserOption};
use crate::host::{directory, service};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// The signals that end a planned stop, and how long the server gets after each.
const SHUTDOWNS: [(Signal, Duration); 2] = [
    (Signal::SIGINT, Duration::from_secs(4 * 60)),
    (Signal::SIGQUIT, Duration::from_secs(60)),
];
const SIGNAL_INTERVAL: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
pub(crate) struct StopOptions {
    /// Data directory
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data_directory: PathBuf,
    /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    bindir: Option<PathBuf>,
    #[command(flatten)]
    user: UserOption,
    /// Wait for this member's turn, switch over, and let the routers finish their transactions first
    #[arg(long)]
    planned: bool,
    /// Do not wait for other members that stop or restart
    #[arg(long, requires = "planned")]
    no_turn: bool,
    /// How long the other members wait for this one to return [default: 300]
    #[arg(long, requires = "planned", value_name = "SECONDS")]
    turn_timeout: Option<u32>,
    /// Change nothing, and exit with 1 if the group cannot do without this member
    #[arg(long, requires = "planned")]
    dry_run: bool,
}

/// Returns false if a dry run finds that the member is needed.
pub(crate) fn run(options: &StopOptions) -> Result<bool> {
    options.user.split()?;
    let server = Server::open(&options.data_directory, options.bindir.as_deref());
    if let Ok(server) = &server
        && split::has_root()
        && !options.dry_run
        && let Some(unit) = service::running_unit(server).filter(|_| service::is_managed(server))
    {
        // The unit would start the server again. Its own stop is a planned one.
        split::ask(&Request::Stop(unit.clone()))?;
        if archives(server) {
            require_archived(&server.data_directory)?;
        }
        say!("The server has stopped, through {unit}.");
        return Ok(true);
    }
    // A planned stop also works while a package upgrade has removed the server's programs.
    let postmaster = Postmaster::find(&options.data_directory).filter(|_| options.planned);
    let Some(postmaster) = postmaster else {
        match server? {
            server if !options.planned && server.is_running() => {
                server.stop()?;
                if archives(&server) {
                    require_archived(&server.data_directory)?;
                }
            }
            _ => output::unchanged("The server is not running."),
        }
        return Ok(true);
    };
    let bad_configuration = server.as_ref().ok().and_then(why_it_would_not_start);
    let is_archiving = server.as_ref().is_ok_and(archives);
    let state_directory = match server {
        Ok(server) => server.state_directory(),
        Err(_) => directory::with_suffix(&directory::absolute(&options.data_directory)?, ".ha"),
    };
    if options.dry_run {
        return Ok(dry_run(&state_directory, bad_configuration));
    }
    if let Some(why) = bad_configuration {
        output::warn(&why);
    }
    let default = Duration::from_millis(Turn::DEFAULT_TIMEOUT.0);
    let timeout = options
        .turn_timeout
        .map(|seconds| Duration::from_secs(seconds.into()));
    let turn = (!options.no_turn).then(|| timeout.unwrap_or(default));
    let handed_over = if planned_stop::is_offered(&state_directory) {
        planned_stop::hand_over(&state_directory, turn, || postmaster.is_running(), output::step)
    } else {
        Err(Error::new("the server is in no group, or its pg_ha is too old"))
    };
    if let Err(error) = handed_over {
        output::warn(&format!("stopping without a handover: {}", error.message));
    }
    output::step("shutting down");
    postmaster.shut_down()?;
    if is_archiving {
        require_archived(&options.data_directory)?;
    }
    say!("The server has stopped.");
    Ok(true)
}

fn archives(server: &Server) -> bool {
    let is_set = |name: &&str| server.setting(name).is_some_and(|value| !value.is_empty());
    server.setting("archive_mode").is_some_and(|mode| mode != "off")
        && ["archive_command", "archive_library"].iter().any(is_set)
}

/// Fails if a server has stopped as the primary, with WAL that the archive lacks.
fn require_archived(data_directory: &Path) -> Result<()> {
    let statuses = std::fs::read_dir(data_directory.join("pg_wal/archive_status"));
    let mut statuses = statuses.into_iter().flatten().flatten();
    let has_waiting = statuses.any(|status| status.path().extension().is_some_and(|it| it == "ready"));
    if data_directory.join("standby.signal").exists() || !has_waiting && !is_in_production(data_directory) {
        return Ok(());
    }
    Err(
        Error::new("the server has stopped, but has not archived its last WAL")
            .detail(
                "A restore lacks those commits until a member is the primary again, and its archiver works.",
            )
            .hint("Keep the data directory. The server's log has the cause."),
    )
}

/// Whether the control file is that of a primary which has not shut down cleanly.
fn is_in_production(data_directory: &Path) -> bool {
    /// The state follows the system identifier and two versions.
    const STATE: std::ops::Range<usize> = 16..20;
    const DB_IN_PRODUCTION: u32 = 6;
    let control = std::fs::read(data_directory.join("global/pg_control")).unwrap_or_default();
    control.get(STATE) == Some(&DB_IN_PRODUCTION.to_ne_bytes()[..])
}

fn why_it_would_not_start(server: &Server) -> Option<String> {
    let error = server.check_configuration().err()?;
    let detail = error.detail.unwrap_or(error.message);
    let reason = Vec::from_iter(detail.split_whitespace()).join(" ");
    Some(format!("the server would not start again: {reason}"))
}

fn dry_run(state_directory: &Path, bad_configuration: Option<String>) -> bool {
    let why = if bad_configuration.is_some() {
        bad_configuration
    } else if planned_stop::is_offered(state_directory) {
        planned_stop::why_needed(state_directory).unwrap_or_else(|error| Some(error.message))
    } else {
        // That file has the membership.
        let is_member = state_directory.join("member").exists();
        is_member.then(|| "the server's pg_ha is too old to hand over its work".to_owned())
    };
    match &why {
        Some(why) => say!("This member cannot be spared: {}.", output::printable(why)),
        None => say!("This member can be spared."),
    }
    why.is_none()
}

/// A running postmaster. It keeps its process through a restart in place, while its lock file is written again.
struct Postmaster<'a> {
    data_directory: &'a Path,
    id: i32,
}

impl Postmaster<'_> {
    fn find(data_directory: &Path) -> Option<Postmaster<'_>> {
        let id = LockLine::Process.read(data_directory)?.parse().ok()?;
        Some(Postmaster { data_directory, id }).filter(|found| id > 0 && found.is_running())
    }

    fn is_running(&self) -> bool {
        server::is_postmaster(self.data_directory, self.id)
    }

    /// A fast shutdown, and an immediate one if that does not end.
    fn shut_down(&self) -> Result<()> {
        for (signal, limit) in SHUTDOWNS {
            let began = Instant::now();
            let mut signaled_at: Option<Instant> = None;
            while began.elapsed() < limit {
                if !self.is_running() {
                    return Ok(());
                }
                // From PostgreSQL 16 on, a postmaster that is about to rejoin can lose a signal.
                if signaled_at.is_none_or(|at| at.elapsed() >= SIGNAL_INTERVAL) {
                    signaled_at = Some(Instant::now());
                    // It may have exited just now.
                    let _ = kill(Pid::from_raw(self.id), signal);
                }
                std::thread::sleep(TICK);
            }
            output::warn(&format!("the server has not stopped after {signal}"));
        }
        Err(Error::new("could not stop the server").detail(format!("Process {} is still running.", self.id)))
    }
}
