//! The work of `pg_ha restore --group` on the repository and on the restored copy. The copy lies in the data directory of a
//! running member, which installs it once it is ready.

pub(super) mod founder;
mod present;
mod tablespaces;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fs_err as fs;
use pg_ha_backup_policy::config::Repository;
use pg_ha_backup_policy::group_restore::{
    COPY, Choice, DIRECTORY, Departure, Position, Prepared, Present, READY_FILE, Readiness, Task, Work,
};
use pg_ha_backup_policy::objects;
use pg_ha_backup_policy::plan::{self, Target};
use pg_ha_backup_policy::wal::{self, History, Segment};
use pg_ha_model::Lsn;
use pg_ha_model::wal::RESERVED_HISTORY;
use serde_json::{Value, json};

use super::{check_databases, parse_time, rows};
use crate::error::{Context, Error, Result};
use crate::progress::Progress;
use crate::recovery::server::{Control, Server};
use crate::recovery::successor::Successor;
use crate::recovery::{Goal, Recovery};
use crate::store::{Destination, Store};
use crate::survey::{self, Archive};
use crate::{choice, driver, files, process, room, timeline};

/// The copy's timeline is this far beyond the group's, which may fail over while the copy is restored.
const MARGIN: u32 = 8;
const WAL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The member, and its group's repository.
struct Site {
    data: PathBuf,
    copy: PathBuf,
    repository: Option<Repository>,
}

/// Runs the task in a file, and prints its answer or its error as JSON.
pub(crate) fn run(path: &Path) -> Result<()> {
    let task: Task = serde_json::from_slice(&fs::read(path)?)?;
    process::catch_signals()?;
    let data = PathBuf::from(task.data_directory);
    let site = Site {
        copy: data.join(COPY),
        data,
        repository: task.repository,
    };
    let answer: Result<Value> = match task.work {
        Work::AwaitWal {
            end,
            seconds,
            is_thorough,
        } => site.await_wal(end, seconds, is_thorough).map(Value::from),
        Work::Prepare {
            choice,
            last_timeline,
            present,
        } => {
            let prepared = site.prepare(&choice, last_timeline, &present);
            room::release().and(prepared).map(|prepared| json!(prepared))
        }
        Work::Update(present) => site.update(&present).map(Value::from),
        Work::Complete { timeline, departure } => site.complete(timeline, departure).map(Value::from),
        Work::Discard => site.discard().map(Value::from),
    };
    println!("{}", serde_json::to_string(&answer)?);
    Ok(())
}

fn goal(choice: &Choice) -> Result<Goal> {
    if let Some(text) = &choice.target_time {
        let time = parse_time(text).map_err(|why| Error::new(format!("invalid time \"{text}\": {why}")))?;
        if time > process::now() {
            return Err(
                Error::new(format!("the recovery target \"{text}\" is in the future"))
                    .hint("Check the time zone."),
            );
        }
        Ok(Goal::Target(Target::Time(time)))
    } else if let Some(text) = &choice.target_lsn {
        let lsn: Lsn = text
            .parse()
            .context(|| format!("invalid WAL position \"{text}\""))?;
        Ok(Goal::Target(Target::Lsn(lsn.0)))
    } else {
        Ok((choice.target_name.clone()).map_or(Goal::Target(Target::End), Goal::Name))
    }
}

/// The last timeline from `first` on up to which the archive has all history files.
fn last_archived_timeline(store: &dyn Store, first: u32) -> Result<u32> {
    let mut last = first;
    while store.history(last + 1)?.is_some() {
        last += 1;
    }
    Ok(last)
}

/// Gives a restored server the history file of every timeline before its own. A standby asks its primary for each.
fn fill_histories(store: &dyn Store, data: &Path, own: &History) -> Result<()> {
    let directory = data.join("pg_wal");
    for number in 2..own.timeline {
        let name = wal::history_name(number);
        if !directory.join(&name).exists() {
            let is_ancestor = own.past.iter().any(|(past, _)| *past == number);
            let archived = if is_ancestor { store.history(number)? } else { None };
            let text = archived.as_deref().unwrap_or(RESERVED_HISTORY);
            fs::write(directory.join(&name), text)?;
        }
        fs::write(directory.join(format!("archive_status/{name}.done")), "")?;
    }
    Ok(())
}

/// The history of a server that has just left recovery.
fn own_history(data: &Path) -> Result<History> {
    let directory = data.join("pg_wal");
    let names = files::names(&directory)?;
    let name = names.iter().rfind(|name| name.ends_with(".history"));
    let (name, timeline) = name
        .and_then(|name| Some((name, wal::timeline_of(name)?)))
        .ok_or_else(|| Error::new("the recovery did not begin a new timeline"))?;
    Ok(History::parse(timeline, &read_text(&directory.join(name))?))
}

/// The name of a restore point in a history file may be in any encoding.
fn read_text(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}

/// The most room that unpacking this backup, or else any, needs beside its result.
fn scratch_bytes(store: &dyn Store, label: Option<&str>) -> Result<u64> {
    let mut backups = store.list()?;
    backups.retain(|backup| label.is_none_or(|label| label == backup.label));
    let sizes = backups
        .iter()
        .filter_map(|backup| store.scratch_bytes(&backup.label).ok());
    Ok(sizes.max().unwrap_or(0))
}

impl Site {
    fn store(&self) -> Result<Option<Box<dyn Store>>> {
        self.repository.as_ref().map(driver::open).transpose()
    }

    fn log(&self) -> PathBuf {
        files::with_suffix(&self.copy, ".log")
    }

    fn await_wal(
        &self,
        (timeline, lsn): Position,
        seconds: u64,
        is_thorough: bool,
    ) -> Result<Option<String>> {
        let store = self
            .store()?
            .ok_or_else(|| Error::new("backups are not configured"))?;
        let size = Control::read(&self.data)?.segment_size;
        let number = lsn.saturating_sub(1) / size;
        let name = Segment { timeline, number }.name(size);
        let private = files::Temporary::new()?;
        let started = Instant::now();
        while !store.fetch(&self.data, &name, &private.path().join("segment"))? {
            process::check_interrupt()?;
            if started.elapsed().as_secs() >= seconds {
                return Ok(Some(name));
            }
            std::thread::sleep(WAL_POLL_INTERVAL.max(started.elapsed() / 10));
        }
        if !is_thorough {
            return Ok(None);
        }
        let mut backups = store.restorable()?;
        backups.retain(|backup| !store.is_unsound(backup));
        let history = timeline::history(&*store, &backups, Some(timeline), None)?;
        let newest = plan::choose(&backups, &history, Target::End).map_err(timeline::no_backup)?;
        let archive = Archive {
            history: &history,
            segment_size: size,
            end: number + 1,
            data: &self.data,
        };
        Ok(survey::run(&*store, std::slice::from_ref(newest), Some(&archive))?.absent_wal)
    }

    /// The repository that the backup comes from.
    fn source(&self, choice: &Choice, target: Target) -> Result<Repository> {
        let repo = choice.repo.as_deref().map(driver::parse_repo).transpose();
        let repo = repo.map_err(Error::new)?;
        let location = match (&choice.from, &self.repository) {
            (from, Some(own)) if from.as_ref().is_none_or(|from| *from == own.location) => Repository {
                repo,
                key_file: choice.key_file.clone().or_else(|| own.key_file.clone()),
                ..own.clone()
            },
            (Some(from), _) => driver::recognize(from, choice.driver, repo, choice.key_file.as_deref())?,
            (None, _) => {
                return Err(Error::new("the group has no backups").hint("Name a location with --from."));
            }
        };
        let found = choice::choose(location, target, choice.backup.as_deref())?;
        if target == Target::End && choice.target_name.is_none() {
            found.require_newest()?;
        }
        Ok(found.repository)
    }

    fn prepare(&self, choice: &Choice, last_timeline: u32, present: &Present) -> Result<Prepared> {
        let goal = goal(choice)?;
        let target = match goal {
            Goal::Target(target) => target,
            Goal::Name(_) => Target::End,
        };
        let followed = choice.target_timeline.as_deref().map(str::parse).transpose();
        let followed = followed.context(|| "invalid timeline".to_owned())?;
        let repository = self.source(choice, target)?;
        let store = driver::open(&repository)?;
        let successor = Successor {
            timeline: last_archived_timeline(&*store, last_timeline)? + MARGIN,
            settings: present::settings(present),
        };
        self.discard()?;
        files::ensure_directory(&self.data.join(DIRECTORY))?;
        files::create_private(&self.copy)?;
        let size = files::data_size(&self.data);
        let extra = scratch_bytes(&*store, choice.backup.as_deref())?;
        room::claim(&self.copy, size + size / 10 + extra)?;
        let destination = Destination {
            data: self.copy.clone(),
            tablespaces: tablespaces::unpacked(&self.copy),
        };
        let progress = Progress::new(false);
        let recovery = Recovery {
            repository: &repository,
            store: &*store,
            destination: &destination,
            log: &self.log(),
            is_trial: false,
            stops_at_points: false,
            progress: &progress,
            successor: Some(&successor),
        };
        self.recover(&recovery, &goal, followed, choice, present)
    }

    fn recover(
        &self,
        recovery: &Recovery<'_>,
        goal: &Goal,
        followed: Option<u32>,
        choice: &Choice,
        present: &Present,
    ) -> Result<Prepared> {
        const DISABLE: &str =
            "UPDATE pg_subscription SET subenabled = false WHERE subenabled RETURNING subname";
        let recovered = recovery.run(goal, followed, choice.backup.as_deref())?;
        let server = recovered.server;
        let last_transaction = server.last_transaction();
        present::require_same_group(&server, &self.copy, present)?;
        let is_time = choice.target_time.is_some();
        check_databases(&server, recovered.first_xid, is_time, recovery.progress)?;
        super::update_catalogs(&server, recovery.progress)?;
        present::write(&server, present)?;
        let subscriptions = rows(&server.query("template1", DISABLE)?);
        let objects = objects::read("template1", |database, sql| {
            server.query(database, sql).map(|text| rows(&text))
        })?;
        server.stop()?;
        self.trim_wal(recovered.lsn)?;
        let history = own_history(&self.copy)?;
        fill_histories(recovery.store, &self.copy, &history)?;
        tablespaces::move_home(&self.copy, &self.data)?;
        files::sync_tree(&self.copy)?;
        Ok(Prepared {
            timeline: history.timeline,
            lsn: recovered.lsn,
            last_transaction,
            subscriptions,
            sizes: files::sizes(&self.copy),
            objects,
        })
    }

    /// Removes the copy's segments before its fork, if they would have to move to the volume of the member's WAL. The archive
    /// has them.
    fn trim_wal(&self, fork: u64) -> Result<()> {
        let directory = self.copy.join("pg_wal");
        if room::device(&directory) == room::device(&self.data.join("pg_wal")) {
            return Ok(());
        }
        let size = Control::read(&self.copy)?.segment_size;
        for name in files::names(&directory)? {
            if Segment::parse(&name, size).is_some_and(|old| old.number < fork.saturating_sub(1) / size) {
                files::remove(&directory.join(&name))?;
                files::remove(&directory.join(format!("archive_status/{name}.done")))?;
            }
        }
        Ok(())
    }

    fn update(&self, present: &Present) -> Result<()> {
        let control = Control::read(&self.copy)?;
        let server = Server::start(
            &self.copy,
            None,
            &self.log(),
            &control,
            &present::settings(present),
            || (),
        )?;
        present::write(&server, present)?;
        server.stop()
    }

    fn complete(&self, timeline: u32, departure: Departure) -> Result<()> {
        let path = self.copy.join("pg_wal").join(wal::history_name(timeline));
        let text = read_text(&path)?;
        let fork = History::parse(timeline, &text).past.pop();
        let (parent, lsn) = fork.ok_or_else(|| Error::new("the restored copy has no history"))?;
        // The owner may have given the archive up.
        let archived = |store: Box<dyn Store>| last_archived_timeline(&*store, departure.timeline).ok();
        let archived_history = (self.store().ok().flatten().and_then(archived)).unwrap_or(departure.timeline);
        if archived_history >= timeline {
            return Err(
                Error::new(format!("the archive has got timeline {timeline} meanwhile")).hint(
                    "Check that no server outside the group archives there, and run the command again.",
                ),
            );
        }
        files::write_durably(&path, departure.added_to(&text).as_bytes())?;
        let readiness = Readiness {
            timeline,
            fork: (parent, lsn / Control::read(&self.copy)?.segment_size),
            archived_history,
        };
        files::remove(&self.log())?;
        files::write_durably(&self.copy.join(READY_FILE), &serde_json::to_vec(&readiness)?)
    }

    fn discard(&self) -> Result<()> {
        files::remove(&self.copy.join(READY_FILE))?;
        tablespaces::discard(&self.copy)?;
        files::remove(&self.log())?;
        files::remove(&self.copy)?;
        let _has_former_data = fs::remove_dir(self.data.join(DIRECTORY));
        Ok(())
    }
}
