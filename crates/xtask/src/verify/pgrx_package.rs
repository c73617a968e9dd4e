//! The part `package`: `cargo pgrx package` and `cargo pgrx install` each give a server the whole extension.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};
use devkit::extension::plain_cargo;
use devkit::server::{self, Major, Prefix, Server};
use devkit::{layout, process};

use super::counting::Counting;
use super::run::{Run, whole};
use super::scenarios::pg_ha_test;
use super::{PartOutcome, program};

/// Of the series of the `pgrx` dependency; cargo-pgrx refuses any other.
const CARGO_PGRX: &str = "0.20.1";

/// Creates the extension, and compares it with one that the installed upgrade scripts have updated.
const SCENARIO: &str = "upgrade_catalog";

impl Run {
    pub(super) fn pgrx_package(&self, major: Major) {
        self.server_part(whole("package", Some(major)), major, |server| {
            check(server, &self.directory()?)
        });
    }
}

fn check(server: &Server, directory: &Path) -> Result<PartOutcome> {
    let tool = cargo_pgrx()?;
    let package = directory.join("package");
    let mut command = pgrx(&tool, server, "package", &server.pg_config);
    command.args(["--debug", "--out-dir"]).arg(&package);
    succeed("pgrx-package", command)?;
    let packaged = server::copy_to(server, &directory.join("packaged"))?;
    unpack(&package, server, &packaged)?;
    succeed("package-create", create_extension(&packaged)?)?;

    let installed = server::copy_to(server, &directory.join("installed"))?;
    let pg_config = installed.program("pg_config");
    lend_headers(&server.pg_config, &pg_config)?;
    succeed("pgrx-install", pgrx(&tool, server, "install", &pg_config))?;
    program::run("install-create", create_extension(&installed)?, Counting::Nothing)
}

/// cargo-pgrx builds against the server that it installs into, and a copy has no headers.
fn lend_headers(original: &Path, copy: &Path) -> Result<()> {
    let headers = |pg_config| process::trimmed_output(Command::new(pg_config).arg("--includedir-server"));
    let link = PathBuf::from(headers(copy)?);
    link.parent().into_iter().try_for_each(fs::create_dir_all)?;
    Ok(std::os::unix::fs::symlink(headers(original)?, link)?)
}

fn create_extension(prefix: &Prefix) -> Result<Command> {
    let mut command = pg_ha_test("run")?;
    command
        .args(["--only", SCENARIO])
        .env("PG_HA_INSTALL", &prefix.bin);
    Ok(command)
}

/// The program, which is installed into the cache when it is first needed.
fn cargo_pgrx() -> Result<PathBuf> {
    let root = layout::cache()?.join(format!("cargo-pgrx-{CARGO_PGRX}"));
    let tool = root.join("bin/cargo-pgrx");
    if !tool.exists() {
        let mut command = plain_cargo(&["install", "cargo-pgrx", "--locked", "--debug"]);
        command.args(["--version", CARGO_PGRX, "--root"]).arg(&root);
        succeed("cargo-pgrx", command)?;
    }
    Ok(tool)
}

fn pgrx(tool: &Path, server: &Server, subcommand: &str, pg_config: &Path) -> Command {
    let mut command = Command::new(tool);
    command
        .args(["pgrx", subcommand, "--pg-config"])
        .arg(pg_config)
        .current_dir(layout::repository())
        .env("PGRX_PG_CONFIG_PATH", &server.pg_config)
        // cargo-pgrx adds linker flags, which would make every other build in the same directory start over.
        .env("CARGO_TARGET_DIR", layout::target(Some("pgrx")));
    command
}

fn succeed(part: &str, command: Command) -> Result<()> {
    match program::run(part, command, Counting::Nothing)? {
        PartOutcome::Failed(_, output) => bail!("{part} failed:\n{output}"),
        _ => Ok(()),
    }
}

/// Copies a package's files, which are laid out for `server`, into a private copy of that server.
fn unpack(package: &Path, server: &Server, prefix: &Prefix) -> Result<()> {
    for (option, below) in [("--pkglibdir", ""), ("--sharedir", "extension")] {
        let ask = |pg_config: &Path| process::trimmed_output(Command::new(pg_config).arg(option));
        let from = package.join(ask(&server.pg_config)?.trim_start_matches('/'));
        let to = PathBuf::from(ask(&prefix.program("pg_config"))?);
        for entry in fs::read_dir(from.join(below))? {
            let entry = entry?;
            fs::copy(entry.path(), to.join(below).join(entry.file_name()))?;
        }
    }
    Ok(())
}
