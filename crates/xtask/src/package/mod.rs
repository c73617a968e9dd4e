//! `cargo xtask package`: Debian packages or RPMs, and an archive for other systems, with the debug symbols apart.

mod checksums;
mod deb;
mod notices;
pub(crate) mod rpm;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use devkit::extension::{self, Kind, Profile};
use devkit::server::{self, Server};
use devkit::{apt, layout, process};

use crate::arguments::PackageArguments;
use crate::arm64::{self, Arm64};

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
const MOST_CODE_BYTES: u64 = 16_500_000;
const TOOLS: &[&str] = &["dpkg-dev", "binutils"];

/// The packages that are made beside the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// None on a system without dpkg.
    Deb,
    Rpm,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Options<'a> {
    pub(crate) format: Format,
    /// The profile of the library's build.
    pub(crate) profile: Profile,
    pub(crate) revision: u32,
    /// Set if the library is from a cross build.
    pub(crate) cross: Option<&'a Arm64>,
}

impl Options<'_> {
    /// For the first revision, on the host's processor.
    pub(crate) fn new(format: Format, profile: Profile) -> Self {
        Self {
            format,
            profile,
            revision: 1,
            cross: None,
        }
    }

    fn machine(&self) -> &'static str {
        self.cross.map_or(std::env::consts::ARCH, |_| arm64::MACHINE)
    }

    /// One of the binary utilities, for the packages' processor.
    fn tool(&self, name: &str) -> Command {
        Command::new(self.cross.map_or_else(|| name.to_owned(), |_| arm64::tool(name)))
    }
}

pub(crate) fn run(arguments: &PackageArguments) -> Result<()> {
    let cross = arguments
        .arm64
        .then(|| Arm64::prepare(server::chosen(arguments.server.pg)))
        .transpose()?;
    let server = cross
        .as_ref()
        .map_or_else(|| arguments.server.find(), Arm64::server)?;
    let profile = if arguments.debug {
        Profile::Debug
    } else {
        Profile::Release
    };
    let options = Options {
        format: if arguments.rpm { Format::Rpm } else { Format::Deb },
        profile,
        revision: arguments.revision,
        cross: cross.as_ref(),
    };
    let dist = layout::target(Some("dist"));
    let (library, directory) = match &cross {
        Some(cross) => (cross.build(&server, profile)?, dist.join(arm64::ARCHITECTURE)),
        None => (
            extension::build_unless(arguments.no_build, &server, profile)?,
            dist,
        ),
    };
    for file in write(&server, &library, options, &directory)? {
        say!("{}", file.display());
    }
    Ok(())
}

/// Packages a built library and the programs beside it. Returns the files that it wrote to `directory`.
pub(crate) fn write(
    server: &Server,
    library: &Path,
    options: Options<'_>,
    directory: &Path,
) -> Result<Vec<PathBuf>> {
    let Options {
        profile, revision, ..
    } = options;
    apt::install(TOOLS)?;
    // The limit is for this platform. Elsewhere another compiler's output must not fail a user's build.
    if profile == Profile::Release && options.machine() == "x86_64" && server.is_packaged() {
        check_code_size(library)?;
    }
    let step = Step::begin("packaging");
    let work = layout::target(Some("package"));
    if work.exists() {
        fs::remove_dir_all(&work)?;
    }
    fs::create_dir_all(directory.join("debug"))?;
    let name = format!("pg_ha-{VERSION}-pg{}-linux-{}", server.major, options.machine());
    let tree = Tree {
        root: work.join(&name),
        symbols: work.join(format!("{name}-debug")),
    };
    tree.fill(server.major, library, options)?;
    let mut written = Vec::new();
    for (from, to) in [
        (&tree.root, directory.to_owned()),
        (&tree.symbols, directory.join("debug")),
    ] {
        let name = from.file_name().context("a directory needs a name")?;
        let archive = to.join(format!("{}.tar.gz", name.display()));
        normalize_modes(from)?;
        let gzip = if profile != Profile::Release {
            "gzip -1"
        } else {
            "gzip -9"
        };
        let mut tar = Command::new("tar");
        tar.args([
            "--owner=0",
            "--group=0",
            "--sort=name",
            "--use-compress-program",
            gzip,
            "-cf",
        ]);
        process::trimmed_output(tar.arg(&archive).arg("-C").arg(&work).arg(name))?;
        written.push(archive);
    }
    if options.format == Format::Rpm {
        written.extend(rpm::write(server.major, options, directory, &work)?);
    } else if process::succeeds(Command::new("dpkg-deb").arg("--version")) {
        let release = deb::Release {
            major: server.major,
            version: format!("{VERSION}-{revision}"),
            profile,
            cross: options.cross,
        };
        written.extend(deb::write(&release, &tree, &work, directory)?);
    }
    written.push(checksums::write(directory)?);
    written.push(checksums::write(&directory.join("debug"))?);
    step.done("");
    Ok(written)
}

/// Every server process maps the library's machine code. Much growth usually means that a generic function calls the
/// server: see `src/pg/mod.rs`.
fn check_code_size(library: &Path) -> Result<()> {
    let sections = process::trimmed_output(Command::new("size").args(["-A", "-d"]).arg(library))?;
    let bytes =
        text_size(&sections).with_context(|| format!("{} has no section .text", library.display()))?;
    ensure!(
        bytes <= MOST_CODE_BYTES,
        "{} has {bytes} bytes of machine code, and may have {MOST_CODE_BYTES}; `nm --size-sort -C` shows the largest functions",
        library.display()
    );
    say!("The library has {:.1} MB of machine code.", bytes as f64 / 1e6);
    Ok(())
}

/// From the output of `size -A`.
fn text_size(sections: &str) -> Option<u64> {
    let line = sections.lines().find_map(|line| line.strip_prefix(".text "))?;
    line.split_whitespace().next()?.parse().ok()
}

/// The contents of the archive, from which the Debian packages take their files too.
struct Tree {
    /// bin, lib and share.
    root: PathBuf,
    /// One file for each program and library, named after it.
    symbols: PathBuf,
}

impl Tree {
    fn fill(&self, major: server::Major, library: &Path, options: Options<'_>) -> Result<()> {
        fs::create_dir_all(&self.symbols)?;
        for (kind, from, name) in extension::files(library)? {
            let to = self.root.join(match kind {
                Kind::Library => "lib",
                Kind::Program => "bin",
                Kind::Script => "share/extension",
            });
            copy(&from, &to.join(&name))?;
            if kind != Kind::Script {
                strip(&to.join(&name), &self.symbols_of(&name), options)?;
            }
        }
        let generate = |words: &[&str]| {
            let program = self.root.join("bin/pg_ha");
            let mut command = options
                .cross
                .map_or_else(|| Command::new(&program), |cross| cross.emulate(&program));
            command.arg("generate").args(words).current_dir(&self.root);
            testkit::command::run(&mut command)
        };
        fs::create_dir_all(self.root.join("share/man/man1"))?;
        generate(&["man", "share/man/man1"])?;
        for (shell, file) in [
            ("bash", "bash-completion/completions/pg_ha"),
            ("zsh", "zsh/vendor-completions/_pg_ha"),
            ("fish", "fish/vendor_completions.d/pg_ha.fish"),
        ] {
            put(&self.root.join("share").join(file), &generate(&[shell])?)?;
        }
        let repository = layout::repository();
        for file in [
            "packaging/install.sh",
            "packaging/pg_ha@.service",
            "packaging/pg_ha-router.service",
            "monitoring/alerts.yml",
            "monitoring/grafana_dashboard.json",
        ] {
            copy(
                &repository.join(file),
                &self.root.join(file.trim_start_matches("packaging/")),
            )?;
        }
        copy_manual(&repository, &self.root)?;
        put(
            &self.root.join("LICENSE"),
            &fs::read_to_string(repository.join("LICENSE"))?,
        )?;
        put(
            &self.root.join(notices::FILE),
            &notices::text(major, options.machine())?,
        )?;
        put(&self.root.join("PG_MAJOR"), &format!("{major}\n"))
    }

    fn symbols_of(&self, name: &str) -> PathBuf {
        self.symbols.join(format!("{name}.debug"))
    }
}

/// Moves a binary's debug information into a file of its own.
fn strip(binary: &Path, symbols: &Path, options: Options<'_>) -> Result<()> {
    let objcopy = |words: &[&str], files: &[&Path]| {
        process::trimmed_output(options.tool("objcopy").args(words).args(files))
    };
    objcopy(
        &["--only-keep-debug", "--compress-debug-sections"],
        &[binary, symbols],
    )?;
    let link = format!("--add-gnu-debuglink={}", symbols.display());
    let sections = ["--remove-section=.comment", "--remove-section=.note"];
    objcopy(&["--strip-unneeded", sections[0], sections[1], &link], &[binary]).map(drop)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to.parent().context("a file needs a directory")?)?;
    fs::copy(from, to)
        .map(drop)
        .with_context(|| format!("cannot copy {}", from.display()))
}

/// Copies the README and the manual, between which the links and the alerts' runbooks then lead.
fn copy_manual(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    let parts = [
        "README.md",
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "docs",
        "packaging/container/sidecar.yaml",
    ];
    let mut copy = Command::new("cp");
    copy.current_dir(from).args(["-R", "--parents"]).args(parts);
    process::trimmed_output(copy.arg(std::path::absolute(to)?)).map(drop)
}

fn put(file: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(file.parent().context("a file needs a directory")?)?;
    fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}

/// 755 for directories and programs and 644 for the rest, whatever the umask.
fn normalize_modes(root: &Path) -> Result<()> {
    process::trimmed_output(Command::new("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(root)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_size_of_the_code() {
        let sections = "section   size   addr\n.rodata   1200   64\n.text   9400000   4096\nTotal   9401200";
        assert_eq!(text_size(sections), Some(9_400_000));
        assert_eq!(text_size("section size addr"), None);
    }

    #[test]
    fn meta_json_describes_this_version() {
        let text = fs::read_to_string(layout::repository().join("META.json")).unwrap();
        let meta: serde_json::Value = serde_json::from_str(&text).unwrap();
        let provided = &meta["provides"]["pg_ha"];
        assert_eq!([&meta["version"], &provided["version"]], [VERSION; 2]);
        assert!(
            layout::repository()
                .join(provided["file"].as_str().unwrap())
                .is_file()
        );
    }
}
