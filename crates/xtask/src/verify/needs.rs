//! The needs of scenarios, by the names that `pg_ha_test` gives them: what is installed, fetched or built for each.
//! A need that cannot be met is no error here. The runner skips its scenarios, and the report judges that.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use devkit::console::Step;
use devkit::extension::{Profile, plain_cargo};
use devkit::server::{self, Major, Server};
use devkit::{apt, prerequisites, process};
use testkit::{application, drivers};

use super::plan::{Tier, VersionPlan};
use super::release;
use super::run::{NotBuilt, Run};
use super::scenarios::Scenario;
use crate::docs;

/// The needs that have Debian packages, and the smallest tier that has each.
const PACKAGES: &[(&str, Tier, &[&str])] = &[
    ("Root", Tier::Quick, &["iproute2", "iptables", "nftables"]),
    ("LoopDevice", Tier::Default, &["e2fsprogs"]),
    ("Openssl", Tier::Quick, &["openssl"]),
    ("Locales", Tier::Default, &["locales"]),
    ("Strace", Tier::Default, &["strace"]),
    ("Tcpdump", Tier::Full, &["tcpdump"]),
    (
        "HttpTools",
        Tier::Full,
        &["curl", "prometheus", "haproxy", "chromium"],
    ),
    (
        "Drivers",
        Tier::Full,
        &[
            "python3-psycopg",
            "default-jdk-headless",
            "libpostgresql-jdbc-java",
            "prometheus-pgbouncer-exporter",
        ],
    ),
    ("Haproxy", Tier::Full, &["haproxy"]),
    ("Ansible", Tier::Full, &["ansible-core", "ansible-lint"]),
    ("Php", Tier::Full, drivers::PHP_PACKAGES),
    ("Pools", Tier::Full, drivers::POOL_PACKAGES),
    ("PerlAndOdbc", Tier::Full, drivers::PERL_AND_ODBC_PACKAGES),
    ("Python", Tier::Full, &[application::PACKAGE]),
    ("Etcd", Tier::Full, &["etcd-server"]),
    ("WebApplications", Tier::Full, application::WEB_PACKAGES),
    (
        "BackupTools",
        Tier::Full,
        &["pgbackrest", "barman", "age", "zstd"],
    ),
    (
        "Packages",
        Tier::Full,
        &["debootstrap", "lintian", "systemd-container"],
    ),
    ("Rpms", Tier::Full, super::pgdg::PACKAGES),
];

/// The needs that have Debian packages for each version of the server, whose names begin with `postgresql-`. `N` is the version.
const FOR_SERVER: &[(&str, &[&str])] = &[
    ("Repack", &["N-repack"]),
    ("Languages", &["plperl-N", "plpython3-N", "pltcl-N"]),
    (
        "Extensions",
        &[
            "N-postgis-3",
            "N-postgis-3-scripts",
            "N-partman",
            "N-cron",
            "N-pgaudit",
        ],
    ),
];

/// To build the image and to run the Compose file.
const CONTAINER_ENGINE: &[&str] = &[
    "podman",
    "buildah",
    "runc",
    "netavark",
    "aardvark-dns",
    "podman-compose",
    "curl",
];

/// Whether any system has it, at least for root.
pub(super) fn is_basic(need: &str) -> bool {
    ["Root", "LoopDevice", "Compiler", "Openssl", "InjectionPoints"].contains(&need)
}

/// Whether it exists only for a server from the host's Debian packages.
pub(super) fn is_of_host_packages(need: &str) -> bool {
    [
        "Debian",
        "BackupTools",
        "Repack",
        "Extensions",
        "Languages",
        "Packages",
        "Rpms",
    ]
    .contains(&need)
}

fn is_out_of_reach(need: &str) -> bool {
    ["Root", "LoopDevice", "Packages", "Rpms", "Image"].contains(&need) && !process::is_root()
}

/// The needs of those scenarios that this user can run.
pub(super) fn of(scenarios: &[Scenario]) -> BTreeSet<&str> {
    let all = scenarios.iter().map(|scenario| &scenario.needs);
    let runnable = all.filter(|needs| !needs.iter().any(|need| is_out_of_reach(need)));
    runnable.flatten().map(String::as_str).collect()
}

fn packages(needs: &BTreeSet<&str>, major: Major) -> Vec<String> {
    let listed = PACKAGES.iter().filter(|(need, ..)| needs.contains(need));
    let mut packages: Vec<&str> = listed.flat_map(|(.., packages)| *packages).copied().collect();
    if needs.contains("Image") {
        packages.extend(CONTAINER_ENGINE.iter().chain(PACKAGES[0].2));
    }
    let of_server = FOR_SERVER.iter().filter(|(need, _)| needs.contains(need));
    let of_server = of_server.flat_map(|(_, names)| *names);
    let of_server: Vec<String> = of_server
        .map(|name| format!("postgresql-{}", name.replace('N', &major.to_string())))
        .collect();
    packages.extend(
        of_server
            .iter()
            .map(String::as_str)
            .filter(|name| apt::offers(name)),
    );
    packages.into_iter().map(str::to_owned).collect()
}

/// Installs all Debian packages of a run at once, so that there is one question and it comes first.
pub(super) fn install_for_tier(run: &Run, tier: Tier, versions: &[VersionPlan]) -> Result<()> {
    let of_tier = PACKAGES
        .iter()
        .filter(|(need, from, _)| *from <= tier && !is_out_of_reach(need));
    let mut needs: BTreeSet<&str> = of_tier.map(|(need, ..)| *need).collect();
    let is_given = run.arguments.build.server.pg_config.is_some();
    if tier > Tier::Quick
        && !is_given
        && server::on_host(run.main()).is_none_or(|server| server.is_packaged())
    {
        needs.insert("Repack");
        if tier == Tier::Full {
            needs.extend(["Extensions", "Languages"]);
        }
    }
    let mut wanted = packages(&needs, run.main());
    wanted.extend(if is_given {
        prerequisites::for_given_server()
    } else {
        prerequisites::for_server(run.main())
    });
    if versions.len() > 1 {
        wanted.extend(prerequisites::OTHER_RELEASE.iter().map(|name| (*name).to_owned()));
    }
    if tier == Tier::Full {
        wanted.extend(docs::site::PACKAGES.iter().map(|name| (*name).to_owned()));
    }
    apt::install(&wanted)
}

pub(super) fn install(needs: &BTreeSet<&str>, server: &Server) {
    if let Err(error) = apt::install(&packages(needs, server.major)) {
        say!("{error:#}");
    }
}

/// Fetches or builds what is no Debian package, and names it in the runner's environment.
pub(super) fn provide(
    run: &Run,
    needs: &BTreeSet<&str>,
    server: &Server,
    runner: &mut Command,
) -> Result<()> {
    for need in needs {
        match variable(run, need, server) {
            Ok(Some((name, value))) => drop(runner.env(name, value)),
            Ok(None) => {}
            Err(error) if error.is::<NotBuilt>() => return Err(error),
            // These are built from this repository.
            Err(error) if ["Packages", "Rpms", "Image"].contains(need) => return Err(error),
            Err(error) => say!("{error:#}"),
        }
    }
    Ok(())
}

fn variable(run: &Run, need: &str, server: &Server) -> Result<Option<(&'static str, PathBuf)>> {
    Ok(Some(match need {
        "Packages" if server.is_packaged() => ("PG_HA_DEBIAN", run.debian(server)?),
        "Rpms" if server.is_packaged() => ("PG_HA_PGDG", run.pgdg(server)?),
        "OtherVersion" | "From15To18" => (
            "PG_HA_INSTALL_OTHER",
            run.installed(&run.server(server.major.partner())?)?.bin,
        ),
        "From15To17" => (
            "PG_HA_INSTALL_17",
            run.installed(&run.server("17".parse()?)?)?.bin,
        ),
        "OtherProcessor" if run.arguments.arm64.is_some() => {
            ("PG_HA_INSTALL_OTHER", run.installed(server)?.bin)
        }
        "NodeJs" if !application::has_node() => ("PG_HA_NODE", prerequisites::node()?),
        "Go" => (drivers::GO_ROOT, prerequisites::go()?),
        "OldServer" => (
            "PG_HA_OLD_SERVER",
            prerequisites::from_conda_forge("postgresql=13")?.join("bin"),
        ),
        "S3Server" => ("PG_HA_WEED", prerequisites::s3_server()?),
        "Image" => ("PG_HA_IMAGE", image(run, server.major)?),
        "Kubernetes" => (testkit::kubernetes::PROGRAMS, prerequisites::kubernetes()?.into()),
        _ => match need
            .strip_prefix("Release(\"")
            .and_then(|rest| rest.strip_suffix("\")"))
        {
            // No earlier release can be built for it.
            Some(_) if server.major == Major::CANDIDATE => return Ok(None),
            Some(version) => ("PG_HA_RELEASES", release::files(server, version)?),
            None => return Ok(None),
        },
    }))
}

/// The archive that `--image` names, or a new one.
fn image(run: &Run, major: Major) -> Result<PathBuf> {
    if let Some(given) = &run.arguments.image {
        return std::fs::canonicalize(given).with_context(|| format!("could not find {}", given.display()));
    }
    let archive = run.directory()?.join("image.tar");
    let step = Step::begin("building the image");
    let mut command = plain_cargo(&["xtask", "image", "--pg", &major.to_string(), "--output"]);
    command.arg(&archive).arg("--debootstrap");
    if run.arguments.build.profile() != Profile::Release {
        command.arg("--debug");
    }
    process::trimmed_output(&mut command)?;
    step.done("");
    Ok(archive)
}
