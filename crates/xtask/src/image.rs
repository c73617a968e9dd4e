//! `cargo xtask image`: the container image, from `packaging/container/Dockerfile` and a build on this host.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use devkit::console::Step;
use devkit::extension::{self, Kind, Profile};
use devkit::server::{self, Major};
use devkit::{apt, layout, process};

use crate::arguments::ImageArguments;
use crate::verify;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const SOURCES: &str = "packaging/container";

pub(crate) fn run(arguments: &ImageArguments) -> Result<()> {
    let engine = Engine::find()?;
    let server = server::prepare(server::chosen(arguments.pg))?;
    let profile = if arguments.debug {
        Profile::Debug
    } else {
        Profile::Release
    };
    let library = extension::build_unless(arguments.no_build, &server, profile)?;
    let context = layout::target(Some("image"));
    fill_context(&context, server.major, &library)?;
    let base = if arguments.debootstrap {
        Some(import_system(engine, server.major)?)
    } else {
        arguments.base.clone()
    };
    let tag = arguments.tag.clone().unwrap_or_else(|| default_tag(server.major));
    let mut build = engine.build();
    let values = [format!("PG_MAJOR={}", server.major), "FILES=prebuilt".to_owned()];
    for value in values
        .into_iter()
        .chain(base.map(|base| format!("BASE_IMAGE={base}")))
    {
        build.args(["--build-arg", &value]);
    }
    build
        .args(["--tag", &tag, "--file"])
        .arg(context.join(SOURCES).join("Dockerfile"))
        .arg(&context);
    let log = extension::log("image")?;
    let mut step = Step::begin("building the image");
    let mut progress = |line: Option<&str>| step.progress(line.unwrap_or_default());
    if !process::logged(build, &log, Duration::from_secs(1800), &mut progress)? {
        bail!(
            "the build failed; all of it is in {}\n{}",
            log.display(),
            process::tail(&log, 20)
        );
    }
    step.done("");
    if let Some(output) = &arguments.output {
        // podman does not overwrite an archive.
        let partial = output.with_extension("partial");
        let _ = fs::remove_file(&partial);
        process::trimmed_output(
            engine
                .command()
                .args(["save", "--output"])
                .arg(&partial)
                .arg(&tag),
        )?;
        fs::rename(&partial, output).with_context(|| format!("cannot write {}", output.display()))?;
    }
    say!("{tag}");
    Ok(())
}

fn default_tag(major: Major) -> String {
    format!("localhost/pg_ha:{VERSION}-pg{major}")
}

/// The build file with its script, and in `files` what is to be installed, in Debian's layout.
fn fill_context(context: &Path, major: Major, library: &Path) -> Result<()> {
    apt::install(&["binutils"])?;
    if context.exists() {
        fs::remove_dir_all(context)?;
    }
    let copy = |from: &Path, directory: &str, name: &str| {
        let to = context.join(directory).join(name);
        fs::create_dir_all(context.join(directory))?;
        fs::copy(from, &to).with_context(|| format!("cannot copy {}", from.display()))?;
        anyhow::Ok(to)
    };
    for name in ["Dockerfile", "install-postgresql.sh"] {
        copy(&layout::repository().join(SOURCES).join(name), SOURCES, name)?;
    }
    for (kind, from, name) in extension::files(library)? {
        let directory = match kind {
            Kind::Library => format!("files/usr/lib/postgresql/{major}/lib"),
            Kind::Program => format!("files/usr/lib/postgresql/{major}/bin"),
            Kind::Script => format!("files/usr/share/postgresql/{major}/extension"),
        };
        let file = copy(&from, &directory, &name)?;
        if kind != Kind::Script {
            process::trimmed_output(Command::new("strip").arg("--strip-debug").arg(file))?;
        }
    }
    // The image's user must be able to read them, whatever the umask.
    process::trimmed_output(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(context)).map(drop)
}

/// Makes an image of the Debian system that the tests of the packages use. Returns its name.
fn import_system(engine: Engine, major: Major) -> Result<String> {
    let name = format!("localhost/pg_ha_base:pg{major}");
    if process::succeeds(engine.command().args(["image", "inspect", &name])) {
        return Ok(name);
    }
    apt::install(&["debootstrap"])?;
    let root = verify::debian::system(major)?;
    let step = Step::begin("importing the base image");
    let mut tar = Command::new("tar");
    tar.args([
        "--exclude=./var/cache/apt/archives/*.deb",
        "--exclude=./var/lib/apt/lists/*",
    ]);
    tar.args(["--exclude=./var/lib/postgresql/*", "--numeric-owner", "-c", "-C"]);
    let mut tar = tar.arg(root).arg(".").stdout(Stdio::piped()).spawn()?;
    let archive = tar.stdout.take().context("tar has no output")?;
    let imported = engine
        .command()
        .args(["import", "-", &name])
        .stdin(archive)
        .output();
    let (packed, imported) = (tar.wait()?, imported?);
    ensure!(
        packed.success() && imported.status.success(),
        "could not import the base image: {}",
        String::from_utf8_lossy(&imported.stderr)
    );
    step.done("");
    Ok(name)
}

#[derive(Clone, Copy)]
enum Engine {
    Docker,
    Podman,
}

impl Engine {
    fn find() -> Result<Engine> {
        // Docker's client may be installed without an engine.
        let works = |engine: &Engine| process::succeeds(engine.command().arg("info"));
        let found = [Engine::Docker, Engine::Podman].into_iter().find(works);
        found.context("neither docker nor podman works for this user")
    }

    fn command(self) -> Command {
        match self {
            Engine::Docker => Command::new("docker"),
            Engine::Podman => {
                // Both default to systemd, which need not run.
                let mut podman = Command::new("podman");
                podman.args(["--cgroup-manager=cgroupfs", "--events-backend=file"]);
                podman
            }
        }
    }

    fn build(self) -> Command {
        let mut command = self.command();
        command.arg("build");
        if let Engine::Podman = self {
            // The OCI format has no health check. The rest leaves the host's network and limits as they are.
            command.args(["--format=docker", "--isolation=chroot", "--network=host"]);
        }
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_compose_file_names_this_version() {
        let text = fs::read_to_string(layout::repository().join(SOURCES).join("compose.yaml")).unwrap();
        assert!(text.contains(&default_tag(Major::OLDEST)));
    }
}
