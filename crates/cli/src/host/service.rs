//! A server as a service of systemd, from the side of its user. The steps that need root go to [`split::ask`].

use std::path::Path;
use std::time::Duration;

use pg_ha_model::text::shell_word;

use super::debian::DebianCluster;
use super::machine;
use super::server::Server;
use super::systemd::drop_in::{self, DropIn, Installed};
use super::systemd::root::Request;
use super::systemd::split;
use super::systemd::unit::{self, Unit};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long a unit may take to run its server.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the server may end before it is ready. A replaced primary restarts to become a standby, and to be rewound.
const MAX_LAUNCHES: u32 = 4;

/// Starts a member: through its unit if root has started the command and systemd runs, and otherwise directly.
pub(crate) fn start(server: &Server) -> Result<()> {
    if split::has_root() {
        start_unit(server, &install(server, None)?.name)
    } else {
        server.start()
    }
}

/// Fails if root could not hand a server to its unit: the one that is there, or else a new one in this directory.
pub(crate) fn check_unit(present: Option<&Server>, data_directory: &Path, major: u32) -> Result<()> {
    if !split::has_root() {
        return Ok(());
    }
    let unit = present.map(|server| describe(server).unit).unwrap_or_else(|| {
        let cluster = DebianCluster::left_at(data_directory, major)
            .or_else(|| DebianCluster::suggested_by(data_directory, major));
        Unit::find(data_directory, major, cluster.as_ref())
    });
    split::ask(&Request::Check(unit))
}

/// Writes the server's drop-ins and enables its unit. Without `turn_timeout`, an earlier one stays.
pub(crate) fn install(server: &Server, turn_timeout: Option<u32>) -> Result<Installed> {
    let present = drop_in::of(&server.data_directory);
    let mut wanted = describe(server);
    if let Some(present) = &present {
        // Another spelling of the path would give a second unit.
        wanted.data_directory.clone_from(&present.drop_in.data_directory);
    }
    let mut earlier = drop_in::installed();
    earlier.retain(|found| {
        let is_gone = !Path::new(&found.drop_in.data_directory).exists();
        let is_same_directory = found.drop_in.data_directory == wanted.data_directory;
        is_same_directory || is_gone && found.drop_in.is_other_version_of(&wanted)
    });
    wanted.turn_timeout =
        turn_timeout.or_else(|| earlier.iter().find_map(|found| found.drop_in.turn_timeout));
    split::ask(&Request::Install(wanted.clone()))?;
    let installed = drop_in::installed()
        .into_iter()
        .find(|found| found.drop_in == wanted);
    let installed = installed.ok_or_else(|| Error::new("could not read the drop-in of the server's unit"))?;
    for replaced in earlier.into_iter().filter(|found| found.name != installed.name) {
        if running_unit(server).as_ref() != Some(&replaced.name) {
            // It may be trying to start a server that is gone.
            split::ask(&Request::Stop(replaced.name.clone()))?;
        }
        split::ask(&Request::Disable(replaced.name.clone()))?;
        split::ask(&Request::Remove(replaced.name.clone()))?;
        if let Some(directory) = drop_in::remaining_directory(&replaced.name) {
            output::warn(&format!(
                "{} takes the place of {}; if it needs your drop-ins too, copy them from {}",
                installed.name,
                replaced.name,
                directory.display()
            ));
        }
    }
    Ok(installed)
}

fn describe(server: &Server) -> DropIn {
    let (bindir, major) = (&server.programs.bindir, server.programs.major);
    let usual = [
        format!("/usr/lib/postgresql/{major}/bin"),
        format!("/usr/pgsql-{major}/bin"),
    ];
    let is_usual = usual
        .iter()
        .any(|path| unit::is_same_directory(Path::new(path), bindir));
    DropIn {
        unit: Unit::find(&server.data_directory, major, server.debian.as_ref()),
        data_directory: server.data_directory.display().to_string(),
        user: machine::account().name,
        bindir: (!is_usual).then(|| bindir.display().to_string()),
        turn_timeout: None,
    }
}

/// Starts a server that is down, and waits until it accepts connections.
pub(crate) fn start_unit(server: &Server, name: &str) -> Result<()> {
    server.require_library()?;
    server.disown_lock_files()?;
    let started = split::ask(&Request::Start(name.to_owned())).and_then(|()| await_launch(server));
    started.map_err(|error| {
        // It would go on trying.
        let _best_effort = split::ask(&Request::Stop(name.to_owned()));
        let failure = Error::new(format!("could not start the server through {name}"))
            .detail(error.detail.unwrap_or(error.message))
            .hint(format!("See: journalctl --unit {}", shell_word(name)));
        match server.debian {
            Some(_) => server.with_log(failure),
            None => failure,
        }
    })
}

fn await_launch(server: &Server) -> Result<()> {
    for _ in 0..MAX_LAUNCHES {
        let mut poll = Poll::within(LAUNCH_TIMEOUT);
        while !server.is_running() {
            if !poll.goes_on() {
                return Err(Error::new("The server does not run."));
            }
        }
        server.wait_for_transition()?;
        if server.is_running() {
            return Ok(());
        }
    }
    Err(Error::new("The server ends before it accepts connections."))
}

/// The unit that runs the server now.
pub(crate) fn running_unit(server: &Server) -> Option<String> {
    unit::service_of(server.process_id().filter(|_| server.is_running())?)
}

/// Fails if root would start the server through one unit, while another one has started it.
pub(crate) fn refuse_other_unit(server: &Server) -> Result<()> {
    let Some(running) = split::has_root().then(|| running_unit(server)).flatten() else {
        return Ok(());
    };
    let wanted = describe(server);
    let is_ours = drop_in::of(&server.data_directory).is_some_and(|found| found.name == running);
    if is_ours || wanted.unit.name(&wanted.data_directory)? == running {
        return Ok(());
    }
    Err(Error::new(format!("the server runs under {running}"))
        .detail("pg_ha would use another unit, and both would start the server.")
        .hint(format!(
            "Run \"systemctl disable --now {}\", on a primary after \"pg_ha switchover\". Then run this command again.",
            shell_word(&running)
        )))
}

/// Whether the server runs under a unit that has pg_ha's drop-in.
pub(crate) fn is_managed(server: &Server) -> bool {
    drop_in::of(&server.data_directory).is_some_and(|found| Some(found.name) == running_unit(server))
}

/// The command line of `pg_ha service` for a server of this user's.
pub(crate) fn command_line(server: &Server) -> String {
    let DropIn {
        data_directory,
        user,
        bindir,
        ..
    } = describe(server);
    let mut line = format!("sudo pg_ha service -D {}", shell_word(&data_directory));
    if user != split::DEFAULT_USER {
        line.push_str(&format!(" --user {}", shell_word(&user)));
    }
    if let Some(bindir) = bindir {
        line.push_str(&format!(" --bindir {}", shell_word(&bindir)));
    }
    line
}

/// Prints that command line, if systemd runs and does not manage the server yet.
pub(crate) fn advise(server: &Server) {
    if machine::runs_systemd() && !is_managed(server) {
        say!(
            "\nTo have systemd restart this server, and stop it without an error for clients:\n  {}",
            command_line(server)
        );
    }
}
