//! The part `shipped`: scenarios against the files of the release packages, which are optimised, stripped and without
//! assertions, unlike every other build that is tested.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use devkit::extension::{self, Profile};
use devkit::server::{self, Prefix, Server};
use devkit::{layout, process};

use super::run::Run;
use super::scenarios::{Selection, Testbed};
use crate::package::{self, Format, Options, VERSION};

impl Run {
    /// Tests the packages in `directory`, or else builds them.
    pub(super) fn shipped(&self, directory: Option<&Path>, selection: Selection<'_>) {
        self.scenarios_on(self.main(), "shipped", selection, false, &|server| {
            let built = layout::target(Some("dist"));
            if directory.is_none() {
                let library = extension::build(server, Profile::Release)?;
                package::write(
                    server,
                    &library,
                    Options::new(Format::Deb, Profile::Release),
                    &built,
                )?;
            }
            unpack(
                directory.unwrap_or(&built),
                server,
                &self.directory()?.join("shipped"),
            )
            .map(Testbed::from)
        });
    }
}

/// Installs into a copy of the server: the Debian packages if it is from Debian's own, and otherwise the archive.
fn unpack(packages: &Path, server: &Server, work: &Path) -> Result<Prefix> {
    let (major, unpacked) = (server.major, work.join("unpacked"));
    layout::make_readable(work)?;
    let prefix = server::copy_to(server, &work.join("server"))?;
    fs::create_dir_all(&unpacked)?;
    let run = |command: &mut Command| process::trimmed_output(command).map(drop);
    if server.is_packaged() {
        install_debs(packages, &prefix, &unpacked)?;
    } else {
        let archive = newest(packages, &format!("pg_ha-{VERSION}-pg{major}-"), ".tar.gz")?;
        run(Command::new("tar")
            .args(["--strip-components=1", "-xf"])
            .arg(archive)
            .arg("-C")
            .arg(&unpacked))?;
        run(Command::new(unpacked.join("install.sh"))
            .arg(prefix.program("pg_config"))
            .env_remove("DESTDIR"))?;
    }
    Ok(prefix)
}

/// Installs the Debian packages into a copy of Debian's server, by way of the directory `unpacked`.
pub(super) fn install_debs(packages: &Path, prefix: &Prefix, unpacked: &Path) -> Result<()> {
    let run = |command: &mut Command| process::trimmed_output(command).map(drop);
    for name in [
        format!("postgresql-{}-pg-ha_{VERSION}-", prefix.major),
        format!("pg-ha_{VERSION}-"),
    ] {
        run(Command::new("dpkg-deb")
            .arg("-x")
            .arg(newest(packages, &name, ".deb")?)
            .arg(unpacked))?;
    }
    run(Command::new("cp")
        .arg("-a")
        .arg(unpacked.join("usr/."))
        .arg(&prefix.root))?;
    // The scenarios look for the command among the server's programs.
    Ok(fs::rename(
        prefix.root.join("bin/pg_ha"),
        prefix.program("pg_ha"),
    )?)
}

/// The most recently written file whose name begins with `start` and ends with `end`.
pub(super) fn newest(directory: &Path, start: &str, end: &str) -> Result<PathBuf> {
    let entries =
        fs::read_dir(directory).with_context(|| format!("could not read {}", directory.display()))?;
    let named = entries.flatten().filter(|entry| {
        entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(start) && name.ends_with(end))
    });
    let newest = named.max_by_key(|entry| entry.metadata().and_then(|data| data.modified()).ok());
    newest.map(|entry| entry.path()).with_context(|| {
        format!(
            "{} has no {start}*{end}; cargo xtask package builds it",
            directory.display()
        )
    })
}
