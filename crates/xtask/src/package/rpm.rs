//! The RPMs: one for each PostgreSQL version, in the layout of PGDG's packages, and one for the command. The spec file
//! makes them from the archive.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use devkit::extension::Profile;
use devkit::server::Major;
use devkit::{apt, layout, process};

use super::{Options, copy};

pub(crate) const SPEC: &str = "packaging/rpm/pg_ha.spec";

/// `sources` is the directory that has the archive.
pub(super) fn write(major: Major, options: Options<'_>, sources: &Path, work: &Path) -> Result<Vec<PathBuf>> {
    apt::install(&["rpm"])?;
    let built = work.join("rpm/built");
    let payload = match options.profile {
        Profile::Debug | Profile::Test | Profile::Scenarios => "w1.gzdio",
        Profile::Release => "w6.xzdio",
    };
    let mut command = Command::new("rpmbuild");
    command.args(["-bb", "--quiet", "--with", "archive"]);
    for definition in [
        format!("pgmajorversion {major}"),
        format!("revision {}", options.revision),
        format!("_topdir {}", work.join("rpm").display()),
        format!("_sourcedir {}", sources.display()),
        format!("_rpmdir {}", built.display()),
        format!("_binary_payload {payload}"),
    ] {
        command.arg("--define").arg(definition);
    }
    process::trimmed_output(command.arg(layout::repository().join(SPEC)))
        .context("could not build the RPMs; on the Red Hat family, install rpm-build")?;
    let mut written = Vec::new();
    for entry in fs::read_dir(built.join(std::env::consts::ARCH))? {
        let entry = entry?;
        let file = sources.join(entry.file_name());
        copy(&entry.path(), &file)?;
        written.push(file);
    }
    written.sort();
    Ok(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spec_file_names_this_version() {
        let text = fs::read_to_string(layout::repository().join(SPEC)).unwrap();
        let version = text.lines().find_map(|line| line.strip_prefix("Version:"));
        assert_eq!(version.map(str::trim), Some(crate::package::VERSION));
    }
}
