//! PostgreSQL's programs: finding an installation that has pg_ha, and running them.

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use pg_ha_host::control_file::ControlFile;
use pg_ha_host::debian;
use pg_ha_host::program::{self, Ending};

use super::container;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::interrupt;

/// Variables that are meant for this command's own connections. A server must not inherit them.
const CLIENT_VARIABLES: [&str; 14] = [
    "POSTGRES_PASSWORD",
    "PG_HA_OWNER_PASSWORD",
    container::SETTINGS_VARIABLE,
    "PGPASSWORD",
    "PGHOST",
    "PGHOSTADDR",
    "PGPORT",
    "PGUSER",
    "PGDATABASE",
    "PGSERVICE",
    "PGOPTIONS",
    "PGTARGETSESSIONATTRS",
    "PGCLIENTENCODING",
    "PGDATA",
];

/// The major versions of PostgreSQL that pg_ha runs on.
pub(crate) const SUPPORTED: RangeInclusive<u32> = 15..=19;

#[derive(Clone)]
pub(crate) struct Programs {
    pub(crate) bindir: PathBuf,
    pub(crate) major: u32,
}

impl Programs {
    /// The installation in `bindir`, or else the first one that has pg_ha and, if given, this major version.
    pub(crate) fn find(bindir: Option<&Path>, major: Option<u32>) -> Result<Programs> {
        major.map_or(Ok(()), require_supported)?;
        let directories = bindir.map_or_else(usual_directories, |bindir| vec![bindir.to_owned()]);
        let (mut without_extension, mut other_version) = (None, None);
        for programs in directories.iter().filter_map(|directory| Programs::at(directory)) {
            if major.is_some_and(|major| major != programs.major) || !SUPPORTED.contains(&programs.major) {
                other_version.get_or_insert(programs);
            } else if programs.has_extension() {
                return Ok(programs);
            } else {
                without_extension.get_or_insert(programs);
            }
        }
        if let Some(Programs { bindir, major }) = without_extension {
            let package = package_for(&bindir, major);
            return Err(
                Error::new(format!("pg_ha is not installed for PostgreSQL {major}"))
                    .detail(format!(
                        "The installation in \"{}\" has no pg_ha.control.",
                        bindir.display()
                    ))
                    .hint(format!(
                        "Install the package {package}, or name another installation with --bindir."
                    )),
            );
        }
        if let Some(other) = other_version.as_ref().filter(|_| major.is_none()) {
            require_supported(other.major)?;
        }
        let wanted = major.map_or_else(|| "PostgreSQL".to_owned(), |major| format!("PostgreSQL {major}"));
        let detail = other_version.map_or_else(String::new, |other| {
            format!("\"{}\" has PostgreSQL {}.", other.bindir.display(), other.major)
        });
        Err(
            Error::new(format!("could not find the server programs of {wanted}"))
                .detail(detail)
                .hint("Install them, or name their directory with --bindir."),
        )
    }

    fn at(directory: &Path) -> Option<Programs> {
        let postgres = directory.join("postgres").canonicalize().ok()?;
        let version = run(command(&postgres).arg("--version")).ok()?;
        Some(Programs {
            bindir: postgres.parent()?.to_owned(),
            major: major_of(&version)?,
        })
    }

    fn has_extension(&self) -> bool {
        // Some distributions ship pg_config with the headers only. The server then has the last word.
        self.control_file("pg_ha").is_none_or(|file| file.is_file())
    }

    /// Where an extension's control file would be. `None` if the installation has no `pg_config`.
    pub(crate) fn control_file(&self, extension: &str) -> Option<PathBuf> {
        let share = run(self.command("pg_config").arg("--sharedir")).ok()?;
        Some(Path::new(&share).join(format!("extension/{extension}.control")))
    }

    /// Whether the server knows this setting. If it cannot be asked, its start has the last word.
    pub(crate) fn has_setting(&self, name: &str) -> bool {
        let is_named = |line: &str| line.split('\t').next() == Some(name);
        run(self.command("postgres").arg("--describe-config")).map_or(true, |all| all.lines().any(is_named))
    }

    /// What `pg_controldata` shows of a data directory.
    pub(crate) fn control_data(&self, data: &Path) -> Result<ControlFile> {
        run(in_english(&mut self.command("pg_controldata")).arg(data)).map(ControlFile)
    }

    pub(crate) fn command(&self, name: &str) -> Command {
        command(&self.bindir.join(name))
    }
}

/// The name of pg_ha's package for an installation: PGDG's RPMs, or else Debian's.
fn package_for(bindir: &Path, major: u32) -> String {
    if bindir.starts_with(format!("/usr/pgsql-{major}")) {
        format!("pg_ha_{major}")
    } else {
        format!("postgresql-{major}-pg-ha")
    }
}

/// The major version that a path such as /var/lib/postgresql/15/main or /var/lib/pgsql/15/data stands for.
pub(crate) fn major_in(data_directory: &Path) -> Option<u32> {
    let below = ["/var/lib/postgresql", "/var/lib/pgsql"]
        .into_iter()
        .find_map(|home| data_directory.strip_prefix(home).ok())?;
    below.iter().next()?.to_str()?.parse().ok()
}

fn require_supported(major: u32) -> Result<()> {
    let (first, last) = SUPPORTED.into_inner();
    if SUPPORTED.contains(&major) {
        Ok(())
    } else {
        Err(Error::new(format!("PostgreSQL {major} is not supported"))
    .detail(format!("pg_ha runs on PostgreSQL {first} to {last}."))
    .hint(
        "Install one of these, and create a group in a new directory. To move a database into it, see \
         \"Migrating from a managed service or an older PostgreSQL\" in the manual.",
    ))
    }
}

/// A program that does not depend on the caller's directory and connection variables.
pub(crate) fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir("/");
    for variable in CLIENT_VARIABLES {
        command.env_remove(variable);
    }
    command
}

/// Turns off the translations of a program whose output is parsed. For a server this also outranks `lc_messages`.
pub(crate) fn in_english(command: &mut Command) -> &mut Command {
    // Unlike `LC_ALL`, it leaves the rest of the locale alone.
    command.env("LANGUAGE", "C")
}

fn usual_directories() -> Vec<PathBuf> {
    let own = std::env::current_exe().ok();
    let mut directories: Vec<PathBuf> = own
        .iter()
        .filter_map(|own| Some(own.parent()?.to_owned()))
        .collect();
    directories.extend(std::env::split_paths(
        &std::env::var_os("PATH").unwrap_or_default(),
    ));
    for major in SUPPORTED.rev() {
        directories.push(debian::bindir(major));
        directories.push(format!("/usr/pgsql-{major}/bin").into());
    }
    directories.push("/usr/local/pgsql/bin".into());
    directories
}

/// The major version in a line such as `postgres (PostgreSQL) 15.4 (Debian 15.4-1)`.
fn major_of(version: &str) -> Option<u32> {
    let number = version.split_whitespace().nth(2)?;
    number.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Ends a program and its children when this process dies or is interrupted.
pub(crate) struct Watchdog(pg_ha_watchdog::Watchdog, Interruptible);

/// While it lives, Ctrl-C ends a program's group more gently, so that the program can clean up.
struct Interruptible;

impl Watchdog {
    /// Watches over `command`, which must be started and waited for before the result is dropped.
    pub(crate) fn over(command: &mut Command) -> Result<Watchdog> {
        let watchdog = pg_ha_watchdog::Watchdog::over(command.stdin(Stdio::null()));
        let watchdog = watchdog.context(|| "could not run /bin/sh".to_owned())?;
        interrupt::CHILD.store(watchdog.group(), SeqCst);
        Ok(Watchdog(watchdog, Interruptible))
    }
}

impl Drop for Interruptible {
    fn drop(&mut self) {
        interrupt::CHILD.store(0, SeqCst);
    }
}

/// Runs a program to its end and returns its output.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    run_with_progress(command, |_| false)
}

/// Like [`run`]. `progress` sees each line of stderr, and returns whether it was a progress report.
pub(crate) fn run_with_progress(command: &mut Command, progress: impl FnMut(&str) -> bool) -> Result<String> {
    let Watchdog(watchdog, _interruptible) = Watchdog::over(command)?;
    collect(command, Some(watchdog), progress, || false).map(Option::unwrap_or_default)
}

/// Like [`run_with_progress`], with these bytes as the program's standard input.
pub(crate) fn run_with_input(
    command: &mut Command,
    input: Vec<u8>,
    progress: impl FnMut(&str) -> bool,
) -> Result<String> {
    let Watchdog(watchdog, _interruptible) = Watchdog::over(command)?;
    let (reader, mut writer) = std::io::pipe().context(|| "could not create a pipe".to_owned())?;
    std::thread::spawn(move || std::io::Write::write_all(&mut writer, &input));
    collect(command.stdin(reader), Some(watchdog), progress, || false).map(Option::unwrap_or_default)
}

/// Like [`run_with_progress`], but kills a program that writes no line for the time `limit`, and then returns `None`.
pub(crate) fn run_unless_silent(
    command: &mut Command,
    limit: Duration,
    mut progress: impl FnMut(&str) -> bool,
) -> Result<Option<String>> {
    let Watchdog(watchdog, _interruptible) = Watchdog::over(command)?;
    let spoke_at = Cell::new(Instant::now());
    let progress = |line: &str| {
        spoke_at.set(Instant::now());
        progress(line)
    };
    collect(command, Some(watchdog), progress, || {
        spoke_at.get().elapsed() > limit
    })
}

/// Like [`run`], for a short program that must not stop half-way. It ends by itself, whatever happens to this process.
pub(super) fn run_uninterrupted(command: &mut Command) -> Result<String> {
    let command = command.process_group(0).stdin(Stdio::null());
    interrupt::deferred(|| collect(command, None, |_| false, || false)).map(Option::unwrap_or_default)
}

/// `None` if the program was given up.
fn collect(
    command: &mut Command,
    watchdog: Option<pg_ha_watchdog::Watchdog>,
    progress: impl FnMut(&str) -> bool,
    is_given_up: impl Fn() -> bool,
) -> Result<Option<String>> {
    match program::run(command, watchdog, program::read_all, progress, || {
        Ok(is_given_up())
    })? {
        Some((Ending { status, stderr }, _)) if !status.success() => {
            Err(Error::new(format!("{} failed ({status})", program::name(command))).detail(stderr.trim()))
        }
        ended => Ok(ended.map(|(_, output)| output.trim_end_matches('\n').to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_program_is_killed_with_its_children() {
        let run = |script, limit| {
            let mut shell = Command::new("/bin/sh");
            run_unless_silent(shell.args(["-c", script]), Duration::from_millis(limit), |_| true).unwrap()
        };
        assert_eq!(run("echo 1 >&2; sleep 60; echo done", 200), None);
        assert_eq!(run("echo 1 >&2; echo done", 60_000).as_deref(), Some("done"));
    }

    #[test]
    fn both_layouts_name_their_version_and_package() {
        assert_eq!(major_in(Path::new("/var/lib/postgresql/15/main")), Some(15));
        assert_eq!(major_in(Path::new("/var/lib/pgsql/17/data")), Some(17));
        assert_eq!(major_in(Path::new("/var/lib/pgsql/data")), None);
        assert_eq!(package_for(Path::new("/usr/pgsql-17/bin"), 17), "pg_ha_17");
        assert_eq!(
            package_for(Path::new("/usr/lib/postgresql/15/bin"), 15),
            "postgresql-15-pg-ha"
        );
    }

    #[test]
    fn the_major_version_is_read_from_releases_and_betas() {
        assert_eq!(major_of("postgres (PostgreSQL) 15.4 (Debian 15.4-1)"), Some(15));
        assert_eq!(major_of("postgres (PostgreSQL) 18beta1"), Some(18));
        assert_eq!(major_of("postgres"), None);
    }
}
