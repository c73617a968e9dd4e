//! The container part: builds the image, and runs the scenarios that start it.

use std::path::PathBuf;

use anyhow::{Context, Result};

use super::PartOutcome;
use super::parts::Run;
use super::scenarios::pg_ha_test;
use crate::console::Step;
use crate::extension::{Profile, plain_cargo};
use crate::server::Major;
use crate::{prerequisites, process};

/// To build the image and to run the Compose file.
const ENGINE: &[&str] = &[
    "podman",
    "buildah",
    "runc",
    "netavark",
    "aardvark-dns",
    "podman-compose",
    "curl",
];

impl Run {
    pub(super) fn containers(&mut self, major: Major) -> Result<PartOutcome> {
        prerequisites::ensure_for_scenarios()?;
        prerequisites::install(ENGINE)?;
        let mut command = pg_ha_test("run")?;
        command.arg("--containers").env("PG_HA_IMAGE", self.image(major)?);
        command.env(testkit::kubernetes::PROGRAMS, prerequisites::kubernetes()?);
        if let Some(name) = &self.arguments.only {
            command.args(["--only", name]);
        }
        self.counted(&format!("containers-pg{major}"), major, command)
    }

    /// The archive that `--image` names, or a new one.
    fn image(&mut self, major: Major) -> Result<PathBuf> {
        if let Some(given) = &self.arguments.image {
            return std::fs::canonicalize(given)
                .with_context(|| format!("could not find {}", given.display()));
        }
        let archive = self.directory()?.join("image.tar");
        let step = Step::begin("building the image");
        let mut command = plain_cargo(&["xtask", "image", "--pg", &major.to_string(), "--output"]);
        command.arg(&archive).arg("--debootstrap");
        if self.arguments.build.profile() != Profile::Release {
            command.arg("--debug");
        }
        process::trimmed_output(&mut command)?;
        step.done("");
        Ok(archive)
    }
}
