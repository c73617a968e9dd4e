//! The base backups of a repository directory. A backup is written under a name that ends in `.partial`, and renamed
//! when it is complete.

use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::plan::Backup;
use pg_ha_model::Lsn;
use serde::{Deserialize, Serialize};

use super::{Directory, combine};
use crate::error::{Context, Error, Result};
use crate::files::{self, Temporary};
use crate::process;
use crate::progress::{Progress, megabytes};
use crate::store::{Destination, Order};

/// What `pg_basebackup` says if it was built without Zstandard. It runs in the C locale.
const NO_COMPRESSION: &str = "does not support compression";

const PARTIAL: &str = ".partial";
const DESCRIPTION: &str = "backup.json";
const MANIFEST: &str = "backup_manifest";

/// The content of [`DESCRIPTION`].
#[derive(Serialize, Deserialize)]
struct Description {
    #[serde(flatten)]
    backup: Backup,
    /// The cluster's data page checksum version. `pg_checksums` changes all pages without WAL.
    #[serde(default)]
    checksums: Option<u32>,
    /// Whether the server wrote sound WAL summaries from this backup on.
    #[serde(default)]
    has_sound_summaries: bool,
}

fn description(directory: &Directory, label: &str) -> Result<Description> {
    let content = fs::read(path_of(directory, label).join(DESCRIPTION))?;
    Ok(serde_json::from_slice(&content)?)
}

fn path_of(directory: &Directory, label: &str) -> PathBuf {
    directory.root.join("base").join(label)
}

/// Lists the backups. A backup with a damaged description is an error: retention would otherwise remove its WAL, and a
/// restore would pass it over in silence.
pub(super) fn list(directory: &Directory) -> Result<Vec<Backup>> {
    let read = |label: String| {
        let backup = description(directory, &label)
            .context(|| format!("backup {label} has a damaged or missing \"{DESCRIPTION}\""));
        let hint = || {
            format!(
                "Move \"{}\" out of the repository.",
                path_of(directory, &label).display()
            )
        };
        let backup = backup.map_err(|error| error.hint(hint()))?.backup;
        Ok(Backup { label, ..backup })
    };
    let labels = files::names(&directory.root.join("base"))?.into_iter();
    labels.filter(|label| is_label(label)).map(read).collect()
}

/// Whether its files are fewer or shorter than when it was taken.
pub(super) fn is_damaged(directory: &Directory, backup: &Backup) -> bool {
    let path = path_of(directory, &backup.label);
    Some(files::size(&path).saturating_sub(files::size(&path.join(DESCRIPTION)))) < backup.bytes
}

/// See [`Store::is_unsound`](crate::store::Store::is_unsound).
pub(super) fn is_unsound(directory: &Directory, backup: &Backup) -> bool {
    backup.parent.is_some() && description(directory, &backup.label).is_ok_and(|it| !it.has_sound_summaries)
}

fn is_label(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
}

/// Removes these backups, and what interrupted ones have left.
pub(super) fn remove(directory: &Directory, expired: &[&Backup]) -> Result<()> {
    for backup in expired {
        let path = path_of(directory, &backup.label);
        let renamed = || fs::rename(&path, files::with_suffix(&path, PARTIAL));
        // A full file system may lack the room even for the longer name. Without this file the backup counts as damaged.
        renamed().or_else(|_| fs::remove_file(path.join(MANIFEST)).and_then(|()| renamed()))?;
        files::sync_parent(&path)?;
    }
    let names = files::names(&directory.root.join("base"))?;
    let mut partial = names
        .iter()
        .filter(|name| name.strip_suffix(PARTIAL).is_some_and(is_label));
    partial.try_for_each(|name| files::remove(&path_of(directory, name)))
}

pub(super) fn take(directory: &Directory, order: &Order<'_>, progress: &Progress) -> Result<()> {
    remove(directory, &[])?;
    let label = process::timestamp();
    let path = path_of(directory, &label);
    let partial = Temporary::at(files::with_suffix(&path, PARTIAL))?;
    let data = Path::new(&order.member.data_directory);
    let has_tablespaces = !files::names(&data.join("pg_tblspc"))?.is_empty();
    let control = process::ControlFile::read(data)?;
    let checksums = Some(control.field("Data page checksum version")?.parse()?);
    let has_sound_summaries = order.member.has_sound_summaries;
    let mut parent = order
        .parent
        .filter(|_| has_sound_summaries && !has_tablespaces)
        .filter(|parent| {
            description(directory, &parent.label)
                .is_ok_and(|full| full.has_sound_summaries && full.checksums == checksums)
        })
        .map(|parent| parent.label.clone());
    let mut compress = true;
    loop {
        let mut command = process::postgres("pg_basebackup");
        command
            .args([
                "--format=tar",
                "--checkpoint=fast",
                "--no-password",
                "--no-estimate-size",
            ])
            .arg(format!("--label=pg_ha {label}"))
            .args([
                "--wal-method",
                if order.member.archives_here {
                    "none"
                } else {
                    "stream"
                },
            ])
            .args(compress.then_some("--compress=client-zstd"))
            .args(["--dbname", &order.member.conninfo, "--pgdata"])
            .arg(partial.path());
        if let Some(parent) = &parent {
            command
                .arg("--incremental")
                .arg(path_of(directory, parent).join(MANIFEST));
        }
        let output = process::output(&mut command, || {
            progress.update(|| format!("copying: {} stored", megabytes(files::size(partial.path()))));
        })?;
        if output.status.success() {
            break;
        } else if compress && output.stderr.contains(NO_COMPRESSION) {
            compress = false;
        } else if parent.take().is_none() {
            // Else the member may lack the WAL summaries since the parent, and a full backup is tried.
            return output.success().map(drop);
        }
        files::empty(partial.path())?;
    }
    let backup = Backup {
        label,
        parent,
        has_wal: !order.member.archives_here,
        ..describe(partial.path())?
    };
    if !backup.has_wal && backup.start_lsn < order.wal_start {
        return Err(Error::new(format!(
            "the backup begins at {}, but the archive at {}: this member has not replayed a later checkpoint",
            Lsn(backup.start_lsn),
            Lsn(order.wal_start)
        )));
    }
    files::write_durably(
        &partial.path().join(DESCRIPTION),
        &serde_json::to_vec_pretty(&Description {
            backup,
            checksums,
            has_sound_summaries,
        })?,
    )?;
    fs::rename(partial.path(), &path)?;
    files::sync_parent(&path)
}

#[derive(Deserialize)]
struct Manifest {
    #[serde(rename = "WAL-Ranges")]
    ranges: Vec<Range>,
    #[serde(rename = "Files")]
    files: Vec<ListedFile>,
}

impl Manifest {
    fn read(backup: &Path) -> Result<Manifest> {
        let file = fs::File::open(backup.join(MANIFEST))?;
        Ok(serde_json::from_reader(BufReader::new(file))?)
    }
}

#[derive(Deserialize)]
struct ListedFile {
    #[serde(rename = "Size")]
    size: u64,
}

#[derive(Deserialize)]
struct Range {
    #[serde(rename = "Timeline")]
    timeline: u32,
    #[serde(rename = "Start-LSN")]
    start: String,
    #[serde(rename = "End-LSN")]
    end: String,
}

/// What the files of a backup that has just finished say about it.
fn describe(path: &Path) -> Result<Backup> {
    let manifest = Manifest::read(path)?;
    let by_timeline = |range: &&Range| range.timeline;
    let (first, last) = (manifest.ranges.iter().min_by_key(by_timeline))
        .zip(manifest.ranges.iter().max_by_key(by_timeline))
        .ok_or_else(|| Error::new("the backup manifest names no WAL"))?;
    Ok(Backup {
        label: String::new(),
        parent: None,
        timeline: last.timeline,
        start_lsn: first.start.parse::<Lsn>()?.0,
        stop_lsn: last.end.parse::<Lsn>()?.0,
        finished_at: process::now(),
        bytes: Some(files::size(path)),
        has_wal: false,
    })
}

pub(super) fn extract(
    directory: &Directory,
    backup: &Backup,
    destination: &Destination,
    progress: &Progress,
) -> Result<()> {
    unpack(&path_of(directory, &backup.label), destination, progress)?;
    let Some(parent) = &backup.parent else {
        return Ok(());
    };
    if !files::names(&destination.data.join("pg_tblspc"))?.is_empty() {
        return Err(
            Error::new("cannot restore an incremental backup with tablespaces")
                .hint(format!("Restore its full backup with --backup {parent}.")),
        );
    }
    // Within the data directory, which may be a mount point.
    let work = Temporary::at(destination.data.join("pg_ha_combine"))?;
    let full = Destination {
        data: work.path().join("data"),
        tablespaces: work.path().join("tablespaces"),
    };
    files::create_private(&full.data)?;
    unpack(&path_of(directory, parent), &full, progress)?;
    progress.step("combining the incremental backup with its full backup");
    combine::run(&destination.data, &full.data)
}

/// The unpacked size of a backup that is incremental, and otherwise 0.
pub(super) fn incremental_bytes(directory: &Directory, label: &str) -> Result<u64> {
    if description(directory, label)?.backup.parent.is_none() {
        return Ok(0);
    }
    let files = Manifest::read(&path_of(directory, label))?.files;
    Ok(files.iter().map(|file| file.size).sum())
}

/// Unpacks the archives of one backup, and compares the result with its manifest.
fn unpack(source: &Path, destination: &Destination, progress: &Progress) -> Result<()> {
    let names = files::names(source)?;
    let archives = names.iter().filter_map(|name| {
        let part = name.strip_suffix(".zst").unwrap_or(name).strip_suffix(".tar")?;
        Some((part, source.join(name)))
    });
    let (base, others): (Vec<_>, Vec<_>) = archives.partition(|(part, _)| *part == "base");
    if base.is_empty() {
        return Err(Error::new(format!(
            "file \"{}\" is missing",
            source.join("base.tar.zst").display()
        )));
    }
    for (part, path) in base.into_iter().chain(others) {
        let into = match part {
            "base" => destination.data.clone(),
            "pg_wal" => destination.data.join("pg_wal"),
            oid => {
                let (location, link) = (
                    destination.tablespaces.join(oid),
                    destination.data.join("pg_tblspc").join(oid),
                );
                files::ensure_directory(&destination.tablespaces)?;
                files::create_private(&location)?;
                files::remove(&link)?;
                fs::os::unix::fs::symlink(&location, link)?;
                location
            }
        };
        let unpacked = unpack_archive(&path, &into, progress);
        process::check_interrupt()?;
        unpacked.context(|| format!("could not unpack \"{}\"", path.display()))?;
    }
    progress.step("comparing the files with the backup manifest");
    let mut command = process::postgres("pg_verifybackup");
    command
        .args([
            "--no-parse-wal",
            "--quiet",
            "--ignore=lost+found",
            "--manifest-path",
        ])
        .arg(source.join(MANIFEST))
        .arg(&destination.data);
    process::run(&mut command).context(|| format!("backup \"{}\" is damaged", source.display()))?;
    Ok(())
}

fn unpack_archive(path: &Path, into: &Path, progress: &Progress) -> Result<()> {
    let file = fs::File::open(path)?;
    let metered = Metered {
        total: file.metadata()?.len(),
        done: 0,
        file,
        progress,
    };
    let input: Box<dyn Read + '_> = if path.extension().is_some_and(|extension| extension == "zst") {
        Box::new(zstd::Decoder::new(metered)?)
    } else {
        Box::new(metered)
    };
    Ok(tar::Archive::new(BufReader::with_capacity(1 << 18, Interruptible(input))).unpack(into)?)
}

/// The contents of an archive, which end in an error once the work must stop. A few compressed bytes can fill a volume.
struct Interruptible<R>(R);

impl<R: Read> Read for Interruptible<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        process::check_interrupt().map_err(|error| io::Error::other(error.message))?;
        self.0.read(buffer)
    }
}

/// A file that reports how much of it was read.
struct Metered<'a> {
    file: fs::File,
    done: u64,
    total: u64,
    progress: &'a Progress,
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.done += count as u64;
        let percent = self.done * 100 / self.total.max(1);
        self.progress
            .update(|| format!("unpacking: {percent}% of {}", megabytes(self.total)));
        Ok(count)
    }
}
