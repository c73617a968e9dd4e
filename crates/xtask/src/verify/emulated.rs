//! `--arm64`: scenarios against the arm64 packages, under emulation. The runner itself stays native.
//!
//! An emulator keeps the host's memory ordering, so this cannot show a missing barrier.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use devkit::extension::Profile;
use devkit::server::Prefix;
use devkit::{layout, other_release, process};

use super::run::Run;
use super::scenarios::{Selection, Testbed};
use super::shipped;
use crate::arm64::{self, Arm64};
use crate::package::{self, Format, Options};

/// The factor for time limits. Starting a session under the emulator needs seconds. With its usual timeout, a client
/// would reconnect faster than the server can start sessions.
const SLOWDOWN: &str = "6";

impl Run {
    /// Tests the packages in `directory`, or else builds them.
    pub(super) fn emulated(&self, directory: Option<&Path>, selection: Selection<'_>) {
        self.scenarios_on(self.main(), "arm64", selection, false, &|server| {
            ensure!(
                process::is_root(),
                "only root can give a user namespace the servers' users"
            );
            let cross = Arm64::prepare(server.major)?;
            let work = self.directory()?.join(arm64::ARCHITECTURE);
            layout::make_readable(&work)?;
            let built = work.join("packages");
            if directory.is_none() {
                let profile = match self.arguments.build.profile() {
                    Profile::Release => Profile::Release,
                    _ => Profile::Debug,
                };
                let options = Options {
                    cross: Some(&cross),
                    ..Options::new(Format::Deb, profile)
                };
                let server = cross.server()?;
                package::write(&server, &cross.build(&server, profile)?, options, &built)?;
            }
            let prefix = install(&cross, directory.unwrap_or(&built), &work)?;
            let mut wrapper = Command::new("bash");
            wrapper
                .args(["-ec", include_str!("emulated.sh"), "-"])
                .arg(&cross.emulator)
                .env(testkit::SLOWDOWN, SLOWDOWN);
            Ok(Testbed {
                bin: prefix.bin,
                wrapper: Some(wrapper),
            })
        });
    }
}

/// Installs the packages into a copy of the arm64 server.
fn install(cross: &Arm64, packages: &Path, work: &Path) -> Result<Prefix> {
    let (major, root) = (cross.major, work.join("server"));
    layout::make_readable(&root)?;
    let mut copy = Command::new("cp");
    copy.args(["-a", "--parents"]).args([
        format!("lib/postgresql/{major}"),
        format!("share/postgresql/{major}"),
    ]);
    process::trimmed_output(copy.arg(&root).current_dir(cross.root.join("usr")))?;
    let prefix = Prefix {
        bin: root.join(format!("lib/postgresql/{major}/bin")),
        root,
        major,
    };
    shipped::install_debs(packages, &prefix, &work.join("unpacked"))?;
    // The host has no dynamic loader for them.
    other_release::patch_programs(&cross.root, &cross.root, &prefix.bin, arm64::MACHINE)?;
    Ok(prefix)
}
