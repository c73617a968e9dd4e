//! The directories of a PostgreSQL installation in any layout, and private copies of it. PostgreSQL finds its files
//! relative to its programs, so a copy that keeps their relative places is an installation of its own.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{run, trimmed_output};

/// PostgreSQL's programs whose names do not begin with `pg_`. Their directory may be `/usr/bin`.
const OTHER_PROGRAMS: [&str; 14] = [
    "clusterdb",
    "createdb",
    "createuser",
    "dropdb",
    "dropuser",
    "initdb",
    "oid2name",
    "pgbench",
    "postgres",
    "postmaster",
    "psql",
    "reindexdb",
    "vacuumdb",
    "vacuumlo",
];

/// How a copy gets its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Files {
    Copied,
    /// Hard links where the file system allows them. Replace such a file; never write to it.
    Linked,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installation {
    pub bin: PathBuf,
    /// The loadable modules: `pg_config --pkglibdir`.
    pub modules: PathBuf,
    pub share: PathBuf,
    /// libpq and its like: `pg_config --libdir`.
    libraries: PathBuf,
    /// The translations of messages: `pg_config --localedir`.
    catalogs: PathBuf,
}

impl Installation {
    pub fn of(pg_config: &Path) -> Result<Self> {
        let options = ["--bindir", "--pkglibdir", "--sharedir", "--libdir", "--localedir"];
        let answer = trimmed_output(Command::new(pg_config).args(options))?;
        let directories: Vec<PathBuf> = answer.lines().map(PathBuf::from).collect();
        let [bin, modules, share, libraries, catalogs] = <[PathBuf; 5]>::try_from(directories)
            .ok()
            .with_context(|| format!("{} does not answer like pg_config", pg_config.display()))?;
        Ok(Self {
            bin,
            modules,
            share,
            libraries,
            catalogs,
        })
    }

    /// The deepest directory that holds the programs, the modules and the shared files.
    fn prefix(&self) -> &Path {
        let holds_all = |above: &&Path| self.modules.starts_with(above) && self.share.starts_with(above);
        self.bin.ancestors().find(holds_all).unwrap_or(Path::new("/"))
    }

    /// Where the directories of a copy under `root` are.
    pub fn under(&self, root: &Path) -> Self {
        let moved = |path: &Path| {
            path.strip_prefix(self.prefix())
                .map_or(path.into(), |rest| root.join(rest))
        };
        Self {
            bin: moved(&self.bin),
            modules: moved(&self.modules),
            share: moved(&self.share),
            libraries: moved(&self.libraries),
            catalogs: moved(&self.catalogs),
        }
    }

    /// Copies the server under `root`, which takes the place of its prefix.
    pub fn copy_to(&self, root: &Path, files: Files) -> Result<Self> {
        let copy = self.under(root);
        let is_program = |name: &str| name.starts_with("pg_") || OTHER_PROGRAMS.contains(&name);
        // Programs may be links to another directory, in which they would look for the other files.
        copy_entries(&self.bin, &copy.bin, files, "-L", is_program)?;
        // Only just-in-time compilation of built-in functions reads the bitcode, and it is most of the modules' size.
        copy_entries(&self.modules, &copy.modules, files, "-P", |name| {
            name != "bitcode"
        })?;
        copy_entries(&self.share, &copy.share, files, "-P", |_| true)?;
        // Without them the copy would speak English whatever `lc_messages` is.
        if self.catalogs.exists() && !copy.catalogs.exists() {
            run(Command::new("install")
                .args(["-d", "-m", "755"])
                .args(copy.catalogs.parent()))?;
            std::os::unix::fs::symlink(&self.catalogs, &copy.catalogs)?;
        }
        // The programs of an installation with a prefix of its own may look for libraries relative to themselves.
        if self.libraries != self.modules
            && self.libraries == self.prefix().join("lib")
            && !self.is_in_system()
        {
            let is_library = |name: &str| name.contains(".so");
            copy_entries(&self.libraries, &copy.libraries, files, "-P", is_library)?;
        }
        let finds_its_files = || {
            let found = Self::of(&copy.bin.join("pg_config"))?;
            anyhow::Ok(fs::canonicalize(found.share).ok() == Some(fs::canonicalize(&copy.share)?))
        };
        if !finds_its_files()? {
            // conda has written the prefix into the programs, and has left room for a longer one.
            for entry in fs::read_dir(&copy.bin)? {
                replace_prefix_in(&entry?.path(), self.prefix(), root)?;
            }
        }
        ensure!(
            finds_its_files()?,
            "cannot use a copy of the PostgreSQL in {}: it would read the files of the original",
            self.bin.display()
        );
        Ok(copy)
    }

    fn is_in_system(&self) -> bool {
        ["/", "/usr"].map(Path::new).contains(&self.prefix())
    }
}

/// Copies the chosen entries of a directory with all that is below them. `links` is cp's option for symbolic links.
fn copy_entries(
    from: &Path,
    to: &Path,
    files: Files,
    links: &str,
    chosen: impl Fn(&str) -> bool,
) -> Result<()> {
    run(Command::new("install").args(["-d", "-m", "755"]).arg(to))?;
    let mut sources = Vec::new();
    for entry in fs::read_dir(from).with_context(|| format!("could not read {}", from.display()))? {
        let entry = entry?;
        if chosen(&entry.file_name().to_string_lossy()) {
            sources.push(entry.path());
        }
    }
    let copy = |how| {
        run(Command::new("cp")
            .args(["-af", links, how])
            .args(&sources)
            .arg(to))
    };
    match files {
        Files::Linked if copy("--link").is_ok() => Ok(()),
        _ => copy("--reflink=auto").map(drop),
    }
}

fn replace_prefix_in(program: &Path, old: &Path, new: &Path) -> Result<()> {
    let (mut bytes, permissions) = (fs::read(program)?, fs::metadata(program)?.permissions());
    if replace_prefix(&mut bytes, old.as_os_str().as_bytes(), new.as_os_str().as_bytes()) {
        fs::remove_file(program)?;
        fs::write(program, bytes)?;
        fs::set_permissions(program, permissions)?;
    }
    Ok(())
}

/// Replaces `old` at the start of each zero-terminated string that is followed by enough zeros. True if there was one.
fn replace_prefix(bytes: &mut [u8], old: &[u8], new: &[u8]) -> bool {
    let (mut start, mut replaced) = (0, false);
    while let Some(length) = bytes[start..].iter().position(|byte| *byte == 0) {
        let end = start + length;
        let room = length + bytes[end..].iter().take_while(|byte| **byte == 0).count();
        if let Some(rest) = bytes[start..end].strip_prefix(old) {
            let mut text = [new, rest].concat();
            if text.len() < room {
                text.resize(room, 0);
                bytes[start..start + room].copy_from_slice(&text);
                replaced = true;
            }
        }
        start += room;
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copied(bin: &str, modules: &str, share: &str) -> [String; 3] {
        let installation = Installation {
            bin: bin.into(),
            modules: modules.into(),
            share: share.into(),
            libraries: "/usr/lib".into(),
            catalogs: "/usr/share/locale".into(),
        };
        let copy = installation.under(Path::new("/copy"));
        [copy.bin, copy.modules, copy.share].map(|path| path.display().to_string())
    }

    #[test]
    fn a_copy_keeps_the_relative_places() {
        assert_eq!(
            copied(
                "/usr/lib/postgresql/17/bin",
                "/usr/lib/postgresql/17/lib",
                "/usr/share/postgresql/17"
            ),
            [
                "/copy/lib/postgresql/17/bin",
                "/copy/lib/postgresql/17/lib",
                "/copy/share/postgresql/17"
            ]
        );
        assert_eq!(
            copied("/usr/pgsql-18/bin", "/usr/pgsql-18/lib", "/usr/pgsql-18/share"),
            ["/copy/bin", "/copy/lib", "/copy/share"]
        );
        assert_eq!(
            copied("/usr/bin", "/usr/lib64/pgsql", "/usr/share/pgsql"),
            ["/copy/bin", "/copy/lib64/pgsql", "/copy/share/pgsql"]
        );
    }

    #[test]
    fn a_prefix_is_replaced_only_where_there_is_room() {
        let mut bytes = *b"x\0/old/bin\0\0\0\0/old/lib\0next\0";
        assert!(replace_prefix(&mut bytes, b"/old", b"/longer"));
        assert_eq!(&bytes, b"x\0/longer/bin\0/old/lib\0next\0");
        assert!(replace_prefix(&mut bytes, b"/longer", b"/a"));
        assert_eq!(&bytes, b"x\0/a/bin\0\0\0\0\0\0/old/lib\0next\0");
        assert!(!replace_prefix(&mut bytes, b"/none", b"/a"));
    }
}
