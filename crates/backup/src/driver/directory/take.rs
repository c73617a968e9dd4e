//! Takes a backup into a repository directory: through the [filter of pages](pg_ha_pages) if `pg_basebackup` can write
//! to a pipe, and otherwise as that program's own files.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::process::Command;

use fs_err as fs;
use pg_ha_backup_policy::config::{DIRECTORY_FORMAT, shown_key};
use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::plan::{self, Backup};
use pg_ha_model::Lsn;
use pg_ha_pages::hashes::{Index, KEY_BYTES, Key, Recorder};
use pg_ha_pages::split::{self, Filter, MANIFEST};
use serde::Deserialize;
use zstd::zstd_safe::CParameter;

use super::base::{self, COMPRESSED, DESCRIPTION, Description, HASHES, PARTIAL};
use super::{Directory, encryption};
use crate::error::{Context, Error, Result};
use crate::files::{self, Temporary};
use crate::keys::{Clear, Writer};
use crate::progress::{Progress, megabytes};
use crate::store::{Order, Store};
use crate::{process, room};

/// What `pg_basebackup` says if it was built without Zstandard. It runs in the C locale.
const NO_COMPRESSION: &str = "does not support compression";
/// The input of each compressing thread. It bounds their memory.
const JOB_BYTES: u32 = 4 << 20;

type File = Writer<BufWriter<fs::File>>;

/// The part of a manifest with the backup's WAL.
#[derive(Default, Deserialize)]
struct Wal {
    #[serde(rename = "WAL-Ranges")]
    ranges: Vec<Range>,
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

/// A backup's directory while it is written.
struct NewFiles<'a> {
    path: &'a Path,
    public_key: Option<&'a str>,
    parts: u32,
    wal: Wal,
}

impl NewFiles<'_> {
    fn create(&self, name: &str) -> io::Result<File> {
        let path = encryption::name_with(&self.path.join(name), self.public_key);
        let file = BufWriter::with_capacity(1 << 18, fs::File::create_new(path)?);
        Writer::new(file, self.public_key, None)
    }

    fn compress(&self, name: &str) -> io::Result<zstd::Encoder<'static, File>> {
        let mut encoder = zstd::Encoder::new(self.create(name)?, zstd::DEFAULT_COMPRESSION_LEVEL)?;
        encoder.include_checksum(true)?;
        let threads = room::threads() as u32;
        // A system's library that was built without threads refuses the parameter, and compresses alone.
        if threads > 1 && encoder.set_parameter(CParameter::NbWorkers(threads)).is_ok() {
            encoder.set_parameter(CParameter::JobSize(JOB_BYTES))?;
        }
        Ok(encoder)
    }
}

fn close(file: File) -> io::Result<()> {
    file.finish()?.into_inner()?.sync_all()
}

/// Copies what is read from it.
struct Tee<'a, W>(&'a mut dyn Read, W);

impl<W: Write> Read for Tee<'_, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.write_all(&buffer[..count]).map(|()| count)
    }
}

impl split::Output for NewFiles<'_> {
    type Part = zstd::Encoder<'static, File>;

    fn begin_part(&mut self) -> io::Result<Self::Part> {
        self.parts += 1;
        self.compress(&base::part_name(self.parts))
    }

    fn end_part(&mut self, part: Self::Part) -> io::Result<()> {
        close(part.finish()?)
    }

    fn store_manifest(&mut self, manifest: &mut dyn Read) -> io::Result<()> {
        let mut tee = Tee(manifest, self.compress(&format!("{MANIFEST}{COMPRESSED}"))?);
        self.wal = base::parse_manifest(&mut tee)?;
        close(tee.1.finish()?)
    }
}

pub(super) fn run(directory: &Directory, order: &Order<'_>, progress: &Progress) -> Result<()> {
    base::remove(directory, &[])?;
    let (started_at, label, member) = (process::now(), process::timestamp(), order.member);
    let public_key = directory.public_key()?;
    // If every member has lost the key, a new backup must not replace those that were taken with another.
    if let Some(key) = &public_key
        && !directory.keys.public_keys()?.contains(key)
    {
        return Err(
            Error::new(format!("this member's key file lacks the key {}", shown_key(key)))
                .hint("Copy the file from another member."),
        );
    }
    let path = base::path_of(directory, &label);
    let partial = Temporary::at(files::with_suffix(&path, PARTIAL))?;
    let mut new = NewFiles {
        path: partial.path(),
        public_key: public_key.as_deref(),
        parts: 0,
        wal: Wal::default(),
    };
    let tablespaces = files::names(&Path::new(&member.data_directory).join("pg_tblspc"))?;
    let mut parent = None;
    if member.allows_new_format && member.archives_here && tablespaces.is_empty() {
        let mut marker = directory.marker()?;
        if std::mem::replace(&mut marker.format, DIRECTORY_FORMAT) < DIRECTORY_FORMAT {
            directory.store_marker(&marker)?;
        }
        let command = base_backup(member, &label);
        if let Some((full, mut index)) = hashes_of_parent(directory, order, new.public_key)? {
            filter(command, &mut index, &mut new, progress)?;
            parent = Some(full);
        } else {
            let mut key = Key([0; KEY_BYTES]);
            getrandom::fill(&mut key.0).map_err(|error| Error::new(error.to_string()))?;
            let mut recorder = Recorder::new(key, new.create(HASHES)?)?;
            filter(command, &mut recorder, &mut new, progress)?;
            close(recorder.into_output())?;
        }
    } else if public_key.is_some() {
        stage(order, &label, &mut new, progress)?;
    } else {
        new.wal = copy(member, &label, partial.path(), progress)?;
    }
    let backup = Backup {
        label,
        parent,
        has_wal: !member.archives_here,
        ..describe(&new)?
    };
    if !backup.has_wal && backup.start_lsn < order.wal_start {
        return Err(Error::new(format!(
            "the backup begins at {}, but the archive at {}: this member has not replayed a later checkpoint",
            Lsn(backup.start_lsn),
            Lsn(order.wal_start)
        )));
    }
    let description = Description {
        backup,
        started_at,
        parts: Some(new.parts).filter(|parts| *parts > 0),
        public_key: public_key.clone(),
        has_sound_summaries: false,
    };
    files::write_durably(
        &partial.path().join(DESCRIPTION),
        &serde_json::to_vec_pretty(&description)?,
    )?;
    fs::rename(partial.path(), &path)?;
    files::sync_parent(&path)
}

type Hashes = Index<Box<dyn Clear>>;

/// The label and the hashes of the full backup to build on. Without them the new backup is full.
fn hashes_of_parent(
    directory: &Directory,
    order: &Order<'_>,
    key: Option<&str>,
) -> Result<Option<(String, Hashes)>> {
    let Some(full) = order.parent else { return Ok(None) };
    let description = base::description(directory, &full.label)?;
    if description.parts.is_none()
        || description.public_key.as_deref() != key
        || plan::has_outgrown(full, &directory.list()?)
    {
        return Ok(None);
    }
    let path = encryption::name_with(&base::path_of(directory, &full.label).join(HASHES), key);
    let index = directory.keys.open(&path).and_then(|file| Ok(Index::open(file)?));
    let index = index.inspect_err(|error| {
        eprintln!(
            "pg_ha: taking a full backup, since \"{}\" cannot be read: {}",
            path.display(),
            error.message
        );
    });
    Ok(index.ok().map(|index| (full.label.clone(), index)))
}

fn base_backup(member: &Member, label: &str) -> Command {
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
            if member.archives_here { "none" } else { "stream" },
        ])
        .args(["--dbname", &member.conninfo]);
    command
}

fn report(progress: &Progress, path: &Path) {
    progress.update(|| format!("copying: {} stored", megabytes(files::size(path))));
}

fn filter(
    mut command: Command,
    filter: &mut (impl Filter + Send),
    new: &mut NewFiles<'_>,
    progress: &Progress,
) -> Result<()> {
    let read = std::sync::atomic::AtomicU64::new(0);
    let (output, stored) = process::stream(
        command.arg("--pgdata=-"),
        |pipe| split::run(BufReader::new(files::Counted(pipe, &read)), filter, new),
        || progress.update(|| format!("copying: {} read", megabytes(files::count(&read)))),
    )?;
    // If the filter fails first, the closed pipe ends the program with a signal.
    if stored.is_ok() || output.status.code().is_some() {
        output.success()?;
    }
    stored.context(|| "could not store the backup".to_owned())
}

/// Has `pg_basebackup` write its own files into a directory.
fn copy(member: &Member, label: &str, into: &Path, progress: &Progress) -> Result<Wal> {
    let attempt = |compression: &str| {
        let mut command = base_backup(member, label);
        command.args(["--compress", compression, "--pgdata"]).arg(into);
        process::output(&mut command, || report(progress, into))
    };
    let mut output = attempt("client-zstd")?;
    if !output.status.success() && output.stderr.contains(NO_COMPRESSION) {
        files::empty(into)?;
        output = attempt("none")?;
    }
    output.success()?;
    Ok(base::parse_manifest(fs::File::open(into.join(MANIFEST))?)?)
}

/// Copies onto the member first, because no clear byte may reach the location.
fn stage(order: &Order<'_>, label: &str, new: &mut NewFiles<'_>, progress: &Progress) -> Result<()> {
    files::remove(order.scratch)?;
    let staged = Temporary::at(order.scratch.to_owned())?;
    let copied =
        room::claim(staged.path(), 0).and_then(|()| copy(order.member, label, staged.path(), progress));
    if room::release().is_err() && copied.is_err() {
        let message = format!(
            "not enough space in \"{}\" to stage the backup",
            staged.path().display()
        );
        return Err(Error::new(message).hint(
            "An encrypted backup with tablespaces, or with its own WAL, is staged there. See ha.backup_verify_directory.",
        ));
    }
    new.wal = copied?;
    progress.step("encrypting");
    for name in files::names(staged.path())? {
        let mut file = new.create(&name)?;
        io::copy(
            &mut process::Interruptible(fs::File::open(staged.path().join(&name))?),
            &mut file,
        )?;
        close(file)?;
    }
    Ok(())
}

/// What the files of a backup that has just finished say about it.
fn describe(new: &NewFiles<'_>) -> Result<Backup> {
    let by_timeline = |range: &&Range| range.timeline;
    let (first, last) = (new.wal.ranges.iter().min_by_key(by_timeline))
        .zip(new.wal.ranges.iter().max_by_key(by_timeline))
        .ok_or_else(|| Error::new("the backup manifest names no WAL"))?;
    Ok(Backup {
        label: String::new(),
        parent: None,
        timeline: last.timeline,
        start_lsn: first.start.parse::<Lsn>()?.0,
        stop_lsn: last.end.parse::<Lsn>()?.0,
        finished_at: process::now(),
        bytes: Some(files::size(new.path)),
        has_wal: false,
    })
}
