//! What the scenarios that install packages need: the packages, checked by lintian, and a clean Debian system.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use devkit::console::Step;
use devkit::server::{Major, Server};
use devkit::{apt, extension, layout, process};

use super::run::Run;
use crate::package;
use crate::package::{Format, Options};

impl Run {
    /// A directory with `root`, the system; `packages`; and `newer`, the same packages with a higher revision.
    pub(super) fn debian(&self, server: &Server) -> Result<PathBuf> {
        let (major, profile) = (server.major, self.profile(server.major));
        // Another version's build may have replaced the library since.
        let library = extension::build(server, profile)?;
        let directory = self.directory()?.join("debian");
        let options = Options::new(Format::Deb, profile);
        let mut files = package::write(server, &library, options, &directory.join("packages"))?;
        files.retain(|file| file.extension().is_some_and(|extension| extension == "deb"));
        let mut lintian = Command::new("lintian");
        process::trimmed_output(lintian.args(["--allow-root", "--fail-on", "error"]).args(files))?;
        let newer = Options {
            revision: 2,
            ..options
        };
        package::write(server, &library, newer, &directory.join("newer"))?;
        std::os::unix::fs::symlink(system(major)?, directory.join("root"))?;
        Ok(directory)
    }
}

/// A minimal system of the host's Debian release with systemd, PostgreSQL and the security updates. It is made once and
/// kept in the cache.
pub(crate) fn system(major: Major) -> Result<PathBuf> {
    ensure!(process::is_root(), "only root can run debootstrap");
    let codename = &apt::codename()?;
    let root = layout::cache()?.join(format!("debian-{codename}-updated-pg{major}"));
    if root.exists() {
        return Ok(root);
    }
    let partial = root.with_extension("partial");
    let log = extension::log("debootstrap")?;
    let mut step = Step::begin(&format!("installing Debian {codename} with PostgreSQL {major}"));
    let mut command = Command::new("unshare");
    // Its mounts and processes end with it, so that the directory can always be removed.
    command.args([
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "bash",
        "-ec",
        include_str!("debian.sh"),
        "-",
    ]);
    command
        .args([codename, &major.to_string(), &apt::mirror()?])
        .arg(&partial)
        .args(apt::security_mirror());
    remove(&partial)?;
    let mut progress = |line: Option<&str>| step.progress(line.unwrap_or_default());
    if !process::logged(command, &log, Duration::from_secs(1800), &mut progress)? {
        bail!("could not install Debian\n{}", process::tail(&log, 20));
    }
    fs::rename(&partial, &root)?;
    step.done("");
    Ok(root)
}

fn remove(directory: &Path) -> Result<()> {
    process::trimmed_output(
        Command::new("rm")
            .args(["-rf", "--one-file-system"])
            .arg(directory),
    )
    .map(drop)
}
