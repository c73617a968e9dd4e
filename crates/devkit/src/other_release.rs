//! Packages of another Debian release than the host's, without a chroot: they are fetched with apt under a private
//! root (signatures checked with the host's archive keys), unpacked, and their programs patched to use the libraries
//! that were unpacked with them. They then run on the host like any program, see the same network and files, and need
//! neither root nor mounts.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use testkit::cleanup::{self, Resource};

use crate::console::Step;
use crate::{apt, layout, prerequisites, process};

/// The packages to fetch from one release.
#[derive(Default)]
pub struct Selection<'a> {
    pub codename: &'a str,
    /// A source package whose binary packages come from Debian's suite `experimental` instead.
    pub experimental: Option<&'a str>,
    /// A second architecture, which a package's name may have as a suffix: `libc6:arm64`.
    pub architecture: Option<&'a str>,
    /// The processor of that architecture, such as `aarch64`, if all packages are to be for it.
    pub foreign_machine: Option<&'a str>,
    pub with_dependencies: &'a [&'a str],
    pub without_dependencies: &'a [&'a str],
    /// The directory with the programs that will be run, relative to the root. Empty if they are linked statically.
    pub programs: &'a str,
}

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// Unpacks the packages into `root`, replacing what is there.
pub fn unpack(selection: &Selection<'_>, root: &Path, step: &mut Step) -> Result<()> {
    layout::make_readable(root.parent().context("the root is in no directory")?)?;
    // Built under a temporary name and renamed, so that an interrupted run leaves nothing that looks finished.
    let partial = root.with_added_extension(format!("partial-{}", std::process::id()));
    layout::make_readable(&partial)?;
    let _guard = cleanup::guard(Resource::Directory(partial.clone()));
    let log = root.with_added_extension("log");
    let _ = fs::remove_file(&log);
    let packages = fetch(selection, &partial, &log, step)?;
    step.progress("unpacking");
    let tree = partial.join("tree");
    layout::make_readable(&tree)?;
    for package in &packages {
        process::trimmed_output(Command::new("dpkg-deb").arg("-x").arg(package).arg(&tree))?;
    }
    step.progress("setting the library paths of the programs");
    match selection.foreign_machine {
        None if selection.programs.is_empty() => {}
        None => adopt_libraries(&tree, root, selection.programs)?,
        Some(machine) => {
            patch_programs(&tree, root, &tree.join(selection.programs), machine)?;
            keep_library_versions(&packages, &tree)?;
        }
    }
    let _ = fs::remove_dir_all(root);
    // Another run may have been faster.
    if fs::rename(&tree, root).is_err() && !root.join(selection.programs).is_dir() {
        bail!("cannot move the unpacked packages to {}", root.display());
    }
    Ok(())
}

/// Installs what [`unpack`] needs on the host, and begins its step.
pub fn begin(title: &str) -> Result<Step> {
    apt::install(prerequisites::OTHER_RELEASE)?;
    Ok(Step::begin(title))
}

/// Writes apt's list of sources and its preferences.
fn write_sources(selection: &Selection<'_>, sources: &Path, preferences: &Path) -> Result<()> {
    let mirror = apt::mirror()?;
    let source = |suite: &str| format!("deb [signed-by={KEYRING}] {mirror} {suite} main\n");
    let (mut list, mut pins) = (source(selection.codename), String::new());
    if let Some(package) = selection.experimental {
        // Preferring the whole suite would bring its C library too.
        list += &source("experimental");
        pins = format!("Package: src:{package}\nPin: release a=experimental\nPin-Priority: 990\n");
    }
    fs::write(sources, list)?;
    Ok(fs::write(preferences, pins)?)
}

/// Downloads the packages, and returns the files that are worth unpacking.
fn fetch(selection: &Selection<'_>, partial: &Path, log: &Path, step: &mut Step) -> Result<Vec<PathBuf>> {
    let archives = partial.join("apt/cache/archives");
    fs::create_dir_all(archives.join("partial"))?;
    fs::create_dir_all(partial.join("apt/state/lists/partial"))?;
    // apt believes that nothing is installed, and so fetches the C library too.
    fs::write(partial.join("apt/state/status"), "")?;
    let (sources, preferences) = (partial.join("apt/sources.list"), partial.join("apt/preferences"));
    write_sources(selection, &sources, &preferences)?;
    let apt = |words: &[&str]| {
        let mut command = Command::new("apt-get");
        let state = partial.join("apt/state");
        for (option, value) in [
            ("Dir::Etc::sourcelist", sources.as_path()),
            ("Dir::Etc::sourceparts", Path::new("/dev/null")),
            ("Dir::Etc::preferences", &preferences),
            ("Dir::Etc::preferencesparts", Path::new("/dev/null")),
            ("Dir::State", &state),
            ("Dir::State::status", &state.join("status")),
            ("Dir::Cache", &partial.join("apt/cache")),
            ("APT::Install-Recommends", Path::new("false")),
            ("Acquire::Check-Valid-Until", Path::new("false")),
            ("Acquire::Languages", Path::new("none")),
            ("Acquire::Retries", Path::new("3")),
        ] {
            command.arg("-o").arg(format!("{option}={}", value.display()));
        }
        if let Some(architecture) = selection.architecture {
            command
                .arg("-o")
                .arg(format!("APT::Architectures::={architecture}"));
            if selection.foreign_machine.is_some() {
                command.arg("-o").arg(format!("APT::Architecture={architecture}"));
            }
        }
        if process::is_root() {
            // Its sandbox user cannot write to our directories.
            command.args(["-o", "APT::Sandbox::User=root"]);
        }
        command.args(["-q", "-y"]).args(words).current_dir(&archives);
        command
    };
    let mut commands = vec![
        vec!["update"],
        [&["install", "--download-only"], selection.with_dependencies].concat(),
    ];
    if !selection.without_dependencies.is_empty() {
        commands.push([&["download"], selection.without_dependencies].concat());
    }
    for words in commands {
        let succeeded = process::logged(apt(&words), log, Duration::from_secs(900), &mut |line| {
            step.progress(line.unwrap_or_default());
        })?;
        if !succeeded {
            bail!("apt-get {} failed:\n{}", words.join(" "), process::tail(log, 8));
        }
    }
    // Nothing that a running server opens is in these.
    let useless = [
        "perl",
        "locales",
        "libc-l10n",
        "debconf",
        "adduser",
        "passwd",
        "login",
    ];
    let mut packages: Vec<PathBuf> = fs::read_dir(&archives)?
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "deb"))
        .filter(|path| !useless.iter().any(|start| file_name(path).starts_with(start)))
        .collect();
    if selection.foreign_machine.is_none() && !selection.programs.is_empty() && !has_newer_libc(&packages)? {
        packages.retain(|path| {
            !SYSTEM_LIBRARIES
                .iter()
                .any(|start| file_name(path).starts_with(start))
        });
    }
    packages.sort();
    Ok(packages)
}

/// The C library and the compilers' run-time libraries. Each serves the programs that were built for an older one.
const SYSTEM_LIBRARIES: [&str; 3] = ["libc6_", "libgcc-s1_", "libstdc++6_"];

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Whether these packages have a newer C library than the host. Their programs need the newer of the two, because
/// they load libraries that are built against the host's.
fn has_newer_libc(packages: &[PathBuf]) -> Result<bool> {
    let mut names = packages.iter().map(|package| file_name(package));
    let theirs = names.find_map(|name| Some(name.strip_prefix("libc6_")?.split('-').next()?.to_owned()));
    let ours = process::trimmed_output(Command::new("getconf").arg("GNU_LIBC_VERSION"))?;
    let mut compare = Command::new("dpkg");
    compare
        .arg("--compare-versions")
        .arg(theirs.context("apt has fetched no C library")?);
    Ok(process::succeeds(
        compare.args(["gt", ours.trim_start_matches("glibc ")]),
    ))
}

/// Points every program at its own release's libraries, and at its dynamic loader if that was unpacked too. DT_RPATH,
/// not DT_RUNPATH: it also holds for what the libraries and the modules that the server loads depend on.
pub fn patch_programs(tree: &Path, final_root: &Path, programs: &Path, machine: &str) -> Result<()> {
    // Before Debian 13, some libraries are below /lib.
    let directories = ["usr/lib", "lib"].map(|top| format!("{top}/{machine}-linux-gnu"));
    let loader = directories.iter().find_map(|directory| {
        let mut files = fs::read_dir(tree.join(directory))
            .ok()?
            .flatten()
            .map(|entry| file_name(&entry.path()));
        Some(
            final_root
                .join(directory)
                .join(files.find(|name| name.starts_with("ld-linux"))?),
        )
    });
    let libraries = std::env::join_paths(directories.iter().map(|directory| final_root.join(directory)))?;
    for entry in fs::read_dir(programs)? {
        let program = entry?.path();
        if !is_elf(&program) || program.is_symlink() {
            continue;
        }
        let mut patchelf = Command::new("patchelf");
        if let Some(loader) = &loader {
            patchelf.arg("--set-interpreter").arg(loader);
        }
        process::trimmed_output(
            patchelf
                .args(["--force-rpath", "--set-rpath"])
                .arg(&libraries)
                .arg(&program),
        )?;
    }
    Ok(())
}

/// Makes the packages' programs, which are for the host's processor, use the packages' libraries.
fn adopt_libraries(tree: &Path, final_root: &Path, programs: &str) -> Result<()> {
    let machine = std::env::consts::ARCH;
    patch_programs(tree, final_root, &tree.join(programs), machine)?;
    // A library with a search path of its own ignores the program's. Only LLVM's has one.
    for entry in fs::read_dir(tree.join(format!("usr/lib/{machine}-linux-gnu")))? {
        let library = entry?.path();
        if file_name(&library).starts_with("libLLVM") && is_elf(&library) && !library.is_symlink() {
            process::trimmed_output(Command::new("patchelf").arg("--remove-rpath").arg(&library))?;
        }
    }
    Ok(())
}

/// Records which package has each library, and since when each symbol. `dpkg-shlibdeps` looks in this place for libraries
/// that are not installed.
fn keep_library_versions(packages: &[PathBuf], tree: &Path) -> Result<()> {
    fs::create_dir(tree.join("DEBIAN"))?;
    for name in ["shlibs", "symbols"] {
        // Most packages have neither.
        let read = |package| {
            process::trimmed_output(Command::new("dpkg-deb").arg("--info").arg(package).arg(name)).ok()
        };
        let parts: Vec<String> = packages.iter().filter_map(read).collect();
        fs::write(tree.join("DEBIAN").join(name), parts.join("\n") + "\n")?;
    }
    Ok(())
}

fn is_elf(path: &Path) -> bool {
    let mut magic = [0; 4];
    fs::File::open(path)
        .and_then(|mut file| file.read_exact(&mut magic))
        .is_ok()
        && magic == *b"\x7fELF"
}
