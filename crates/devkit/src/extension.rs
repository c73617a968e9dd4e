//! Building the extension for a version of the server, and installing it: a shared library, programs, a control file
//! and SQL scripts, all of them handwritten or plain `cargo build` output.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::arguments::InstallArguments;
use crate::console::Step;
use crate::server::{self, Major, Prefix, Server};
use crate::{layout, prerequisites, process, programs};

/// A kind of build: a cargo profile of the root manifest, and whether it has injection points.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// Unoptimised, to be installed.
    Debug,
    /// Unoptimised, with injection points.
    Test,
    /// Lightly optimised, with assertions and injection points.
    Scenarios,
    Release,
}

impl Profile {
    /// Its directory below `target`.
    pub fn directory(self) -> &'static str {
        match self {
            Profile::Debug | Profile::Test => "debug",
            other => other.cargo_name(),
        }
    }

    pub fn cargo_name(self) -> &'static str {
        match self {
            Profile::Debug | Profile::Test => "dev",
            Profile::Scenarios => "scenarios",
            Profile::Release => "release",
        }
    }

    pub fn has_injection_points(self) -> bool {
        matches!(self, Profile::Test | Profile::Scenarios)
    }
}

/// A cargo command that includes the extension, for one version of the server.
///
/// All versions share one target directory. Cargo keeps pgrx's output apart by its features, so only pgrx and the
/// extension are built per version.
pub fn cargo(server: &Server, words: &[&str]) -> Command {
    let mut command = plain_cargo(words);
    command
        .arg("--locked")
        .env("PGRX_PG_CONFIG_PATH", &server.pg_config)
        .envs(server.pgrx_variables.iter().cloned());
    if server.includes_xlocale {
        command.env("CPATH", layout::repository().join("crates/devkit/include"));
    }
    command.args(features(server.major));
    command
}

/// Cargo's options that select the extension for a version of the server.
pub fn features(major: Major) -> Vec<String> {
    // Naming the default feature would make a different build than plain `cargo build`, and each would undo the other.
    if major == Major::OLDEST {
        return Vec::new();
    }
    vec![
        "--no-default-features".to_owned(),
        format!("--features=pg_ha/pg{major}"),
    ]
}

/// The options that enable the injection points of the extension and of its programs.
pub const INJECTION_POINTS: [&str; 2] = ["--features", "pg_ha/injection_points"];

/// A cargo command in the checkout.
pub fn plain_cargo(words: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(words).current_dir(layout::repository());
    remove_cargo_variables(&mut command);
    command
}

/// `cargo run` describes the package it runs in the environment; a nested cargo must not see that.
fn remove_cargo_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST"))
        {
            command.env_remove(name);
        }
    }
}

/// Starts to download the crates, so that this overlaps the installation of packages. A build waits for it, and reports
/// what could not be downloaded. Unlike `cargo fetch`, this leaves out the crates that only other features need.
pub fn fetch_crates_in_background() {
    let words = ["tree", "--locked", "--workspace"];
    std::thread::spawn(move || process::succeeds(&mut plain_cargo(&words)));
}

/// Where the output of a part is kept.
pub fn log(part: &str) -> Result<PathBuf> {
    let path = continued_log(part)?;
    let _ = fs::remove_file(&path);
    Ok(path)
}

/// Like [`log`], but earlier output stays.
pub fn continued_log(part: &str) -> Result<PathBuf> {
    let directory = layout::target(Some("logs"));
    fs::create_dir_all(&directory)?;
    Ok(directory.join(format!("{part}.log")))
}

/// Builds the library and the programs. Returns the library's path, which the next build for another version
/// overwrites; the programs are in the same directory.
pub fn build(server: &Server, profile: Profile) -> Result<PathBuf> {
    build_with(server, profile, false)
}

/// Like [`build`]. With `runner`, the scenario runner is built too if it has the same profile: most of the time, the
/// library's compiler leaves a core free for it.
pub fn build_with(server: &Server, profile: Profile, runner: bool) -> Result<PathBuf> {
    let mut command = cargo(server, &["build", "--profile", profile.cargo_name(), "--lib"]);
    let programs = programs::list(&layout::repository())?;
    for program in &programs {
        command.args(["--bin", &program.binary]);
    }
    if profile == Profile::Release {
        command.args(["--package", "pg_ha"]);
        for program in &programs {
            command.args(["--package", &program.package]);
        }
    } else {
        // Cargo derives the dependencies' features from the selected packages. All unoptimised builds and tests
        // select the same ones, so that each dependency is compiled once.
        command.arg("--workspace");
    }
    if profile.has_injection_points() {
        command.args(INJECTION_POINTS);
    }
    let runner = runner && profile == Profile::Test;
    if runner {
        command.args(["--bin", RUNNER]);
    }
    let directory = profile.directory();
    compile(
        command,
        &format!(
            "pg_ha for PostgreSQL {} ({directory}, {})",
            server.version, server.origin
        ),
        &format!("build-pg{}-{directory}", server.major),
    )?;
    RUNNER_IS_BUILT.fetch_or(runner, Ordering::Relaxed);
    fs::write(built_for(profile), build_name(server, profile))?;
    Ok(library(profile))
}

pub const LIBRARY: &str = "libpg_ha.so";

const RUNNER: &str = "pg_ha_test";

/// Whether this process has built the runner. Asking cargo again would wait for the builds in the background.
static RUNNER_IS_BUILT: AtomicBool = AtomicBool::new(false);

/// Builds the scenario runner. Returns its path.
pub fn build_runner() -> Result<PathBuf> {
    if !RUNNER_IS_BUILT.load(Ordering::Relaxed) {
        prerequisites::ensure_for_building()?;
        let command = plain_cargo(&["build", "--locked", "--workspace", "--bin", RUNNER]);
        compile(command, "the scenarios", "build-scenarios")?;
    }
    Ok(runner())
}

pub fn runner() -> PathBuf {
    layout::target(Some("debug")).join(RUNNER)
}

fn library(profile: Profile) -> PathBuf {
    layout::target(Some(profile.directory())).join(LIBRARY)
}

fn build_name(server: &Server, profile: Profile) -> String {
    format!("{} {profile:?}", server.major)
}

/// The file with the [`build_name`] of the library's last build.
fn built_for(profile: Profile) -> PathBuf {
    library(profile).with_extension("major")
}

/// Like [`build`], or with `built` the result of the last one.
pub fn build_unless(built: bool, server: &Server, profile: Profile) -> Result<PathBuf> {
    if !built {
        return build(server, profile);
    }
    if !fs::read_to_string(built_for(profile)).is_ok_and(|name| name == build_name(server, profile)) {
        bail!(
            "there is no {} build for PostgreSQL {}; run make or cargo xtask build first",
            profile.directory(),
            server.major
        );
    }
    Ok(library(profile))
}

pub fn compile(command: Command, what: &str, log_name: &str) -> Result<()> {
    let mut step = Step::begin(&format!("building {what}"));
    let log = log(log_name)?;
    let mut crates = 0;
    let succeeded = process::logged(command, &log, Duration::from_secs(3600), &mut |line| {
        if let Some(name) = line.and_then(|line| line.trim_start().strip_prefix("Compiling ")) {
            crates += 1;
            step.progress(&format!("{crates} crates, {name}"));
        } else {
            step.progress(&format!("{crates} crates"));
        }
    })?;
    if !succeeded {
        crate::interrupt::yield_to_handler();
        step.end(&crate::console::red("✗"), "failed");
        bail!(
            "the build failed; all of it is in {}\n{}",
            log.display(),
            process::tail(&log, 40)
        );
    }
    step.done("");
    Ok(())
}

/// Builds, and installs into a copy of the server that this checkout keeps in the cache.
pub fn stage(server: &Server, profile: Profile) -> Result<Prefix> {
    let library = build(server, profile)?;
    let suffix = if profile == Profile::Release {
        "-release"
    } else {
        ""
    };
    let root = layout::cache()?
        .join("stage")
        .join(layout::checkout_name())
        .join(format!("pg{}{suffix}", server.major));
    private_copy(server, &library, &root)
}

/// Installs a built library into a copy of the server under `root`.
pub fn private_copy(server: &Server, library: &Path, root: &Path) -> Result<Prefix> {
    let prefix = server::copy_to(server, root)?;
    install(&prefix.program("pg_config"), library, Path::new("/"))?;
    Ok(prefix)
}

pub fn install_into_system(arguments: &InstallArguments) -> Result<()> {
    let server = arguments.build.server.find()?;
    if arguments.build.server.pg_config.is_none() && server::on_host(server.major).is_none() {
        bail!(
            "the system has no PostgreSQL {}; name an installation with --pg-config",
            server.major
        );
    }
    let library = build_unless(arguments.no_build, &server, arguments.build.profile())?;
    install(
        &server.pg_config,
        &library,
        arguments.destdir.as_deref().unwrap_or(Path::new("/")),
    )?;
    let bindir = process::trimmed_output(Command::new(&server.pg_config).arg("--bindir"))?;
    say!(
        "Installed. As the server's user, set a server up with:\n\n  \
         {bindir}/pg_ha init -D DIR --name n1 --host HOST --dbname DB\n\n\
         docs/guides/manual-setup.md lists the settings for doing it by hand."
    );
    Ok(())
}

/// Which of PostgreSQL's directories a file belongs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Library,
    Program,
    Script,
}

/// Everything that is installed with a built library: its kind, where it is, and its name once installed.
pub fn files(library: &Path) -> Result<Vec<(Kind, PathBuf, String)>> {
    let repository = layout::repository();
    let mut files = vec![(Kind::Library, library.to_owned(), "pg_ha.so".to_owned())];
    for program in programs::list(&repository)? {
        files.push((
            Kind::Program,
            library.with_file_name(&program.binary),
            program.binary,
        ));
    }
    let sql = repository.join("sql");
    for entry in fs::read_dir(&sql).with_context(|| format!("cannot read {}", sql.display()))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.ends_with(".sql") {
            files.push((Kind::Script, sql.join(&name), name));
        }
    }
    // Last, because it offers the new version.
    files.push((
        Kind::Script,
        repository.join("pg_ha.control"),
        "pg_ha.control".to_owned(),
    ));
    Ok(files)
}

/// Installs the extension's files below `root`. Each file is written under a temporary name and renamed, so that a
/// running server keeps the old one.
fn install(pg_config: &Path, library: &Path, root: &Path) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    for (kind, from, name) in files(library)? {
        let (option, below, mode) = match kind {
            Kind::Library => ("--pkglibdir", "", 0o755),
            Kind::Program => ("--bindir", "", 0o755),
            Kind::Script => ("--sharedir", "extension", 0o644),
        };
        let directory = process::trimmed_output(Command::new(pg_config).arg(option))?;
        let directory = root.join(directory.trim_start_matches('/')).join(below);
        let (temporary, to) = (directory.join(format!(".{name}.new")), directory.join(name));
        fs::create_dir_all(&directory)
            .and_then(|()| fs::copy(&from, &temporary))
            .and_then(|_| fs::set_permissions(&temporary, fs::Permissions::from_mode(mode)))
            .and_then(|()| fs::rename(&temporary, &to))
            .with_context(|| format!("cannot install {} as {}", from.display(), to.display()))?;
    }
    Ok(())
}
