//! Checks of a member as a service of its host: what starts it again, and whether it gets and runs its upgrades.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pg_ha_model::text::shell_word;

use crate::group::trial::Trial;
use crate::node::prerequisites::Check;
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::{config, server, spi};

const UNITS: &str = "/etc/systemd/system";
/// `pg_ha service` writes it.
const DROP_IN: &str = "50-pg_ha.conf";
/// Where Debian lists the clusters that have `auto` in their `start.conf`.
const GENERATED_UNITS: &str = "/run/systemd/generator";
/// The longest wait for an answer of systemd, in seconds.
const BUS_TIMEOUT: &str = "2";
/// In the state directory. The hook of `pg_ha service` writes it.
const SKIPPED_FILE: &str = "upgrade_skipped";

pub(super) fn checks() -> SqlResult<Vec<Check>> {
    let mut checks = Vec::from_iter(skipped_upgrade());
    checks.extend(next_start()?);
    checks.extend(stop_hook());
    if is_permanent() {
        checks.extend(restart());
        checks.extend(binaries());
    }
    Ok(checks)
}

/// `None` unless the server would not start with its configuration files. Errors of syntax have a check of their own.
fn next_start() -> SqlResult<Option<Check>> {
    // A valid value that needs a restart has an error too. Only a trial start tells them apart.
    let unapplied = "SELECT FROM pg_catalog.pg_file_settings WHERE error IS NOT NULL";
    if spi::read_one(unapplied, &[], |_| Ok(()))?.is_none() || !config::read_files().errors.is_empty() {
        return Ok(None);
    }
    let Err(error) = Trial::new(&[]).run() else {
        return Ok(None);
    };
    Ok(Some(Check::new(
        "service: next start",
        false,
        format!(
            "it would fail: {}",
            Vec::from_iter(error.split_whitespace()).join(" ")
        ),
        "a configuration with which the server starts",
        "Correct the configuration before the next restart, switchover or reboot. pg_file_settings has the lines.",
    )))
}

/// Whether this is neither a container's server, nor a trial on loopback or in a temporary directory.
fn is_permanent() -> bool {
    let data = server::data_directory();
    let is_loopback = |address: &str| {
        ["", "localhost"].contains(&address) || address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    let addresses = server::setting("listen_addresses").unwrap_or_default();
    let mut container = data.clone().into_os_string();
    container.push(".run");
    !addresses.split(',').map(str::trim).all(is_loopback)
        && !["/tmp", "/var/tmp", "/dev/shm"]
            .iter()
            .any(|place| data.starts_with(place))
        && !Path::new(&container).exists()
}

/// `None` without systemd.
fn restart() -> Option<Check> {
    if !Path::new("/run/systemd/system").is_dir() {
        return None;
    }
    let (ok, found) = match own_unit().map(|unit| (Supervision::of(&unit), unit)) {
        None => (false, "runs outside systemd".to_owned()),
        Some((Supervision { is_own: false, .. }, unit)) => (
            false,
            format!("runs outside systemd, and only shares the control group of {unit}"),
        ),
        Some((Supervision { restarts: false, .. }, unit)) => {
            (false, format!("{unit} does not restart it after a crash"))
        }
        Some((
            Supervision {
                is_enabled: false, ..
            },
            unit,
        )) => (false, format!("{unit} is not enabled")),
        Some((_, unit)) => (true, format!("runs under {unit}")),
    };
    Some(Check::new(
        "service: restart",
        ok,
        found,
        "a unit that starts the server at boot and after a crash",
        service_command(),
    ))
}

/// `None` unless the unit has the drop-in of release 0.7.0, whose prefix `+` gives the hook root's rights.
fn stop_hook() -> Option<Check> {
    let unit = own_unit()?;
    let text = fs::read_to_string(format!("{UNITS}/{unit}.d/{DROP_IN}")).ok()?;
    text.lines()
        .any(|line| line.starts_with("ExecStop=\"-+"))
        .then(|| {
            Check::new(
                "service: stop hook",
                false,
                format!("{unit} runs it as root, with the server's environment"),
                "a hook that runs as the server's user",
                service_command(),
            )
        })
}

fn own_unit() -> Option<String> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let mut names = groups.lines().filter_map(|line| line.rsplit('/').next());
    let unit = names.find(|name| name.ends_with(".service"));
    unit.map(str::to_owned)
}

/// What the service in whose control group the server runs would do for it.
struct Supervision {
    /// It watches the server. A shell of sshd, cron or a host's agent leaves a server in the group of a service that does not.
    is_own: bool,
    restarts: bool,
    is_enabled: bool,
}

impl Supervision {
    fn of(unit: &str) -> Supervision {
        let postmaster = server::postmaster_id().to_string();
        // The packages' units need no answer, which this user gets only where D-Bus runs.
        let answer = (!is_packaged(unit)).then(|| properties(unit)).flatten();
        let Some(answer) = answer else {
            let is_main = std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|main| main == postmaster);
            return Supervision {
                is_own: is_packaged(unit) || is_main,
                restarts: unit.starts_with("pg_ha@") || has_restart(unit),
                is_enabled: is_enabled(unit),
            };
        };
        let value = |name: &str| {
            answer
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
        };
        let main = value("MainPID");
        Supervision {
            is_own: main == Some(postmaster.as_str())
                || main.is_some() && main == waiting_parent(&postmaster).as_deref(),
            restarts: value("Restart") != Some("no"),
            is_enabled: value("UnitFileState") == Some("enabled")
                || value("WantedBy").is_some_and(|units| !units.is_empty()),
        }
    }
}

/// Whether it is Debian's, PGDG's or pg_ha's unit for a server.
fn is_packaged(unit: &str) -> bool {
    let version = unit
        .strip_prefix("postgresql-")
        .and_then(|rest| rest.strip_suffix(".service"));
    unit.starts_with("postgresql@")
        || unit.starts_with("pg_ha@")
        || version.is_some_and(|it| it.parse::<u32>().is_ok())
}

fn properties(unit: &str) -> Option<String> {
    let output = Command::new("/usr/bin/systemctl")
        .args([
            "show",
            "--property=MainPID,Restart,UnitFileState,WantedBy",
            "--",
            unit,
        ])
        .env_clear()
        .env("SYSTEMD_BUS_TIMEOUT", BUS_TIMEOUT)
        .stdin(Stdio::null())
        .output();
    let output = output.ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok()
}

/// The parent of a process, unless that has left its session, as a server does that `pg_ctl` starts.
fn waiting_parent(process: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // These follow its name: state, parent, process group and session.
    let fields = Vec::from_iter(status.rsplit_once(')')?.1.split_whitespace());
    let [_, parent, _, session] = *fields.first_chunk()?;
    (session != process).then(|| parent.to_owned())
}

fn service_command() -> String {
    let data = shell_word(&server::data_directory().to_string_lossy());
    format!("Run, with --user unless the server's user is postgres: sudo pg_ha service -D {data}")
}

/// Whether the administrator's files give the unit a `Restart`. The packages' units have none.
fn has_restart(unit: &str) -> bool {
    let template = unit.split_once('@').map(|(stem, _)| format!("{stem}@.service"));
    let mut files = Vec::new();
    for name in ["service"].into_iter().chain(template.as_deref()).chain([unit]) {
        files.push(Path::new(UNITS).join(name));
        files.extend(entries(&format!("{UNITS}/{name}.d")));
    }
    let texts = Vec::from_iter(files.iter().filter_map(|file| fs::read_to_string(file).ok()));
    let settings = texts
        .iter()
        .flat_map(|text| text.lines())
        .filter_map(|line| line.split_once('='));
    let mut values = settings.filter(|(name, _)| name.trim() == "Restart");
    values.next_back().is_some_and(|(_, value)| value.trim() != "no")
}

fn is_enabled(unit: &str) -> bool {
    let mut directories = [UNITS, GENERATED_UNITS].into_iter().flat_map(entries);
    directories.any(|directory| directory.join(unit).is_symlink())
}

fn entries(directory: &str) -> Vec<PathBuf> {
    let found = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths = Vec::from_iter(found.map(|entry| entry.path()));
    paths.sort();
    paths
}

fn binaries() -> Option<Check> {
    let maps = fs::read("/proc/self/maps").ok()?;
    let maps = String::from_utf8_lossy(&maps);
    let mut replaced = vec!["postgres", "pg_ha.so"];
    replaced.retain(|name| maps.contains(&format!("/{name} (deleted)\n")));
    Some(Check::new(
        "service: binaries",
        replaced.is_empty(),
        if replaced.is_empty() {
            "the installed ones".to_owned()
        } else {
            format!("replaced since the server's start: {}", replaced.join(", "))
        },
        "a server that runs the installed binaries",
        "An upgrade takes effect at the next start. Run: pg_ha restart",
    ))
}

fn skipped_upgrade() -> Option<Check> {
    let reason = fs::read_to_string(state_dir::directory().join(SKIPPED_FILE)).ok()?;
    Some(Check::new(
        "service: unattended upgrade",
        false,
        format!(
            "the last one was skipped: {}",
            Vec::from_iter(reason.split_whitespace()).join(" ")
        ),
        "not skipped",
        "The next daily run tries again. When the group can spare this member, you can also run: \
         sudo systemctl start apt-daily-upgrade",
    ))
}
