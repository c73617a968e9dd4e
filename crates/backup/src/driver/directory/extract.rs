//! Unpacks a backup of a repository directory, several parts at once, and compares the result with the server's manifest.

use std::collections::HashMap;
use std::fs::Permissions;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::AtomicU64;

use data_encoding::HEXLOWER_PERMISSIVE;
use fs_err as fs;
use pg_ha_backup_policy::plan::Backup;
use pg_ha_pages::checksum;
use pg_ha_pages::patch::{self, Patch};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::base::{self, Description};
use super::{Directory, combine, encryption};
use crate::error::{Context, Error, Result};
use crate::files::{self, Counted, Temporary};
use crate::process::{self, Interruptible};
use crate::progress::{Progress, megabytes};
use crate::room;
use crate::store::Destination;

const BUFFER_BYTES: usize = 1 << 18;

/// The part of a manifest with the files.
#[derive(Deserialize)]
struct Manifest {
    #[serde(rename = "Files")]
    sizes: Sizes,
}

/// The size of each file, by the checksum of its path. A million paths would take too much memory.
#[derive(Default)]
struct Sizes(HashMap<u128, u64>);

#[derive(Deserialize)]
struct ListedFile {
    #[serde(rename = "Path", default)]
    path: String,
    /// In hexadecimal digits, for a path that is not UTF-8.
    #[serde(rename = "Encoded-Path")]
    encoded_path: Option<String>,
    #[serde(rename = "Size")]
    size: u64,
}

impl<'de> Deserialize<'de> for Sizes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Sizes, D::Error> {
        deserializer.deserialize_seq(Sizes::default())
    }
}

impl<'de> Visitor<'de> for Sizes {
    type Value = Sizes;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a list of files")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> std::result::Result<Sizes, A::Error> {
        while let Some(file) = list.next_element::<ListedFile>()? {
            let decoded = (file.encoded_path).and_then(|it| HEXLOWER_PERMISSIVE.decode(it.as_bytes()).ok());
            self.0.insert(
                checksum(decoded.as_deref().unwrap_or(file.path.as_bytes())),
                file.size,
            );
        }
        Ok(self)
    }
}

/// What is made of an archive's regular files.
#[derive(Clone, Copy)]
enum Files<'a> {
    All,
    /// Only these are unpacked, up to these sizes, and nothing else of the archive.
    Listed(&'a Sizes),
    Patches,
}

struct Extraction<'a> {
    directory: &'a Directory,
    progress: &'a Progress,
}

pub(super) fn run(
    directory: &Directory,
    backup: &Backup,
    destination: &Destination,
    progress: &Progress,
) -> Result<()> {
    let extraction = Extraction { directory, progress };
    let (label, data) = (backup.label.as_str(), &destination.data);
    let Some(parent) = &backup.parent else {
        return extraction.whole(label, destination);
    };
    if !base::path_of(directory, parent).exists() {
        return Err(Error::new(format!(
            "backup {label} builds on the full backup {parent}, which is gone"
        ))
        .hint("Put it back into the repository, or restore another backup with --backup."));
    }
    if base::description(directory, label)?.parts.is_some() {
        let manifest: Manifest = read_manifest(directory, label)?;
        extraction.parts(parent, data, Files::Listed(&manifest.sizes))?;
        extraction.parts(label, data, Files::Patches)?;
        return extraction.verify(label, data);
    }
    extraction.whole(label, destination)?;
    if !files::names(&data.join("pg_tblspc"))?.is_empty() {
        return Err(
            Error::new("cannot restore an incremental backup with tablespaces")
                .hint(format!("Restore its full backup with --backup {parent}.")),
        );
    }
    // Within the data directory, which may be a mount point.
    let work = Temporary::at(data.join("pg_ha_combine"))?;
    let full = Destination {
        data: work.path().join("data"),
        tablespaces: work.path().join("tablespaces"),
    };
    files::create_private(&full.data)?;
    extraction.whole(parent, &full)?;
    progress.step("combining the incremental backup with its full backup");
    combine::run(data, &full.data)
}

/// The unpacked size of a backup that PostgreSQL has made incremental, and otherwise 0.
pub(super) fn scratch_bytes(directory: &Directory, label: &str) -> Result<u64> {
    let Description { backup, parts, .. } = base::description(directory, label)?;
    if backup.parent.is_none() || parts.is_some() {
        return Ok(0);
    }
    Ok(read_manifest(directory, label)?.sizes.0.values().sum())
}

/// The content of a backup's file. `read` counts its stored bytes.
fn open<'a>(directory: &Directory, path: &Path, read: &'a AtomicU64) -> Result<Box<dyn Read + 'a>> {
    let file = Counted(directory.keys.open(path)?, read);
    let (_, is_compressed) = base::bare(&path.to_string_lossy());
    Ok(if is_compressed {
        Box::new(zstd::Decoder::new(file)?)
    } else {
        Box::new(file)
    })
}

fn read_manifest(directory: &Directory, label: &str) -> Result<Manifest> {
    let (path, read) = (
        base::manifest_in(&base::path_of(directory, label))?,
        AtomicU64::new(0),
    );
    base::parse_manifest(open(directory, &path, &read)?)
        .context(|| format!("file \"{}\" is damaged", path.display()))
}

impl Extraction<'_> {
    /// Unpacks a backup that needs no other.
    fn whole(&self, label: &str, destination: &Destination) -> Result<()> {
        let data = &destination.data;
        if base::description(self.directory, label)?.parts.is_some() {
            self.parts(label, data, Files::All)?;
            return self.verify(label, data);
        }
        let source = base::path_of(self.directory, label);
        let names = files::names(&source)?;
        let archives = (names.iter())
            .filter_map(|name| Some((base::bare(name).0.strip_suffix(".tar")?, source.join(name))));
        let (base, others): (Vec<_>, Vec<_>) = archives.partition(|(part, _)| *part == "base");
        let base = base
            .into_iter()
            .next()
            .map_or(source.join(base::part_name(1)), |(_, path)| path);
        self.unpack(&[(base, data.clone())], Files::All)?;
        let mut rest = Vec::new();
        for (part, path) in others {
            let into = match part {
                "pg_wal" => data.join("pg_wal"),
                oid => {
                    let (location, link) = (
                        destination.tablespaces.join(oid),
                        data.join("pg_tblspc").join(oid),
                    );
                    files::ensure_directory(&destination.tablespaces)?;
                    files::create_private(&location)?;
                    files::remove(&link)?;
                    fs::os::unix::fs::symlink(&location, link)?;
                    location
                }
            };
            rest.push((path, into));
        }
        self.unpack(&rest, Files::All)?;
        self.verify(label, data)
    }

    fn parts(&self, label: &str, data: &Path, kind: Files<'_>) -> Result<()> {
        let (source, description) = (
            base::path_of(self.directory, label),
            base::description(self.directory, label)?,
        );
        let path = |number| {
            encryption::name_with(
                &source.join(base::part_name(number)),
                description.public_key.as_deref(),
            )
        };
        let numbers = 1..=description.parts.unwrap_or(1);
        self.unpack(
            &Vec::from_iter(numbers.map(|number| (path(number), data.to_owned()))),
            kind,
        )
    }

    /// Unpacks each archive into its directory.
    fn unpack(&self, archives: &[(PathBuf, PathBuf)], kind: Files<'_>) -> Result<()> {
        let (directory, read, mut total) = (self.directory, AtomicU64::new(0), 0);
        for (path, _) in archives {
            let found = files::if_exists(fs::metadata(path))?;
            total += found
                .ok_or_else(|| Error::new(format!("file \"{}\" is missing", path.display())))?
                .len();
        }
        let work = |(path, into): &(PathBuf, PathBuf)| {
            let unpacked = unpack_archive(open(directory, path, &read)?, into, kind);
            process::check_interrupt()?;
            unpacked.context(|| format!("could not unpack \"{}\"", path.display()))
        };
        process::in_parallel(archives, room::threads(), work, || {
            let percent = files::count(&read) * 100 / total.max(1);
            self.progress
                .update(|| format!("unpacking: {percent}% of {}", megabytes(total)));
        })
    }

    fn verify(&self, label: &str, data: &Path) -> Result<()> {
        self.progress.step("comparing the files with the backup manifest");
        let (source, read) = (base::path_of(self.directory, label), AtomicU64::new(0));
        // The program reads the manifest from here, and does not count it among the files.
        let (stored, clear) = (
            base::manifest_in(&source)?,
            data.join(pg_ha_pages::split::MANIFEST),
        );
        io::copy(
            &mut open(self.directory, &stored, &read)?,
            &mut fs::File::create(&clear)?,
        )
        .context(|| format!("could not unpack \"{}\"", stored.display()))?;
        let mut command = process::postgres("pg_verifybackup");
        command
            .args(["--no-parse-wal", "--quiet", "--ignore=lost+found"])
            .arg(data);
        process::run(&mut command).context(|| format!("backup \"{}\" is damaged", source.display()))?;
        files::remove(&clear)
    }
}

fn unpack_archive(input: impl Read, into: &Path, kind: Files<'_>) -> io::Result<()> {
    let mut archive = tar::Archive::new(BufReader::with_capacity(BUFFER_BYTES, Interruptible(input)));
    for entry in archive.entries()? {
        let mut entry = entry?;
        let (path, size, mode) = (
            entry.path_bytes().into_owned(),
            entry.size(),
            entry.header().mode()?,
        );
        match kind {
            Files::Listed(_) if !entry.header().entry_type().is_file() => {}
            _ if !entry.header().entry_type().is_file() => drop(entry.unpack_in(into)?),
            Files::All => write(&mut entry, size, &create(into, &path, mode, true)?)?,
            Files::Listed(sizes) => {
                if let Some(listed) = sizes.0.get(&checksum(&path)) {
                    write(&mut entry, size.min(*listed), &create(into, &path, mode, true)?)?;
                }
            }
            Files::Patches => {
                let path = path
                    .strip_suffix(patch::SUFFIX.as_bytes())
                    .ok_or(io::ErrorKind::InvalidData)?;
                let mut patch = Patch::open(&mut entry, size)?;
                let file = create(into, path, mode, !patch.head.builds_on_full)?;
                file.set_len(patch.head.size)?;
                while let Some((position, page)) = patch.next_page()? {
                    file.file().write_all_at(page, position)?;
                }
            }
        }
    }
    // The checksums of the compression and the encryption are at the end.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

/// Opens a file for writing. Its directory may be a member of a part that another thread has not come to.
fn create(into: &Path, name: &[u8], mode: u32, may_be_new: bool) -> io::Result<fs::File> {
    let name = Path::new(std::ffi::OsStr::from_bytes(name));
    if !name
        .components()
        .all(|it| matches!(it, Component::Normal(_) | Component::CurDir))
    {
        return Err(io::Error::other(format!(
            "\"{}\" is outside the backup",
            name.display()
        )));
    }
    let path = into.join(name);
    fs::create_dir_all(path.parent().unwrap_or(into))?;
    let file = fs::OpenOptions::new().write(true).create(may_be_new).open(path)?;
    file.set_permissions(Permissions::from_mode(mode & 0o777))?;
    Ok(file)
}

fn write(input: impl Read, bytes: u64, file: &fs::File) -> io::Result<()> {
    let mut output = BufWriter::with_capacity(BUFFER_BYTES.min(bytes as usize + 1), file);
    if io::copy(&mut input.take(bytes), &mut output)? < bytes {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    output.flush()
}
