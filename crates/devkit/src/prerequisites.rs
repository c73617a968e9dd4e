//! Prerequisites beyond git, a C compiler and Rust: the Debian packages for a build and a server, and the tools that come
//! from conda-forge.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::console::Step;
use crate::other_release::{self, Selection};
use crate::server::{self, Major};
use crate::{apt, layout, process};

/// To build the extension: pgrx generates its bindings with libclang from the server's headers.
const BUILD: &[&str] = &[
    "clang",
    "libclang-dev",
    "pkg-config",
    "libicu-dev",
    "libssl-dev",
    "libpq-dev",
    "libzstd-dev",
];

/// To run servers of another Debian release with that release's own libraries.
pub const OTHER_RELEASE: &[&str] = &["patchelf"];

pub fn ensure_for_building() -> Result<()> {
    apt::install(BUILD)
}

/// For building and running one version of the server, from the host's packages where it has them.
pub fn ensure(major: Major) -> Result<()> {
    apt::install(&for_server(major))
}

pub fn ensure_for_given_server() -> Result<()> {
    apt::install(&for_given_server())
}

pub fn for_server(major: Major) -> Vec<String> {
    let mut wanted = for_given_server();
    // Another version is fetched into the cache, so that a test does not add a second server to the host.
    if server::on_host(major).is_none()
        && major == server::chosen(None)
        && apt::offers(&format!("postgresql-{major}"))
    {
        wanted.extend([
            format!("postgresql-{major}"),
            format!("postgresql-server-dev-{major}"),
        ]);
    }
    wanted
}

/// For a server that is there already.
pub fn for_given_server() -> Vec<String> {
    let mut wanted: Vec<String> = BUILD.iter().map(|name| (*name).to_owned()).collect();
    if process::is_root() && process::ServerUser::find().is_err() {
        // It creates user `postgres`.
        wanted.push("postgresql-common".to_owned());
    }
    wanted
}

/// The program of SeaweedFS, an S3 server that Debian does not have: from the path, or else from conda-forge.
pub fn s3_server() -> Result<PathBuf> {
    if process::succeeds(Command::new("weed").arg("version")) {
        return Ok("weed".into());
    }
    let prefix = from_conda_forge("seaweedfs").context("the S3 scenario needs weed in the path")?;
    Ok(prefix.join("bin/weed"))
}

/// The directory with the programs of conda-forge's Node.js.
pub fn node() -> Result<PathBuf> {
    let version = testkit::application::NODE_VERSION;
    let prefix = from_conda_forge(&format!("nodejs={version}")).with_context(|| {
        format!("the scenarios with packages from npm need Node.js {version} in the path")
    })?;
    Ok(prefix.join("bin"))
}

/// The directory into which Go, pgx 5 and lib/pq of Debian testing are unpacked.
pub fn go() -> Result<PathBuf> {
    let root = layout::cache()?.join("go-forky");
    if !root.exists() {
        let mut step = other_release::begin("fetching Go and its drivers (Debian forky packages)")?;
        let selection = Selection {
            codename: "forky",
            with_dependencies: testkit::drivers::GO_PACKAGES,
            ..Selection::default()
        };
        other_release::unpack(&selection, &root, &mut step)?;
        step.done("");
    }
    Ok(root)
}

/// The directories with the programs of a Kubernetes node and Helm, as in `PATH`.
pub fn kubernetes() -> Result<OsString> {
    apt::install(&["dnsmasq-base", "libseccomp2"])?;
    let mut directories = Vec::new();
    for package in ["kubernetes=1.34", "kubernetes-helm=4", "etcd"] {
        directories.push(from_conda_forge(package)?.join("bin"));
    }
    // Installing these would start a service, and remove Docker's packages of the same programs.
    let runtime = unpacked(
        "container-runtime",
        &["containerd", "runc", "containernetworking-plugins"],
    )?;
    directories.extend(["usr/bin", "usr/sbin", "usr/lib/cni"].map(|path| runtime.join(path)));
    Ok(std::env::join_paths(directories)?)
}

/// Unpacks Debian packages, without their dependencies, into a directory of the cache. Returns it.
pub fn unpacked(name: &str, packages: &[&str]) -> Result<PathBuf> {
    let root = layout::cache()?.join(name);
    let complete = root.join("complete");
    if !complete.exists() {
        let step = Step::begin(&format!("fetching {}", packages.join(" ")));
        layout::make_readable(&root)?;
        process::trimmed_output(
            Command::new("apt-get")
                .arg("download")
                .args(packages)
                .current_dir(&root),
        )?;
        for entry in std::fs::read_dir(&root)?.collect::<Result<Vec<_>, _>>()? {
            if entry
                .path()
                .extension()
                .is_some_and(|extension| extension == "deb")
            {
                process::trimmed_output(Command::new("dpkg-deb").arg("-x").arg(entry.path()).arg(&root))?;
                std::fs::remove_file(entry.path())?;
            }
        }
        std::fs::write(complete, "")?;
        step.done("");
    }
    Ok(root)
}

/// Installs a package, given as `name` or `name=version`, into the cache. Returns its prefix.
pub fn from_conda_forge(package: &str) -> Result<PathBuf> {
    let prefix = layout::cache()?.join(format!("conda-{}", package.replace('=', "-")));
    let complete = prefix.join("complete");
    if !complete.exists() {
        let step = Step::begin(&format!("fetching {package} from conda-forge"));
        conda_environment(package, &prefix)?;
        std::fs::write(complete, "")?;
        step.done("");
    }
    Ok(prefix)
}

fn conda_environment(package: &str, prefix: &std::path::Path) -> Result<()> {
    let mut create = Command::new("micromamba");
    create.args(["create", "--yes", "--override-channels", "--channel=conda-forge"]);
    process::trimmed_output(create.arg(package).arg("--prefix").arg(prefix))
        .with_context(|| format!("micromamba, which must be in the path, could not fetch {package}"))
        .map(drop)
}
