//! Earlier releases, built from the git history for the upgrade scenarios.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use devkit::server::Server;
use devkit::{extension, layout, process, programs};

use super::counting::Counting;
use super::{PartOutcome, program};

/// Each release's version and commit.
pub(super) const RELEASES: [(&str, &str); 8] = [
    ("0.1.0", "3a38c2d"),
    ("0.2.0", "7f67641"),
    ("0.3.0", "8775776"),
    ("0.4.0", "ea238d9e"),
    ("0.5.0", "7e4894ea"),
    ("0.6.0", "644d9907"),
    ("0.7.0", "b54cda7a"),
    ("0.8.0", "f5721302"),
];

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
    let programs = rename_targets(&source)?;
    build(server, &source, &programs, &log)?;
    let built = layout::target(Some("debug"));
    for name in &programs {
        fs::copy(built.join(format!("{PREFIX}{name}")), directory.join(name))?;
    }
    for entry in fs::read_dir(source.join("sql"))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::copy(entry.path(), directory.join(entry.file_name()))?;
        }
    }
    fs::copy(source.join("pg_ha.control"), directory.join("pg_ha.control"))?;
    // The library marks the directory as complete, so it appears last and at once.
    let partial = directory.join(format!("partial-{}", std::process::id()));
    fs::copy(built.join(format!("lib{PREFIX}pg_ha.so")), &partial)?;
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

/// Gives the library and the programs their [`PREFIX`]. Returns the programs' names once installed.
fn rename_targets(source: &Path) -> Result<Vec<String>> {
    let manifest = source.join("Cargo.toml");
    let text = fs::read_to_string(&manifest)?;
    ensure!(text.contains("[lib]\n"), "{} has no [lib]", manifest.display());
    let renamed = format!("[lib]\nname = \"{PREFIX}pg_ha\"\n");
    fs::write(&manifest, text.replacen("[lib]\n", &renamed, 1))?;
    let mut names = Vec::new();
    for program in programs::list(source)? {
        let text = fs::read_to_string(&program.manifest)?;
        let declared = |name: &str| format!("[[bin]]\nname = \"{name}\"\npath = \"src/main.rs\"\n");
        let others = text.replace(&declared(&program.binary), "");
        let renamed = declared(&format!("{PREFIX}{}", program.binary));
        fs::write(&program.manifest, format!("{others}\n{renamed}"))?;
        names.push(program.binary);
    }
    Ok(names)
}

fn build(server: &Server, source: &Path, programs: &[String], log: &str) -> Result<()> {
    let mut command = extension::cargo(server, &["build", "--workspace", "--lib"]);
    for name in programs {
        command.args(["--bin", &format!("{PREFIX}{name}")]);
    }
    command
        // As in this checkout's manifest, or the dependencies would be compiled again.
        .args(["--config", "profile.dev.debug=false"])
        .env("CARGO_INCREMENTAL", "0")
        .arg("--target-dir")
        .arg(layout::target(None))
        .current_dir(source);
    // A release that has this feature shares zstd-sys with this checkout. Another environment would make cargo build
    // that crate again each time, and with it the library.
    if !fs::read_to_string(source.join("Cargo.toml"))?.contains(r#"features = ["pkg-config"]"#) {
        command.env("ZSTD_SYS_USE_PKG_CONFIG", "1");
    }
    if let PartOutcome::Failed(_, output) = program::run(log, command, Counting::Nothing)? {
        bail!("{log} did not build:\n{output}");
    }
    Ok(())
}
