//! Prerequisites beyond git, a C compiler and Rust. Missing Debian packages are installed if we have the privilege;
//! otherwise the command to install them is printed.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::console::Step;
use crate::server::{self, Major};
use crate::{layout, process};

/// To build the extension: pgrx generates its bindings with libclang from the server's headers.
const BUILD: &[&str] = &[
    "clang",
    "libclang-dev",
    "pkg-config",
    "libssl-dev",
    "libpq-dev",
    "libzstd-dev",
];

/// The cluster scenarios cut networks, and make certificates and locales.
const SCENARIOS: &[&str] = &["iproute2", "iptables", "nftables", "openssl", "locales"];

/// The clients of the HTTP server, for the scenarios of the full tier.
pub(crate) const HTTP_TOOLS: &[&str] = &["curl", "prometheus", "haproxy", "chromium"];

/// The clients of the router, for the scenarios of the full tier.
pub(crate) const DRIVERS: &[&str] = &[
    "python3-psycopg",
    "default-jdk-headless",
    "libpostgresql-jdbc-java",
    "prometheus-pgbouncer-exporter",
];

/// Packages that would start a service. The tests run their programs themselves.
const SERVICES: &[&str] = &[
    "prometheus",
    "haproxy",
    "pgbouncer",
    "pgpool2",
    "apache2",
    "mediawiki",
    "prometheus-pgbouncer-exporter",
];

/// To run servers of another Debian release with that release's own C library.
pub(crate) const OTHER_RELEASE: &[&str] = &["patchelf"];

/// For building and running one version of the server, from the host's packages where it has them.
pub(crate) fn ensure(major: Major) -> Result<()> {
    install(&packages_for(major))
}

/// For all of a verification, in one run of apt.
pub(crate) fn ensure_for_verify(majors: &[Major]) -> Result<()> {
    let mut wanted: Vec<String> = majors.iter().flat_map(|major| packages_for(*major)).collect();
    wanted.extend(SCENARIOS.iter().map(|name| (*name).to_owned()));
    // Before the servers are copied. The scenario for pg_repack is skipped on other versions.
    let on_host = majors.iter().filter(|major| offered_by_host(**major));
    wanted.extend(on_host.map(|major| format!("postgresql-{major}-repack")));
    wanted.sort();
    wanted.dedup();
    install(&wanted)
}

fn packages_for(major: Major) -> Vec<String> {
    let mut wanted: Vec<String> = BUILD.iter().map(|name| (*name).to_owned()).collect();
    if server::on_host(major).is_none() && offered_by_host(major) {
        wanted.extend([
            format!("postgresql-{major}"),
            format!("postgresql-server-dev-{major}"),
        ]);
    } else if server::on_host(major).is_none() {
        wanted.extend(OTHER_RELEASE.iter().map(|name| (*name).to_owned()));
        // Some package must provide user `postgres` and psql.
        if let Some(host) =
            server::newest_on_host().or_else(|| Major::all().rev().find(|m| offered_by_host(*m)))
        {
            wanted.push(format!("postgresql-{host}"));
        }
    }
    wanted
}

pub(crate) fn ensure_for_scenarios() -> Result<()> {
    install(SCENARIOS)
}

/// The program of SeaweedFS, an S3 server that Debian does not have: from the path, or else from conda-forge.
pub(crate) fn s3_server() -> Result<PathBuf> {
    if process::succeeds(Command::new("weed").arg("version")) {
        return Ok("weed".into());
    }
    let prefix = from_conda_forge("seaweedfs").context("the S3 scenario needs weed in the path")?;
    Ok(prefix.join("bin/weed"))
}

/// The directory with the programs of conda-forge's Node.js.
pub(crate) fn node() -> Result<PathBuf> {
    let version = testkit::application::NODE_VERSION;
    let prefix = from_conda_forge(&format!("nodejs={version}")).with_context(|| {
        format!("the scenarios with packages from npm need Node.js {version} in the path")
    })?;
    Ok(prefix.join("bin"))
}

/// The directories with the programs of a Kubernetes node and Helm, as in `PATH`.
pub(crate) fn kubernetes() -> Result<OsString> {
    install(&["dnsmasq-base", "libseccomp2"])?;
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
fn unpacked(name: &str, packages: &[&str]) -> Result<PathBuf> {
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
pub(crate) fn from_conda_forge(package: &str) -> Result<PathBuf> {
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

pub(crate) fn conda_environment(package: &str, prefix: &std::path::Path) -> Result<()> {
    let mut create = Command::new("micromamba");
    create.args(["create", "--yes", "--override-channels", "--channel=conda-forge"]);
    process::trimmed_output(create.arg(package).arg("--prefix").arg(prefix))
        .with_context(|| format!("micromamba, which must be in the path, could not fetch {package}"))
        .map(drop)
}

/// Whether the host's own package archive has this version of the server.
pub(crate) fn offered_by_host(major: Major) -> bool {
    let policy =
        process::trimmed_output(Command::new("apt-cache").args(["policy", &format!("postgresql-{major}")]));
    policy.is_ok_and(|text| {
        text.lines().any(|line| {
            line.trim_start()
                .strip_prefix("Candidate:")
                .is_some_and(|v| v.trim() != "(none)")
        })
    })
}

pub(crate) fn install(wanted: &[impl AsRef<str>]) -> Result<()> {
    // Servers are fetched on several threads, and `apt-get update` does not wait for its lock.
    static APT: Mutex<()> = Mutex::new(());
    let _one_at_a_time = APT.lock().unwrap_or_else(PoisonError::into_inner);
    if !process::succeeds(Command::new("dpkg-query").arg("--version")) {
        // Not Debian: the step that needs a missing program will report it.
        return Ok(());
    }
    let missing: Vec<&str> = wanted
        .iter()
        .map(AsRef::as_ref)
        .filter(|name| !installed(name))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let packages = missing.join(" ");
    let root = nix::unistd::geteuid().is_root();
    let sudo = !root && process::succeeds(Command::new("sudo").args(["-n", "true"]));
    if !root && !sudo {
        bail!(
            "packages are missing; run this line, then try again:\n\n  \
               sudo apt-get update && sudo apt-get install -y {packages}\n"
        );
    }
    let services: Vec<&str> = missing
        .iter()
        .copied()
        .filter(|name| SERVICES.contains(name))
        .collect();
    let as_root = |program: &str| {
        let mut command = Command::new(if sudo { "sudo" } else { "env" });
        if sudo {
            command.args(["-n", "env"]);
        }
        if !services.is_empty() {
            // With these, systemctl and invoke-rc.d start nothing.
            command.args(["SYSTEMD_OFFLINE=1", "RUNLEVEL=1"]);
        }
        command.args(["DEBIAN_FRONTEND=noninteractive", program]);
        command
    };
    let apt = |words: &[&str]| {
        let mut command = as_root("apt-get");
        command
            .args(["-q", "-y", "-o", "DPkg::Lock::Timeout=600"])
            .args(words);
        command
    };
    let log = layout::cache()?.join("prerequisites.log");
    let mut step = Step::begin(&format!("installing {packages}"));
    let mut run = |words: &[&str]| {
        process::logged(apt(words), &log, Duration::from_secs(1800), &mut |line| {
            step.progress(line.unwrap_or_default());
        })
    };
    let mut install = vec!["install", "--no-install-recommends"];
    install.extend(&missing);
    // The lists of a fresh machine may be absent or old; try what is there only after refreshing them.
    let refreshed = run(&["update"])?;
    if !run(&install)? {
        let advice = if refreshed {
            ""
        } else {
            "\n(the package lists could not be refreshed either)"
        };
        bail!(
            "apt-get could not install {packages}{advice}\n{}",
            process::tail(&log, 15)
        );
    }
    for package in &services {
        let service = match *package {
            "mediawiki" => "mediawiki-jobrunner",
            same_name => same_name,
        };
        // Nor at the next boot. A container may have no service manager.
        process::succeeds(as_root("systemctl").args(["disable", service]));
    }
    step.done("");
    Ok(())
}

fn installed(package: &str) -> bool {
    process::trimmed_output(Command::new("dpkg-query").args(["-W", "-f", "${db:Status-Status}", package]))
        .is_ok_and(|status| status.starts_with("installed"))
}
