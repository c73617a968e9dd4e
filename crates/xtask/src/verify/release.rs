//! The previous release, built from the git history for the upgrade scenario.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::counting::Counting;
use super::{PartOutcome, program};
use crate::server::Server;
use crate::{extension, layout, process};

const VERSION: &str = "0.1.0";
const COMMIT: &str = "3a38c2d";

/// A directory with the release's library, control file and script for this server. Built once, then cached.
pub(super) fn files(server: &Server) -> Result<PathBuf> {
    let directory = layout::cache()?.join(format!("release-{VERSION}-pg{}", server.version));
    let installed = directory.join("pg_ha.so");
    if installed.exists() {
        return Ok(directory);
    }
    let source = check_out()?;
    let library = build(server, &source)?;
    layout::make_readable(&directory)?;
    let script = format!("pg_ha--{VERSION}.sql");
    fs::copy(source.join("sql").join(&script), directory.join(&script))?;
    fs::copy(source.join("pg_ha.control"), directory.join("pg_ha.control"))?;
    // The library marks the directory as complete, so it appears last and at once.
    let partial = directory.join(format!("partial-{}", std::process::id()));
    fs::copy(library, &partial)?;
    fs::rename(partial, installed)?;
    Ok(directory)
}

fn check_out() -> Result<PathBuf> {
    let source = layout::target(Some(&format!("release-{VERSION}")));
    fs::create_dir_all(&source)?;
    let archive = source.with_file_name(format!("release-{VERSION}.tar"));
    process::trimmed_output(
        Command::new("git")
            .args(["archive", COMMIT, "--output"])
            .arg(&archive)
            .current_dir(layout::repository()),
    )
    .with_context(|| {
        format!("release {VERSION} is commit {COMMIT}; a shallow clone needs `git fetch --unshallow`")
    })?;
    process::trimmed_output(Command::new("tar").arg("-xf").arg(&archive).current_dir(&source))?;
    fs::remove_file(archive)?;
    Ok(source)
}

/// Builds in this checkout's target directory, where the dependencies are built already.
fn build(server: &Server, source: &Path) -> Result<PathBuf> {
    // Under its own name it would overwrite the current library, and cargo would take that file to be up to date.
    let manifest = source.join("Cargo.toml");
    let text = fs::read_to_string(&manifest)?;
    ensure!(text.contains("[lib]\n"), "{} has no [lib]", manifest.display());
    fs::write(
        &manifest,
        text.replacen("[lib]\n", "[lib]\nname = \"pg_ha_release\"\n", 1),
    )?;
    let mut command = extension::cargo(server, &["build", "--package", "pg_ha"]);
    command
        .arg("--target-dir")
        .arg(layout::target(None))
        .current_dir(source);
    let part = format!("release-{VERSION}-pg{}", server.major);
    if let PartOutcome::Failed(_, output) = program::run(&part, command, Counting::Nothing, false)? {
        bail!("release {VERSION} did not build:\n{output}");
    }
    Ok(layout::target(Some("debug")).join("libpg_ha_release.so"))
}
