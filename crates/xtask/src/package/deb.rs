//! The Debian packages: one for each PostgreSQL version, one for the command, and one with the symbols of each.
//!
//! None has maintainer scripts. Installing restarts no server, and purging touches no data.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use devkit::extension::Profile;
use devkit::process::trimmed_output;
use devkit::server::Major;
use jiff::Timestamp;

use super::{Tree, copy, copy_manual, normalize_modes, notices, put};
use crate::arm64::{self, Arm64};

const COMMAND: &str = "pg_ha";

pub(super) struct Release<'a> {
    pub(super) major: Major,
    /// With Debian's revision.
    pub(super) version: String,
    pub(super) profile: Profile,
    pub(super) cross: Option<&'a Arm64>,
}

struct Package {
    name: String,
    /// Its files.
    root: PathBuf,
    /// Its programs and libraries, among those files.
    binaries: Vec<PathBuf>,
    depends: Vec<String>,
    /// Further lines of the control file.
    fields: String,
    description: String,
}

pub(super) fn write(
    release: &Release<'_>,
    tree: &Tree,
    work: &Path,
    directory: &Path,
) -> Result<Vec<PathBuf>> {
    // dpkg-shlibdeps insists on a source package.
    put(&work.join("debian/control"), "Source: pg-ha\n")?;
    let mut written = Vec::new();
    for mut package in [extension(release, tree, work)?, command(tree, work)?] {
        let mut shlibdeps = Command::new("dpkg-shlibdeps");
        if let Some(cross) = release.cross {
            shlibdeps.env("DEB_HOST_ARCH", arm64::ARCHITECTURE);
            shlibdeps.args(cross.libraries().map(|path| format!("-l{}", path.display())));
        }
        let libraries = trimmed_output(shlibdeps.arg("-O").args(&package.binaries).current_dir(work))?;
        package
            .depends
            .extend(libraries.strip_prefix("shlibs:Depends=").map(str::to_owned));
        add_documentation(release, tree, &package)?;
        written.push(build(release, &package, directory)?);
        written.push(build(
            release,
            &symbols(release, tree, work, &package)?,
            &directory.join("debug"),
        )?);
    }
    Ok(written)
}

fn extension(release: &Release<'_>, tree: &Tree, work: &Path) -> Result<Package> {
    let major = release.major;
    let name = format!("postgresql-{major}-pg-ha");
    let root = work.join(&name);
    let mut binaries = Vec::new();
    for directory in ["bin", "lib"] {
        let to = root.join(format!("usr/lib/postgresql/{major}/{directory}"));
        binaries.extend(copy_files(&tree.root.join(directory), &to, |name| {
            name != COMMAND
        })?);
    }
    let library = root.join(format!("usr/lib/postgresql/{major}/lib/pg_ha.so"));
    fs::set_permissions(library, fs::Permissions::from_mode(0o644))?;
    let scripts = root.join(format!("usr/share/postgresql/{major}/extension"));
    copy_files(&tree.root.join("share/extension"), &scripts, |_| true)?;
    Ok(Package {
        name,
        root,
        binaries,
        depends: vec![format!("postgresql-{major}")],
        fields: "Section: database\nRecommends: pg-ha\n".to_owned(),
        description: format!(
            "automatic failover and multi-master replication for PostgreSQL {major}\n \
             A primary and its standbys elect a new primary by themselves, and several such\n \
             groups can all take writes. It needs no agent and no external store.\n .\n \
             This package contains the extension and the programs that the server starts."
        ),
    })
}

fn command(tree: &Tree, work: &Path) -> Result<Package> {
    let root = work.join("pg-ha");
    let binaries = copy_files(&tree.root.join("bin"), &root.join("usr/bin"), |name| {
        name == COMMAND
    })?;
    for directory in [
        "bash-completion/completions",
        "zsh/vendor-completions",
        "fish/vendor_completions.d",
    ] {
        copy_files(
            &tree.root.join("share").join(directory),
            &root.join("usr/share").join(directory),
            |_| true,
        )?;
    }
    for page in copy_files(
        &tree.root.join("share/man/man1"),
        &root.join("usr/share/man/man1"),
        |_| true,
    )? {
        compress(&page)?;
    }
    let monitoring = root.join("usr/share/pg-ha/monitoring");
    copy_files(&tree.root.join("monitoring"), &monitoring, |_| true)?;
    // Debian 13 has moved /lib into /usr, and its packages must say so. Before that they must not.
    let merged = fs::read_to_string("/etc/debian_version").is_ok_and(|version| !version.starts_with("12."));
    let units = root.join(if merged {
        "usr/lib/systemd/system"
    } else {
        "lib/systemd/system"
    });
    copy_files(&tree.root, &units, |name| name.ends_with(".service"))?;
    Ok(Package {
        name: "pg-ha".to_owned(),
        root,
        binaries,
        depends: Vec::new(),
        fields: "Section: database\n".to_owned(),
        description: "command to set up and operate PostgreSQL clusters that use pg_ha\n \
                      The pg_ha extension gives PostgreSQL automatic failover and multi-master\n \
                      replication. This command creates its servers, shows their status, and performs\n \
                      switchovers, restarts and backups. On an application's host it runs a router,\n \
                      and needs no server."
            .to_owned(),
    })
}

/// The package from which a debugger gets the symbols, by build id.
fn symbols(release: &Release<'_>, tree: &Tree, work: &Path, package: &Package) -> Result<Package> {
    let name = format!("{}-dbgsym", package.name);
    let root = work.join(&name);
    let mut ids = Vec::new();
    for binary in &package.binaries {
        let notes = trimmed_output(
            Command::new("readelf")
                .env("LC_ALL", "C")
                .arg("--notes")
                .arg(binary),
        )?;
        let id = notes
            .lines()
            .find_map(|line| line.trim().strip_prefix("Build ID: "));
        let id = id.with_context(|| format!("{} has no build id", binary.display()))?;
        let (head, rest) = id.split_at_checked(2).context("a build id is too short")?;
        let file = root.join(format!("usr/lib/debug/.build-id/{head}/{rest}.debug"));
        copy(
            &tree.symbols_of(&binary.file_name().unwrap_or_default().to_string_lossy()),
            &file,
        )?;
        fs::set_permissions(file, fs::Permissions::from_mode(0o644))?;
        ids.push(id.to_owned());
    }
    fs::create_dir_all(root.join("usr/share/doc"))?;
    std::os::unix::fs::symlink(&package.name, root.join("usr/share/doc").join(&name))?;
    Ok(Package {
        name,
        root,
        binaries: Vec::new(),
        depends: vec![format!("{} (= {})", package.name, release.version)],
        fields: format!(
            "Section: debug\nAuto-Built-Package: debug-symbols\nBuild-Ids: {}\n",
            ids.join(" ")
        ),
        description: format!("debug symbols for {}", package.name),
    })
}

fn add_documentation(release: &Release<'_>, tree: &Tree, package: &Package) -> Result<()> {
    let directory = package.root.join("usr/share/doc").join(&package.name);
    copy(&tree.root.join("LICENSE"), &directory.join("copyright"))?;
    copy(&tree.root.join(notices::FILE), &directory.join(notices::FILE))?;
    compress(&directory.join(notices::FILE))?;
    copy(
        &devkit::layout::repository().join("CHANGELOG.md"),
        &directory.join("changelog"),
    )?;
    // The command's package is on every host, and exists once for all versions of the server.
    if package.name == "pg-ha" {
        copy_manual(&tree.root, &directory)?;
    }
    let date = match std::env::var("SOURCE_DATE_EPOCH") {
        Ok(epoch) => Timestamp::from_second(epoch.parse().context("invalid SOURCE_DATE_EPOCH")?)?,
        Err(_) => Timestamp::now(),
    };
    let entry = format!(
        "pg-ha ({}) unstable; urgency=medium\n\n  * Built from the upstream source.\n\n -- {}  {}\n",
        release.version,
        maintainer(),
        date.strftime("%a, %d %b %Y %H:%M:%S +0000")
    );
    put(&directory.join("changelog.Debian"), &entry)?;
    compress(&directory.join("changelog"))?;
    compress(&directory.join("changelog.Debian"))
}

/// Whoever builds the packages maintains them, and says so in Debian's usual variables.
fn maintainer() -> String {
    let variable = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let name = variable("DEBFULLNAME", "The pg_ha developers");
    format!("{name} <{}>", variable("DEBEMAIL", "pg-ha@example.org"))
}

fn build(release: &Release<'_>, package: &Package, directory: &Path) -> Result<PathBuf> {
    let Package {
        name,
        root,
        fields,
        description,
        ..
    } = package;
    let shell = |script: &str| trimmed_output(Command::new("sh").args(["-ec", script]).current_dir(root));
    let size = shell("du -sk --apparent-size . | cut -f1")?;
    let sums = shell("find * -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum")?;
    let architecture = match release.cross {
        Some(_) => arm64::ARCHITECTURE.to_owned(),
        None => shell("dpkg --print-architecture")?,
    };
    let control = format!(
        "Package: {name}\nSource: pg-ha\nVersion: {}\nArchitecture: {architecture}\nMaintainer: {}\n\
         Installed-Size: {size}\nDepends: {}\n{fields}Priority: optional\nDescription: {description}\n",
        release.version,
        maintainer(),
        package.depends.join(", ")
    );
    put(&root.join("DEBIAN/control"), &control)?;
    put(&root.join("DEBIAN/md5sums"), &format!("{sums}\n"))?;
    normalize_modes(root)?;
    let file = directory.join(format!("{name}_{}_{architecture}.deb", release.version));
    let mut command = Command::new("dpkg-deb");
    command.args(["--root-owner-group", "--build"]);
    command.args(match release.profile {
        // Symbols are compressed already.
        _ if package.binaries.is_empty() => ["-Zxz", "-z0"],
        Profile::Debug | Profile::Test | Profile::Scenarios => ["-Zgzip", "-z1"],
        Profile::Release => ["-Zxz", "-z6"],
    });
    trimmed_output(command.arg(root).arg(&file))?;
    Ok(file)
}

/// Copies the chosen files of one directory. Returns the copies.
fn copy_files(from: &Path, to: &Path, chosen: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let mut copies = Vec::new();
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if chosen(&name.to_string_lossy()) {
            copy(&from.join(&name), &to.join(&name))?;
            copies.push(to.join(name));
        }
    }
    copies.sort();
    Ok(copies)
}

fn compress(file: &Path) -> Result<()> {
    trimmed_output(Command::new("gzip").arg("-9n").arg(file)).map(drop)
}
