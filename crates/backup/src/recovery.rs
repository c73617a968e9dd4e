//! Point-in-time recovery, for `pg_ha restore` and for verification: choose a timeline and a backup, unpack it, replay
//! the WAL in an isolated server, and prove that the target was reached.

pub(crate) mod fetch;
pub(crate) mod restore_point;
pub(crate) mod server;
pub(crate) mod successor;

use std::cell::RefCell;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use fs_err as fs;
use pg_ha_backup_policy::config::{self, Repository};
use pg_ha_backup_policy::group_restore::Departure;
use pg_ha_backup_policy::plan::{self, Backup, Target};
use pg_ha_backup_policy::restore_point::choice::{NoPoint, Point, Wanted};
use pg_ha_backup_policy::restore_point::{RESTORED_POINT_FILE, SHARDED_FILE, label, parse_label};
use pg_ha_backup_policy::scan::{Record, Scanner};
use pg_ha_backup_policy::stop::{Search, Stop};
use pg_ha_backup_policy::time;
use pg_ha_backup_policy::wal::{History, Segment};
use pg_ha_model::Lsn;

use self::fetch::Journal;
use self::restore_point::THIS_GROUP_ONLY;
use self::server::{Control, Server};
use self::successor::Successor;
use crate::error::{Error, Result};
use crate::files::{self, Temporary};
use crate::progress::Progress;
use crate::store::{Destination, Store};
use crate::timeline::{self, no_backup};
use crate::{config_files, process, room, survey};

/// If a driver cannot name its newest segment, a recovery looks this many segments past its end for a gap.
const LOOKAHEAD: u64 = 8;

/// Where the user wants a recovery to stop.
pub(crate) enum Goal {
    Target(Target),
    /// A restore point.
    Name(String),
}

pub(crate) struct Recovery<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) store: &'a dyn Store,
    pub(crate) destination: &'a Destination,
    pub(crate) log: &'a Path,
    /// A verification, which runs DDL on its result.
    pub(crate) is_trial: bool,
    /// Sharded data are recovered to a restore point of their cluster, and to no other target.
    pub(crate) stops_at_points: bool,
    pub(crate) progress: &'a Progress,
    /// Set if the result is to go on as the group.
    pub(crate) successor: Option<&'a Successor>,
}

/// A server that has reached its target and left recovery. Its files are not durable before [`files::sync_tree`].
pub(crate) struct Recovered {
    pub(crate) server: Server,
    /// The end of the replayed WAL.
    pub(crate) lsn: u64,
    /// The transactions from this one on began after the backup.
    pub(crate) first_xid: u32,
    /// The restore point of a sharded cluster at which it stopped.
    pub(crate) point: Option<Point>,
    /// It had no target, and the group has gone on with another version after the replayed WAL.
    pub(crate) ends_at_upgrade: bool,
}

/// What a repository offers to a recovery.
struct Source {
    backups: Vec<Backup>,
    /// The labels of those that verifications speak against.
    suspects: Vec<String>,
    history: History,
    /// The name of the archive's last segment, if the driver can tell.
    newest: Option<String>,
    /// A restore of the group has abandoned the history, which has no commit beyond this position.
    closed_at: Option<u64>,
    /// The label of the backup that the destination has, unchanged by replay.
    unpacked: RefCell<Option<String>>,
}

/// Keeps a copy of sharded data from the live cluster, whose addresses and passwords it has.
pub(crate) fn isolate(data: &Path) -> Result<()> {
    match data.join(SHARDED_FILE) {
        path if path.exists() => Ok(()),
        path => files::write_durably(&path, b""),
    }
}

/// PostgreSQL's words for WAL that ends before the target.
const TARGET_MISSED: &str = "before configured recovery target";

fn has_missed_target(started: &Result<Server>) -> bool {
    started
        .as_ref()
        .is_err_and(|error| error.message.contains(TARGET_MISSED))
}

/// Where a recovered server's new timeline begins. The server itself forgets that position when it restarts.
fn end_of_replay(data: &Path) -> Result<u64> {
    let directory = data.join("pg_wal");
    let newest = files::names(&directory)?
        .into_iter()
        .rfind(|name| name.ends_with(".history"));
    let text = fs::read(directory.join(newest.unwrap_or_default()))?;
    let history = History::parse(0, &String::from_utf8_lossy(&text));
    let fork = history.past.last().map(|(_, lsn)| *lsn);
    fork.ok_or_else(|| Error::new("the recovery did not begin a new timeline"))
}

impl Recovery<'_> {
    /// `timeline` defaults to the one that was live at a target time, or else the newest, and `label` to the last backup before the goal.
    pub(crate) fn run(&self, goal: &Goal, timeline: Option<u32>, label: Option<&str>) -> Result<Recovered> {
        let data = &self.destination.data;
        let mut source = self.source(timeline, label)?;
        if let (None, Goal::Target(Target::Time(time))) = (timeline, goal) {
            source = self.as_of(source, *time, label)?;
        }
        let needs_point = || self.stops_at_points && data.join(SHARDED_FILE).exists();
        let target = match goal {
            Goal::Target(target) => *target,
            Goal::Name(name) => {
                // Some drivers fetch WAL only for an existing data directory. The newest backup is usually the one.
                self.provide(&source, Target::End)?;
                if needs_point() || self.stops_at_points && parse_label(name).is_some() {
                    let wanted = Wanted::named(name);
                    let choice = self.search_points(&source, &wanted)?;
                    // A name that no label precedes may be from before the cluster was sharded.
                    if choice.result() != Err(NoPoint::Unlabeled { before: None }) {
                        return self.replay_to(&source, self.require_point(&source, &wanted, &choice)?);
                    }
                }
                Target::Lsn(self.find_restore_point(name, &source.backups, &source.history)?)
            }
        };
        if target == Target::End && label.is_none() {
            self.require_later_wal(&source)?;
        }
        let backup = self.provide(&source, target)?;
        if !needs_point()
            && let Some(recovered) = self.replay(&source, backup, target, self.stops_at_points)?
        {
            return Ok(recovered);
        }
        let wanted = match goal {
            Goal::Target(Target::End) => Wanted::Last,
            Goal::Target(Target::Time(time)) => Wanted::Time(*time),
            Goal::Name(name) => Wanted::named(name),
            Goal::Target(Target::Lsn(_)) => {
                let message =
                    "cannot restore sharded data to a WAL position, since the other groups do not share it";
                return Err(Error::new(message).hint(format!(
                    "Use --target-time, --target-name or no target. {THIS_GROUP_ONLY}"
                )));
            }
        };
        let choice = self.search_points(&source, &wanted)?;
        self.replay_to(&source, self.require_point(&source, &wanted, &choice)?)
    }

    /// Fails if the newest backup carries its own WAL, because the archiver led elsewhere, and the archive ends before it.
    fn require_later_wal(&self, source: &Source) -> Result<()> {
        let backup = plan::choose(&source.backups, &source.history, Target::End).map_err(no_backup)?;
        if !backup.has_wal {
            return Ok(());
        }
        let reaches = |(name, size): (&str, u64)| {
            Segment::parse(name, size).is_some_and(|newest| {
                (newest.timeline, newest.number)
                    >= (backup.timeline, backup.stop_lsn.saturating_sub(1) / size)
            })
        };
        if source
            .newest
            .as_deref()
            .zip(self.store.segment_size()?)
            .is_some_and(reaches)
        {
            return Ok(());
        }
        Err(Error::new(format!(
            "the repository has none of the WAL after its last backup, of {}",
            time::format(backup.finished_at)
        ))
        .hint(format!(
            "The group's archive_command led elsewhere. To do without all later commits, pass --backup {}.",
            backup.label
        )))
    }

    /// Recovers to a restore point of a sharded cluster.
    fn replay_to(&self, source: &Source, point: Point) -> Result<Recovered> {
        let (data, target, name) = (
            &self.destination.data,
            Target::Lsn(point.lsn),
            label(point.millis),
        );
        self.progress.step(&format!("taking restore point {name}"));
        let backup = self.provide(source, target)?;
        isolate(data)?;
        let recovered = self.replay(source, backup, target, false)?;
        let recovered = recovered.ok_or_else(|| Error::new("the recovery ended before its restore point"))?;
        files::write_durably(&data.join(RESTORED_POINT_FILE), format!("{name}\n").as_bytes())?;
        Ok(Recovered {
            point: Some(point),
            ..recovered
        })
    }

    /// Unpacks the backup from which [`Recovery::run`] would restore everything, and replays nothing.
    pub(crate) fn unpack_newest(&self) -> Result<()> {
        self.provide(&self.source(None, None)?, Target::End).map(drop)
    }

    fn source(&self, timeline: Option<u32>, label: Option<&str>) -> Result<Source> {
        let (backups, newest) = (self.candidates(label)?, self.store.newest_segment()?);
        Ok(Source {
            history: timeline::history(self.store, &backups, timeline, newest.as_deref())?,
            suspects: survey::suspects(self.store).unwrap_or_default(),
            backups,
            newest,
            closed_at: None,
            unpacked: RefCell::default(),
        })
    }

    /// Goes back from the newest history to the one that was live at a time, if the group was restored since.
    fn as_of(&self, mut source: Source, time: i64, label: Option<&str>) -> Result<Source> {
        while source.history.timeline > 1 {
            let text = self.store.history(source.history.timeline)?.unwrap_or_default();
            let departure = Departure::last_in(&text);
            let Some(left) =
                departure.filter(|left| time < left.at && left.timeline < source.history.timeline)
            else {
                break;
            };
            source = self.source(Some(left.timeline), label)?;
            source.closed_at = left.end;
        }
        Ok(source)
    }

    /// Chooses the backup for a target, and unpacks it unless the destination has it.
    fn provide<'a>(&self, source: &'a Source, target: Target) -> Result<&'a Backup> {
        let newest = plan::choose(&source.backups, &source.history, target).map_err(no_backup)?;
        let is_trusted =
            |backup: &&Backup| !source.suspects.contains(&backup.label) && target.follows(backup);
        let all = plan::on_history(&source.backups, &source.history).map_err(no_backup)?;
        let backup = all.into_iter().find(is_trusted).unwrap_or(newest);
        if source.unpacked.replace(Some(backup.label.clone())).as_ref() != Some(&backup.label) {
            if !self.is_trial && source.suspects.contains(&newest.label) {
                self.progress
                    .step(&format!("warning: backup {} {}", newest.label, survey::SUSPECT));
            }
            self.unpack(backup)?;
        }
        Ok(backup)
    }

    /// The backup with this label, or all that are whole and sound.
    fn candidates(&self, label: Option<&str>) -> Result<Vec<Backup>> {
        let mut backups = self.store.restorable()?;
        if let Some(label) = label {
            backups.retain(|backup| backup.label == label);
            if backups.is_empty() {
                let message =
                    format!("backup {label} is not in the repository, or its WAL is not in the archive");
                return Err(Error::new(message).hint("\"pg_ha backup list --from\" shows the labels."));
            }
        } else {
            let damaged = survey::damaged(self.store, &backups)?;
            // If none is whole, unpacking one names the file.
            if damaged.len() < backups.len() {
                backups.retain(|backup| !damaged.contains(&backup.label));
                for label in damaged {
                    self.progress.step(&format!(
                        "warning: files of backup {label} are missing or damaged"
                    ));
                }
            }
        }
        let (unsound, sound): (Vec<_>, Vec<_>) =
            backups.into_iter().partition(|it| self.store.is_unsound(it));
        if let Some(label) = label.filter(|_| sound.is_empty()) {
            self.progress
                .step(&format!("warning: backup {label} {}", survey::UNSOUND));
            return Ok(unsound);
        }
        Ok(sound)
    }

    fn unpack(&self, backup: &Backup) -> Result<()> {
        let Destination { data, tablespaces } = self.destination;
        let (label, finished) = (&backup.label, time::format(backup.finished_at));
        self.progress
            .step(&format!("restoring backup {label} of {finished}"));
        files::empty(data)?;
        files::empty(tablespaces)?;
        room::claim(data, 0)?;
        room::claim(tablespaces, 0)?;
        self.store.extract(backup, self.destination, self.progress)?;
        fs::set_permissions(data, std::fs::Permissions::from_mode(0o700))?;
        process::require_major_version(fs::read_to_string(data.join("PG_VERSION"))?.trim().parse()?)?;
        // Without this file the server would take the backup for a crashed server, and open it inconsistent.
        fs::metadata(data.join("backup_label"))?;
        // The server would link the tablespaces to the locations in this file, which may be in use.
        let map = files::if_exists(fs::read(data.join("tablespace_map")))?.unwrap_or_default();
        let map = String::from_utf8_lossy(&map);
        let mapped = map
            .lines()
            .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()));
        let own = [fs::canonicalize(data).ok(), fs::canonicalize(tablespaces).ok()];
        let is_own = |path: &Path| own.iter().flatten().any(|own| path.starts_with(own));
        for oid in files::names(&data.join("pg_tblspc"))?.into_iter().chain(mapped) {
            let location = fs::canonicalize(data.join("pg_tblspc").join(&oid));
            if !location.is_ok_and(|location| is_own(&location)) {
                let message = format!(
                    "tablespace {oid} was not restored below \"{}\"",
                    tablespaces.display()
                );
                return Err(Error::new(message));
            }
        }
        // A tool may restore the link to the volume on which the original has its WAL.
        let wal = data.join("pg_wal");
        if wal.is_symlink() && !fs::canonicalize(&wal).is_ok_and(|target| is_own(&target)) {
            files::remove(&wal)?;
            files::create_private(&wal)?;
        }
        for name in files::names(data)?
            .iter()
            .filter(|name| files::is_of_postgres(name))
        {
            let target = fs::canonicalize(data.join(name));
            if let Some(target) = target.ok().filter(|target| target.is_dir() && !is_own(target)) {
                let message = format!("\"{name}\" was restored as a link to \"{}\"", target.display());
                return Err(Error::new(message).hint("Make the backup tool restore it as a directory."));
            }
        }
        for name in [
            "tablespace_map",
            "standby.signal",
            "postmaster.pid",
            "backup_manifest",
            // The original may itself have been restored.
            RESTORED_POINT_FILE,
        ] {
            files::remove(&data.join(name))?;
        }
        config_files::install(data)
    }

    /// The position of a restore point. Reads the WAL after the newest backup first, and then further back.
    fn find_restore_point(&self, name: &str, backups: &[Backup], history: &History) -> Result<u64> {
        self.progress
            .step(&format!("looking for restore point \"{name}\""));
        let size = Control::read(&self.destination.data)?.segment_size;
        let private = Temporary::new()?;
        let path = private.path().join("segment");
        let (mut last, mut ends) = (u64::MAX, Vec::new());
        for backup in plan::on_history(backups, history).map_err(no_backup)? {
            let mut scanner = Scanner::default();
            for number in backup.stop_lsn / size..=last {
                process::check_interrupt()?;
                let segment = history.segment(number, size).name(size);
                self.progress.update(|| format!("reading WAL segment {segment}"));
                if !self.store.fetch(&self.destination.data, &segment, &path)? {
                    ends.push(segment);
                    break;
                }
                let records = scanner.feed(&fs::read(&path)?);
                let is_wanted = |(lsn, record): &&(u64, Record)| {
                    *lsn >= backup.stop_lsn
                        && matches!(record, Record::RestorePoint { name: found, .. } if found == name.as_bytes())
                };
                if let Some((lsn, _)) = records.iter().find(is_wanted) {
                    return Ok(*lsn);
                }
            }
            last = backup.stop_lsn / size;
        }
        Err(Error::new(format!(
            "restore point \"{name}\" is not in the archived WAL after the oldest backup"
        ))
        .hint(format!(
            "Check the name. The archive ends before segment {}.",
            ends.join(", and before ")
        )))
    }

    /// None if `avoids_labels` is set and the WAL before the target has a restore point of a sharded cluster.
    fn replay(
        &self,
        source: &Source,
        backup: &Backup,
        mut target: Target,
        avoids_labels: bool,
    ) -> Result<Option<Recovered>> {
        let Destination { data, tablespaces } = self.destination;
        let history = source.history.clone();
        source.unpacked.take();
        // The WAL may make the data sharded, and a trial runs DDL on them.
        if self.is_trial && server::has_citus(&server::libraries(data)) {
            isolate(data)?;
        }
        let control = Control::read(data)?;
        let (size, private) = (control.segment_size, Temporary::new()?);
        let newest = source
            .newest
            .as_deref()
            .and_then(|name| Segment::parse(name, size));
        let mut journal = Journal {
            segment_size: size,
            start_lsn: backup.start_lsn,
            search: Search::new(target, backup.stop_lsn, size),
            stop_before: None,
            avoids_labels,
            has_label: false,
            is_history_complete: newest.is_some_and(|newest| newest.timeline >= history.timeline),
            history,
            last_segment: backup.has_wal.then(|| backup.stop_lsn.saturating_sub(1) / size),
            last_commit: None,
            upgraded_at: 0,
            returned_at: 0,
            error: None,
        };
        let restore_command = self.restore_command(private.path())?;
        let timeline = match journal.history.past[..] {
            [] => "current".to_owned(),
            _ => journal.history.timeline.to_string(),
        };
        fs::write(data.join("recovery.signal"), "")?;
        let own_settings = successor::prepare(self.successor, data, journal.history.timeline)?;
        self.progress
            .step(&format!("replaying WAL to timeline {}", journal.history.timeline));
        let started = loop {
            let mut settings = vec![
                ("restore_command", restore_command.clone()),
                ("recovery_target_timeline", timeline.clone()),
                // The server would flush each file in turn, again at each checkpoint, and each WAL segment too.
                ("fsync", "off".to_owned()),
            ];
            settings.extend(own_settings.iter().cloned());
            let at = |lsn| ("recovery_target_lsn", Lsn(lsn).to_string());
            match (journal.stop_before, target) {
                (Some(lsn), _) => settings.extend([at(lsn), ("recovery_target_inclusive", "off".to_owned())]),
                (None, Target::Time(time)) => settings.push(("recovery_target_time", time::format(time))),
                (None, Target::Lsn(lsn)) => settings.push(at(lsn)),
                (None, Target::End) => {}
            }
            journal.save(private.path())?;
            let started = Server::start(data, Some(tablespaces), self.log, &control, &settings, || {
                let describe = || Journal::load(private.path()).map(|journal| journal.describe(newest));
                self.progress.update(|| describe().unwrap_or_default());
            });
            let spool = private.path().join(fetch::SPOOL);
            self.store.end_fetching(&spool);
            files::remove(&spool)?;
            journal = Journal::load(private.path())?;
            process::check_interrupt()?;
            if journal.has_label {
                return Ok(None);
            }
            // A server reads its target only when it starts. It goes on from its last restartpoint.
            match journal.search.stop {
                Some(Stop::Before(lsn)) if journal.stop_before.is_none() => {
                    (journal.stop_before, journal.error) = (Some(lsn), None);
                }
                None if source.closed_at.is_some()
                    && matches!(target, Target::Time(_))
                    && has_missed_target(&started) =>
                {
                    target = Target::End;
                }
                _ => break started,
            }
        };
        if let Some(error) = journal.error.take() {
            return Err(error);
        }
        let server = match started {
            Ok(server) => server,
            Err(error) => return Err(self.explain(error, &journal, newest)),
        };
        let lsn = end_of_replay(data)?;
        // With a target the server fails by itself if it ends early. Without one it takes any gap for the end.
        if target == Target::End {
            self.require_no_gap(&journal, newest)?;
            if journal.last_commit.is_some_and(|(commit, _)| commit >= lsn) || source.closed_at > Some(lsn) {
                return Err(
                    Error::new(format!("the WAL is damaged at {}: replay ended there", Lsn(lsn)))
                        .hint("To restore what comes before, pass an earlier target."),
                );
            }
        }
        Ok(Some(Recovered {
            server,
            lsn,
            first_xid: control.next_xid,
            point: None,
            ends_at_upgrade: target == Target::End && journal.upgraded_at > journal.returned_at,
        }))
    }

    /// `private` is the directory of the [`Journal`].
    fn restore_command(&self, private: &Path) -> Result<String> {
        Ok(format!(
            "{} wal-fetch {} %f %p --recovery {}",
            config::command_word(&std::env::current_exe()?.to_string_lossy()),
            self.repository.reading_words(),
            config::command_word(&private.to_string_lossy()),
        ))
    }

    /// Whether the archive has WAL behind segment `next`, which it lacks.
    fn archive_goes_on(
        &self,
        history: &History,
        size: u64,
        next: u64,
        newest: Option<Segment>,
    ) -> Result<bool> {
        if let Some(newest) = newest.filter(|newest| history.reads(*newest, size)) {
            return Ok(newest.number >= next);
        }
        let private = Temporary::new()?;
        for number in next + 1..=next + LOOKAHEAD {
            let (name, path) = (
                history.segment(number, size).name(size),
                private.path().join("segment"),
            );
            if self.store.fetch(&self.destination.data, &name, &path)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails if the archive goes on after the first segment that the recovery did not get.
    fn require_no_gap(&self, journal: &Journal, newest: Option<Segment>) -> Result<()> {
        let (history, size, next) = (&journal.history, journal.segment_size, journal.next_segment());
        if !self.archive_goes_on(history, size, next, newest)? {
            return Ok(());
        }
        let name = history.segment(next, size).name(size);
        let hint = match journal.last_commit {
            Some((_, time)) => format!(
                "This backup can be restored to a time before {}.",
                time::format(time)
            ),
            None => "Restore another backup with --backup.".to_owned(),
        };
        let message =
            format!("WAL segment {name} is missing from the archive, or the one before it is damaged");
        Err(Error::new(message).hint(hint))
    }

    /// The reason why the server has failed, in terms of the archive if it ran out of WAL.
    fn explain(&self, error: Error, journal: &Journal, newest: Option<Segment>) -> Error {
        let ran_out = [TARGET_MISSED, "before end of online backup", "checkpoint record"];
        if !ran_out.iter().any(|words| error.message.contains(words)) {
            return error;
        }
        if let Err(gap) = self.require_no_gap(journal, newest) {
            return gap;
        }
        let next = journal
            .history
            .segment(journal.next_segment(), journal.segment_size);
        let name = next.name(journal.segment_size);
        if !error.message.contains(ran_out[0]) {
            return Error::new(format!(
                "WAL segment {name}, which the backup needs, is missing from the archive"
            ));
        }
        let last = journal.last_commit.map_or_else(String::new, |(lsn, time)| {
            format!(
                "; its last commit is of {} (LSN {})",
                time::format(time),
                Lsn(lsn)
            )
        });
        Error::new(format!(
            "the recovery target is past the end of the archive, which lacks segment {name}{last}"
        ))
        .hint("If the original still runs, commit something there, call pg_switch_wal(), and try again. Otherwise choose \
             an earlier target, or none to restore everything that is archived.")
    }
}
