//! Building the extension for a version of the server, and installing it: a shared library, programs, a control file
//! and SQL scripts, all of them handwritten or plain `cargo build` output.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::console::Step;
use crate::server::{self, Major, Prefix, Server};
use crate::{layout, process, programs};

/// A cargo profile of the root manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    Debug,
    Release,
}

impl Profile {
    /// Its directory below `target`.
    fn directory(self) -> &'static str {
        match self {
            Profile::Debug => "debug",
            Profile::Release => "release",
        }
    }

    fn cargo_name(self) -> &'static str {
        match self {
            Profile::Debug => "dev",
            Profile::Release => "release",
        }
    }
}

/// A cargo command on the root package, for one version of the server.
///
/// All versions share one target directory. Cargo keeps pgrx's output apart by its features, so only pgrx and the
/// extension are built per version.
pub(crate) fn cargo(server: &Server, words: &[&str]) -> Command {
    let mut command = plain_cargo(words);
    command
        .arg("--locked")
        .env("PGRX_PG_CONFIG_PATH", &server.pg_config);
    // Naming the default feature would make a different build than plain `cargo build`, and each would undo the other.
    if server.major != Major::FULL {
        command.args([
            "--no-default-features",
            "--features",
            &format!("pg{}", server.major),
        ]);
    }
    command
}

/// A cargo command in the checkout.
pub(crate) fn plain_cargo(words: &[&str]) -> Command {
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

/// Where the output of a part is kept.
pub(crate) fn log(part: &str) -> Result<PathBuf> {
    let directory = layout::target(Some("logs"));
    fs::create_dir_all(&directory)?;
    let path = directory.join(format!("{part}.log"));
    let _ = fs::remove_file(&path);
    Ok(path)
}

/// Builds the library and the programs. Returns the library's path, which the next build for another version
/// overwrites; the programs are in the same directory.
pub(crate) fn build(server: &Server, profile: Profile) -> Result<PathBuf> {
    let words = ["build", "--package", "pg_ha", "--profile", profile.cargo_name()];
    let directory = profile.directory();
    compile(
        cargo(server, &words),
        &format!(
            "pg_ha for PostgreSQL {} ({directory}, {})",
            server.version, server.origin
        ),
        &format!("build-pg{}-{directory}", server.major),
    )?;
    // Apart from the library: with the programs' features unified, bindgen would be built and run again.
    let programs = programs::list(&layout::repository())?;
    if !programs.is_empty() {
        let mut command = plain_cargo(&["build", "--locked", "--profile", profile.cargo_name()]);
        for program in &programs {
            command.args(["--package", &program.package]);
        }
        compile(
            command,
            &format!("the programs ({directory})"),
            &format!("build-programs-{directory}"),
        )?;
    }
    Ok(layout::target(Some(directory)).join("libpg_ha.so"))
}

fn compile(command: Command, what: &str, log_name: &str) -> Result<()> {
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
pub(crate) fn stage(server: &Server, profile: Profile) -> Result<Prefix> {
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
pub(crate) fn private_copy(server: &Server, library: &Path, root: &Path) -> Result<Prefix> {
    let prefix = server::copy_to(server, root)?;
    install(&prefix.program("pg_config"), library)?;
    // Whatever the layout of the build, the library is found where Debian has it.
    let usual = root.join(format!("lib/postgresql/{}/lib/pg_ha.so", server.major));
    if !usual.exists() {
        std::os::unix::fs::symlink("postgresql/pg_ha.so", &usual)?;
    }
    Ok(prefix)
}

pub(crate) fn install_into_system(server: &Server, profile: Profile) -> Result<()> {
    if server::on_host(server.major).is_none() {
        bail!("the system has no PostgreSQL {} to install into", server.major);
    }
    let library = build(server, profile)?;
    install(&server.pg_config, &library)?;
    let settings = required_settings(&server.pg_config.with_file_name("postgres"))?;
    say!(
        "Installed. Add to postgresql.conf, keeping any libraries that are already listed:\n\n  {}\n\n\
         Then restart the server and run in your database: CREATE EXTENSION pg_ha;",
        settings.join("\n  ")
    );
    Ok(())
}

/// The lines of postgresql.conf that a node needs on the server with this `postgres` program.
fn required_settings(postgres: &Path) -> Result<Vec<&'static str>> {
    let mut settings = vec![
        "shared_preload_libraries = 'pg_ha'",
        "wal_level = logical",
        "track_commit_timestamp = on",
    ];
    // Recent minor releases load only the listed output plugins; older ones do not start with this setting.
    let known = process::trimmed_output(Command::new(postgres).arg("--describe-config"))?;
    if known
        .lines()
        .any(|line| line.starts_with("output_plugin_libraries\t"))
    {
        settings.push("output_plugin_libraries = 'pgoutput, test_decoding, pg_ha'");
    }
    Ok(settings)
}

/// Each file is written under a temporary name and renamed, so that a running server keeps the old one.
fn install(pg_config: &Path, library: &Path) -> Result<()> {
    let ask = |option: &str| process::trimmed_output(Command::new(pg_config).arg(option)).map(PathBuf::from);
    let libraries = ask("--pkglibdir")?;
    let scripts = ask("--sharedir")?.join("extension");
    let repository = layout::repository();
    put(library, &libraries.join("pg_ha.so"))?;
    let binaries = ask("--bindir")?;
    for program in programs::list(&repository)? {
        put(
            &library.with_file_name(&program.binary),
            &binaries.join(&program.binary),
        )?;
    }
    put(&repository.join("pg_ha.control"), &scripts.join("pg_ha.control"))?;
    let sql = repository.join("sql");
    let entries = fs::read_dir(&sql).with_context(|| format!("cannot read {}", sql.display()))?;
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "sql")
            && let Some(name) = path.file_name()
        {
            put(&path, &scripts.join(name))?;
        }
    }
    Ok(())
}

fn put(from: &Path, to: &Path) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let name = to
        .file_name()
        .context("a file needs a name")?
        .to_string_lossy()
        .into_owned();
    let temporary = to.with_file_name(format!(".{name}.new"));
    let copied = fs::copy(from, &temporary)
        .and_then(|_| fs::set_permissions(&temporary, fs::Permissions::from_mode(0o755)))
        .and_then(|()| fs::rename(&temporary, to));
    copied.with_context(|| format!("cannot install {} as {}", from.display(), to.display()))
}
