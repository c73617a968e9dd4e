//! Probes: looking for files in the archive, at the path that `archive_command` names or through `restore_command`.
//! A probe may block, so it runs in a thread, which calls nothing of PostgreSQL.

use std::cell::OnceCell;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pg_ha_failover::slots::archive::{Presence, TimelineHistory, WalFile, command};

use crate::group::backup_launcher;
use crate::pg::wal::files::archiver;
use crate::pg::{server, thread};

/// A probe looks for no further segment after this time.
const BUDGET: Duration = Duration::from_secs(10);

/// A way to read the archive.
enum Source {
    Path(String),
    Command(String),
}

pub(super) struct Probe {
    /// Where `restore_command` puts a file, relative to the data directory.
    restored: &'static str,
    data: PathBuf,
    history: TimelineHistory,
    sources: Vec<Source>,
    /// A file that is archived. A source that does not find it does not show the archive.
    known: Option<WalFile>,
}

/// Starts a probe. Its results end with the first segment that is not archived.
pub(crate) fn start(
    files: Vec<WalFile>,
    known: Option<WalFile>,
    history: &TimelineHistory,
) -> io::Result<JoinHandle<Vec<(WalFile, Presence)>>> {
    let probe = Probe::new("pg_wal/pg_ha_probe", known, history);
    thread::spawn(move || probe.run(&files))
}

impl Probe {
    pub(super) fn new(restored: &'static str, known: Option<WalFile>, history: &TimelineHistory) -> Probe {
        let setting = |name| server::setting(name).filter(|value| !value.is_empty());
        let path = setting("archive_command")
            .filter(|_| setting("archive_library").is_none())
            .and_then(|text| command::destination(&text).map(str::to_owned));
        let own = setting("archive_command").and_then(|text| backup_launcher::restore_command(&text));
        let restore = own.or_else(|| setting("restore_command"));
        Probe {
            restored,
            data: server::data_directory(),
            history: history.clone(),
            sources: path
                .map(Source::Path)
                .into_iter()
                .chain(restore.map(Source::Command))
                .collect(),
            known,
        }
    }

    pub(super) fn run(&self, files: &[WalFile]) -> Vec<(WalFile, Presence)> {
        let started = Instant::now();
        let sources: Vec<_> = self
            .sources
            .iter()
            .map(|source| (source, OnceCell::new()))
            .collect();
        let mut results = Vec::new();
        for file in files {
            let mut answers = sources
                .iter()
                .map(|(source, readable)| self.presence(source, readable, *file));
            let presence = answers.find(|presence| *presence != Presence::Unknown);
            results.push((*file, presence.unwrap_or(Presence::Unknown)));
            if matches!(file, WalFile::Segment { .. })
                && (presence != Some(Presence::Archived) || started.elapsed() > BUDGET)
            {
                break;
            }
        }
        // A file that is left over is replaced by the next probe.
        let _ = fs::remove_file(self.data.join(self.restored));
        results
    }

    fn presence(&self, source: &Source, readable: &OnceCell<bool>, file: WalFile) -> Presence {
        let Some(archived) = self.fetch(source, file) else {
            let finds_known = || {
                self.known
                    .is_some_and(|known| self.fetch(source, known).is_some())
            };
            return if *readable.get_or_init(finds_known) {
                Presence::Absent
            } else {
                Presence::Unknown
            };
        };
        // Recovery does not depend on the contents of these, and two members write different ones under one name.
        if self.history.is_skipped(file) || matches!(file, WalFile::Partial { .. } | WalFile::Backup { .. }) {
            return Presence::Archived;
        }
        let size = self.history.segment_size;
        match File::open(self.data.join("pg_wal").join(file.name(size))) {
            Ok(local) => compare(local, &archived).unwrap_or(Presence::Unknown),
            // A segment of a gap.
            Err(_) if fs::metadata(&archived).is_ok_and(|found| found.len() == size) => Presence::Archived,
            Err(_) => Presence::Unknown,
        }
    }

    /// The path of the archive's copy of a file.
    fn fetch(&self, source: &Source, file: WalFile) -> Option<PathBuf> {
        let name = file.name(self.history.segment_size);
        let path = match source {
            Source::Path(path) => self.data.join(command::expand(path, &name, "")),
            Source::Command(text) => {
                let path = self.data.join(self.restored);
                if path.exists() {
                    fs::remove_file(&path).ok()?;
                }
                succeeds(&command::expand(text, &name, self.restored), &self.data).then_some(path)?
            }
        };
        path.is_file().then_some(path)
    }
}

/// Runs one of the administrator's commands in the data directory.
pub(super) fn succeeds(text: &str, data: &Path) -> bool {
    let mut shell = archiver::shell(text);
    let Ok(_watchdog) = pg_ha_watchdog::Watchdog::over(&mut shell) else {
        return false;
    };
    let quiet = shell
        .current_dir(data)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    quiet.status().is_ok_and(|status| status.success())
}

fn compare(mut local: File, archived: &Path) -> io::Result<Presence> {
    const CHUNK: usize = 64 * 1024;
    let mut archived = File::open(archived)?;
    let lengths = (local.metadata()?.len(), archived.metadata()?.len());
    let (mut ours, mut theirs) = (vec![0; CHUNK], vec![0; CHUNK]);
    let mut left = lengths.0.min(lengths.1);
    while left > 0 && ours == theirs {
        let count = left.min(CHUNK as u64) as usize;
        local.read_exact(&mut ours[..count])?;
        archived.read_exact(&mut theirs[..count])?;
        left -= count as u64;
    }
    Ok(command::compare(lengths.0, lengths.1, ours == theirs))
}
