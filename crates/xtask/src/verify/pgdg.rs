//! The part `rpm`: the RPMs, checked by rpmlint and installed into a system that has PGDG's layout. That system is a
//! rearranged Debian, so this shows neither that the dependencies resolve nor what SELinux allows.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use devkit::extension::{self, Profile};
use devkit::server::{self, Prefix, Server};
use devkit::{apt, layout, process};

use super::run::{Run, whole};
use super::scenarios::{Selection, Testbed};
use super::{PartOutcome, debian, shipped};
use crate::package::{self, Format, Options, VERSION, rpm};

pub(super) const PACKAGES: &[&str] = &["debootstrap", "rpm", "rpmlint"];

const PART: &str = "rpm";

impl Run {
    /// Runs the scenarios inside that system, where no file of Debian's PostgreSQL can help them.
    pub(super) fn rpm(&self, selection: Selection<'_>) {
        if !self.includes(PART) {
            return;
        }
        let is_asked_for = self.arguments.rpm.is_some() || self.arguments.parts.is_some();
        if !is_asked_for && self.server(self.main()).is_ok_and(|server| !server.is_packaged()) {
            return;
        }
        if !process::is_root() {
            let skipped = PartOutcome::Skipped("needs root (chroot and mounts)".to_owned());
            return self.part(whole(PART, Some(self.main())), |_| Ok(skipped));
        }
        self.scenarios_on(self.main(), PART, selection, false, &|server| {
            let bin = PathBuf::from(format!("/usr/pgsql-{}/bin", server.major));
            let mut wrapper = Command::new("unshare");
            wrapper
                .args(["--mount", "bash", "-ec", include_str!("pgdg_enter.sh"), "-"])
                .args([
                    &self.pgdg(server)?,
                    &bin,
                    &layout::target(None),
                    &layout::cache()?,
                ]);
            Ok(Testbed {
                bin,
                wrapper: Some(wrapper),
            })
        });
    }

    /// `--rpm`: also the scenario that follows the manual, which `--full` has among all others.
    pub(super) fn rpm_alone(&self, selection: Selection<'_>) {
        const GUIDE: Selection<'_> = Selection::Named("rpm_install");
        if selection != GUIDE {
            self.rpm(selection);
        }
        if [Selection::Smoke, GUIDE].contains(&selection) && process::is_root() {
            self.scenarios_on(self.main(), "scenarios", GUIDE, false, &|server| {
                self.beside_host_server(server).map(Testbed::from)
            });
        }
    }

    /// A copy of the host's server with the RPM's library and scripts. The runner needs one for itself, and that of the
    /// system works only at its own place.
    fn beside_host_server(&self, server: &Server) -> Result<Prefix> {
        let (major, directory) = (server.major, self.pgdg(server)?);
        let prefix = server::copy_to(server, &directory.join("host"))?;
        for (from, to) in [
            ("lib/pg_ha.so", format!("lib/postgresql/{major}/lib")),
            ("share/extension", format!("share/postgresql/{major}")),
        ] {
            let mut copy = Command::new("cp");
            copy.arg("-a")
                .arg(directory.join(format!("root/usr/pgsql-{major}/{from}")));
            process::trimmed_output(copy.arg(prefix.root.join(to)))?;
        }
        Ok(prefix)
    }

    /// A directory with `root`, the system. It is made once in a run.
    pub(super) fn pgdg(&self, server: &Server) -> Result<PathBuf> {
        let directory = self.directory()?.join("pgdg");
        let (root, partial) = (directory.join("root"), directory.join("partial"));
        if root.exists() {
            return Ok(directory);
        }
        ensure!(
            server.is_packaged(),
            "the RPMs are tested with the PostgreSQL of the host's Debian packages"
        );
        apt::install(PACKAGES)?;
        layout::make_readable(&directory)?;
        let packages = self.rpms(server, &directory.join("packages"))?;
        let system = debian::system(server.major)?;
        let step = Step::begin("checking the RPMs, and installing them in PGDG's layout");
        lint(&packages)?;
        let mut convert = Command::new("unshare");
        convert
            .args(["--mount", "--pid", "--fork", "--kill-child"])
            .args([
                "bash",
                "-ec",
                include_str!("pgdg.sh"),
                "-",
                &server.major.to_string(),
            ]);
        process::trimmed_output(convert.arg(system).arg(&partial).args(&packages))?;
        fs::rename(partial, root)?;
        step.done("");
        Ok(directory)
    }

    /// The extension's RPM and the command's: those that `--rpm` names, or new ones in `directory`.
    fn rpms(&self, server: &Server, directory: &Path) -> Result<[PathBuf; 2]> {
        let given = self.arguments.rpm.as_ref().and_then(Option::as_deref);
        if given.is_none() {
            let profile = match self.arguments.rpm {
                Some(_) => Profile::Release,
                None => self.profile(server.major),
            };
            let library = extension::build(server, profile)?;
            package::write(server, &library, Options::new(Format::Rpm, profile), directory)?;
        }
        let find =
            |name: &str| shipped::newest(given.unwrap_or(directory), &format!("{name}-{VERSION}-"), ".rpm");
        Ok([find(&format!("pg_ha_{}", server.major))?, find("pg_ha")?])
    }
}

fn lint(packages: &[PathBuf]) -> Result<()> {
    let spec = layout::repository().join(rpm::SPEC);
    let mut rpmlint = Command::new("rpmlint");
    rpmlint.arg("--config").arg(spec.with_file_name("rpmlint.toml"));
    let output = rpmlint
        .arg(&spec)
        .args(packages)
        .output()
        .context("cannot run rpmlint")?;
    ensure!(
        output.status.success(),
        "rpmlint has found errors:\n{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
