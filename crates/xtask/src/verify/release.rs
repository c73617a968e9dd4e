//! Earlier releases, built from the git history for the upgrade scenarios.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::counting::Counting;
use super::{PartOutcome, program};
use crate::server::Server;
use crate::{extension, layout, process, programs};

/// Each release's version and commit.
pub(super) const RELEASES: [(&str, &str); 3] =
    [("0.1.0", "3a38c2d"), ("0.2.0", "7f67641"), ("0.3.0", "8775776")];

/// A release is built in this checkout's target directory, where the dependencies are built already. Its library and
/// programs get this prefix there. Otherwise they would overwrite the current ones, which cargo takes to be up to date.
const PREFIX: &str = "release_";

/// Builds a release for this server, unless the cache has it. Returns the directory that has a subdirectory for each
/// release, with its library, programs, control file and scripts.
pub(crate) fn files(server: &Server, version: &str) -> Result<PathBuf> {
    let (_, commit) = RELEASES
        .into_iter()
        .find(|(known, _)| *known == version)
        .with_context(|| format!("there is no release {version}"))?;
    let all = layout::cache()?.join(format!("releases-pg{}", server.version));
    let directory = all.join(version);
    let installed = directory.join("pg_ha.so");
    if installed.exists() {
        return Ok(all);
    }
    let source = check_out(version, commit)?;
    layout::make_readable(&all)?;
    layout::make_readable(&directory)?;
    let log = format!("release-{version}-pg{}", server.major);
    let library = build_library(server, &source, &log)?;
    for (built, name) in build_programs(&source, &log)? {
        fs::copy(built, directory.join(name))?;
    }
    for entry in fs::read_dir(source.join("sql"))? {
        let entry = entry?;
        fs::copy(entry.path(), directory.join(entry.file_name()))?;
    }
    fs::copy(source.join("pg_ha.control"), directory.join("pg_ha.control"))?;
    // The library marks the directory as complete, so it appears last and at once.
    let partial = directory.join(format!("partial-{}", std::process::id()));
    fs::copy(library, &partial)?;
    fs::rename(partial, installed)?;
    Ok(all)
}

fn check_out(version: &str, commit: &str) -> Result<PathBuf> {
    let source = layout::target(Some(&format!("release-{version}")));
    fs::create_dir_all(&source)?;
    let archive = source.with_file_name(format!("release-{version}.tar"));
    process::trimmed_output(
        Command::new("git")
            .args(["archive", commit, "--output"])
            .arg(&archive)
            .current_dir(layout::repository()),
    )
    .with_context(|| {
        format!("release {version} is commit {commit}; a shallow clone needs `git fetch --unshallow`")
    })?;
    process::trimmed_output(Command::new("tar").arg("-xf").arg(&archive).current_dir(&source))?;
    fs::remove_file(archive)?;
    Ok(source)
}

fn build_library(server: &Server, source: &Path, log: &str) -> Result<PathBuf> {
    let manifest = source.join("Cargo.toml");
    let text = fs::read_to_string(&manifest)?;
    ensure!(text.contains("[lib]\n"), "{} has no [lib]", manifest.display());
    let renamed = format!("[lib]\nname = \"{PREFIX}pg_ha\"\n");
    fs::write(&manifest, text.replacen("[lib]\n", &renamed, 1))?;
    build(
        extension::cargo(server, &["build", "--package", "pg_ha"]),
        source,
        log,
    )?;
    Ok(layout::target(Some("debug")).join(format!("lib{PREFIX}pg_ha.so")))
}

/// Returns each program's file, and its name once installed.
fn build_programs(source: &Path, log: &str) -> Result<Vec<(PathBuf, String)>> {
    let mut command = extension::plain_cargo(&["build", "--locked"]);
    let mut built = Vec::new();
    for program in programs::list(source)? {
        let name = format!("{PREFIX}{}", program.binary);
        let text = fs::read_to_string(&program.manifest)?;
        let declared = |name: &str| format!("[[bin]]\nname = \"{name}\"\npath = \"src/main.rs\"\n");
        let others = text.replace(&declared(&program.binary), "");
        fs::write(&program.manifest, format!("{others}\n{}", declared(&name)))?;
        command.args(["--package", &program.package]);
        built.push((layout::target(Some("debug")).join(name), program.binary));
    }
    if !built.is_empty() {
        build(command, source, &format!("{log}-programs"))?;
    }
    Ok(built)
}

fn build(mut command: Command, source: &Path, log: &str) -> Result<()> {
    command
        .arg("--target-dir")
        .arg(layout::target(None))
        .current_dir(source);
    if let PartOutcome::Failed(_, output) = program::run(log, command, Counting::Nothing, false)? {
        bail!("{log} did not build:\n{output}");
    }
    Ok(())
}
