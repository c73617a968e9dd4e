//! The backup worker. It runs on every member with data while backups are configured, and runs the jobs that are
//! assigned to its member. On the primary it is also the [coordinator] and the [`Auditor`].

use std::path::PathBuf;
use std::time::{Duration, Instant};

use pg_ha_backup_policy::config::{Config, SAVED_CONFIGURATION};
use pg_ha_backup_policy::job::{Action, Message, Outcome};
use pg_ha_backup_policy::plan::Backup;
use pg_ha_backup_policy::registry::coordinator::{self, Facts};
use pg_ha_backup_policy::registry::{Job, Mark, Record, State, Task, known_since, newest_good, unusable};
use pg_ha_backup_policy::succession::{RETURN_MARK, UPGRADE_MARK};
use pg_ha_model::{Lsn, Millis};
use serde_json::json;

use super::archive::{self, Lead, Position};
use super::auditor::Auditor;
use super::awaited::Starter;
use super::document::DocumentWatch;
use super::group_restore;
use super::program::{LocalNode, Run};
use super::registry::{self, Registry};
use crate::group::backup_launcher::LOCK;
use crate::group::scrub::{self, comparison};
use crate::group::{clients, membership};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::{identity, state_dir};
use crate::pg::error::{LastLogged, SqlResult};
use crate::pg::wal::files::archiver;
use crate::pg::{self, bgworker, encoding, latch, server, spi, wal};
use crate::shmem::{self, fence};

const IDLE_INTERVAL: Duration = Duration::from_millis(500);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// Progress is a group entry, whose every change is flushed on all members.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Between two searches of archived segments for their last commit.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// A standby whose replay is further behind takes no job. That includes a delayed standby.
const MAX_REPLAY_LAG: Millis = Millis(30_000);
/// How long a new backup waits for the comparison of this member's files with another's.
const COMPARISON_TIMEOUT: Millis = Millis(120_000);

/// The job that runs on this member.
struct Active {
    job: Job,
    run: Option<Run>,
    /// A new backup that waits for that comparison, and since when.
    unchecked: Option<(Backup, i64)>,
    /// Kept until the group has stored it.
    outcome: Option<Outcome>,
    reported: Instant,
}

struct Worker {
    name: String,
    active: Option<Active>,
    /// Runs only while no job does: a process has one child at a time.
    auditor: Auditor,
    document: DocumentWatch,
    /// The first segment that was not searched for commits, and when the last search was.
    searched: (u64, Instant),
    /// The same for the repositories that are ahead of others.
    searched_ahead: (u64, Instant),
    /// Whether the WAL says that the group's clients have moved to another.
    has_marked_move: bool,
}

pub(crate) fn run() {
    // The controller takes the lock for a moment, to see whether a worker runs.
    let (Ok(_only_worker), Ok(Some(identity))) =
        (state_dir::lock(LOCK, Duration::from_secs(1)), identity::on_disk())
    else {
        return;
    };
    bgworker::connect(identity.database_oid);
    // Left by a job that was killed.
    for path in [
        scratch_directory(),
        server::data_directory().join(SAVED_CONFIGURATION),
    ] {
        let _usually_absent = std::fs::remove_dir_all(path);
    }
    let mut worker = Worker {
        name: identity.node_name,
        active: None,
        auditor: Auditor::default(),
        document: DocumentWatch::default(),
        searched: (0, Instant::now()),
        searched_ahead: (0, Instant::now()),
        has_marked_move: false,
    };
    let mut errors = LastLogged::default();
    let mut starter = Starter::default();
    loop {
        bgworker::handle_interrupts(0);
        let are_due = worker.active.is_none() && starter.step();
        let registry = Registry::load();
        let Some(config) = &registry.config else {
            if !are_due {
                return;
            }
            latch::wait(BUSY_INTERVAL);
            continue;
        };
        match worker.step(config, &registry) {
            Ok(()) => errors.clear(),
            Err(report) => {
                errors.log("pg_ha backup", report);
                latch::wait(Duration::from_secs(1));
            }
        }
        latch::wait(if registry.queue.jobs.is_empty() {
            IDLE_INTERVAL
        } else {
            BUSY_INTERVAL
        });
    }
}

/// Where a verification restores, and a backup is staged. The directory is this member's alone, and is removed afterwards.
fn scratch_directory() -> PathBuf {
    match guc::backup_verify_directory() {
        Some(directory) => {
            let uid = identity::on_disk()
                .ok()
                .flatten()
                .map(|identity| identity.node_uid);
            PathBuf::from(encoding::os_string(&directory))
                .join(format!("pg_ha_verify_{}", uid.unwrap_or_default()))
        }
        None => state_dir::directory().join("verify"),
    }
}

impl Worker {
    fn step(&mut self, config: &Config, registry: &Registry) -> SqlResult<()> {
        self.run_job(config, registry)?;
        let position = archive::position();
        let lead = position.lead(&config.repository);
        let lead = lead.as_ref();
        search_commits(&mut self.searched, &position, None)?;
        if lead.is_some() {
            search_commits(&mut self.searched_ahead, &position, lead)?;
        }
        let may_commit = shmem::area().is_some_and(|area| fence::closed(&area.fence).is_none());
        if !may_commit || server::in_recovery() {
            self.auditor.cancel();
            return Ok(());
        }
        let has_moved = clients::stored().moved.is_some();
        if has_moved != self.has_marked_move {
            restore_point(if has_moved { UPGRADE_MARK } else { RETURN_MARK })?;
            switch_wal()?;
            self.has_marked_move = has_moved;
        }
        group_restore::mark_if_wanted(|| mark(position.history.timeline))?;
        // Its failure must not keep backups from being taken.
        let has_changed = self.document.step();
        if matches!(has_changed, Ok(true)) {
            self.auditor.repeat();
        }
        if self.active.is_none() {
            self.auditor
                .step(config, registry, |repo| position.next_in(lead, repo))?;
        }
        self.coordinate(config, registry, position, lead)?;
        has_changed.map(drop)
    }

    /// Starts, follows or ends the job that is assigned to this member.
    fn run_job(&mut self, config: &Config, registry: &Registry) -> SqlResult<()> {
        let is_mine = |job: &&Job| {
            job.outcome.is_none() && job.runner.as_ref().is_some_and(|(name, _)| *name == self.name)
        };
        // A member of a stale generation still has the queue of its time.
        let is_stale = || matches!(membership::load(), Ok(Some(own)) if own.left_behind.is_some());
        let assigned = registry
            .queue
            .jobs
            .first()
            .filter(is_mine)
            .filter(|_| !is_stale());
        self.active
            .take_if(|active| assigned.is_none_or(|job| !job.continues(&active.job)));
        let Some(job) = assigned else { return Ok(()) };
        // A new standby may not have replayed its own row of the node catalog yet.
        if self.active.is_none() && server::in_recovery() && bgworker::read(LocalNode::read).is_err() {
            return Ok(());
        }
        self.auditor.cancel();
        let active = self.active.get_or_insert_with(|| start(config, registry, job));
        let mut progress = job.progress.clone().or_else(|| Some("starting".to_owned()));
        match active.run.as_mut().and_then(Run::poll) {
            Some(Message::Done(Outcome::Copied(backup))) => {
                (active.run, active.unchecked) = (None, Some((backup, pg::now())));
            }
            Some(Message::Done(outcome)) => (active.run, active.outcome) = (None, Some(outcome)),
            Some(Message::Progress(text)) if active.reported.elapsed() >= PROGRESS_INTERVAL => {
                (progress, active.reported) = (Some(text), Instant::now());
            }
            _ => {}
        }
        active.check_copy(config);
        // The signal that shuts this server down also ends the program. That is no failure of the job.
        bgworker::handle_interrupts(0);
        registry::update_queue(|_, queue| {
            if let Some(stored) = queue.jobs.first_mut().filter(|stored| stored.continues(job)) {
                (stored.progress, stored.outcome) = (progress.clone(), active.outcome.clone());
            }
            Ok(())
        })
    }

    fn coordinate(
        &self,
        config: &Config,
        registry: &Registry,
        position: Position,
        lead: Option<&Lead>,
    ) -> SqlResult<()> {
        let (healthy, reachable) = standbys();
        let is_waiting =
            (registry.queue.jobs.iter()).any(|job| job.mark.is_some() || job.task == Task::Expire);
        let next = (registry.queue.jobs.first()).and_then(|job| position.next_in(lead, job.repo));
        let facts = Facts {
            now: super::now(),
            primary: self.name.clone(),
            healthy,
            reachable,
            archived: next.unwrap_or(0) * wal::segment_size(),
            archive_error: if is_waiting {
                bgworker::read(archive::last_error)?
            } else {
                None
            },
            archives_here: archive::feeds(&config.repository),
            has_gap: position.gaps > 0,
            history: position.history,
            audits: registry.audits.clone(),
            restored: registry.restored,
        };
        let mut step = coordinator::step(config, &registry.queue, &registry.records, &facts);
        if let Some(job) = step.queue.jobs.first_mut().filter(|_| step.mark) {
            // A restore sees only the WAL after its backup.
            if self.has_marked_move {
                restore_point(UPGRADE_MARK)?;
            }
            job.mark = Some(mark(facts.history.timeline)?);
        }
        step.records.iter().try_for_each(registry::store)?;
        if !registry.replace_queue(&step.queue)? {
            return Ok(());
        }
        match (step.ended, step.records.first()) {
            // After a failure it sleeps for a minute, and there may be room now.
            (Some(Task::Expire), _) => archiver::wake(),
            (Some(task), Some(record)) => record_event(config, task, record),
            _ => {}
        }
        Ok(())
    }
}

/// Records the last commit of newly archived segments, unless the last search is recent.
fn search_commits(searched: &mut (u64, Instant), position: &Position, lead: Option<&Lead>) -> SqlResult<()> {
    let (seen, searched_at) = *searched;
    let next = lead.map(|lead| lead.next).or(position.next);
    if let Some(next) = next.filter(|next| *next != seen && searched_at.elapsed() >= COMMIT_INTERVAL) {
        *searched = (next, Instant::now());
        archive::record_last_commit(position, lead, seen)?;
    }
    Ok(())
}

fn start(config: &Config, registry: &Registry, job: &Job) -> Active {
    let records = registry.records_in(job.repo);
    let unusable = unusable(&records);
    let action = match job.task {
        Task::Backup => Action::Backup {
            wal_start: registry.queue.wal_start,
            retention: config.retention,
            unusable,
            known_since: known_since(&records),
            is_full: job.is_full,
            scratch: scratch_directory().to_string_lossy().into_owned(),
        },
        Task::Expire => Action::Expire {
            retention: config.retention,
            unusable,
            known_since: known_since(&records),
            newest_good: Some(newest_good(&records, &registry.audit(job.repo))),
            is_urgent: records.last().is_some_and(|record| record.state == State::Failed)
                || bgworker::read(archive::last_error).is_ok_and(|error| error.is_some()),
        },
        Task::Verify => {
            let backup = registry
                .record(job.backup_id)
                .and_then(|record| record.backup.as_ref());
            Action::Verify {
                label: backup.map(|backup| backup.label.clone()).unwrap_or_default(),
                target: job.mark.map(|mark| (mark.timeline, mark.lsn)),
                scratch: scratch_directory().to_string_lossy().into_owned(),
            }
        }
    };
    let mut active = Active {
        job: job.clone(),
        run: None,
        unchecked: None,
        outcome: None,
        reported: Instant::now(),
    };
    active.perform(config, action);
    active
}

impl Active {
    fn perform(&mut self, config: &Config, action: Action) {
        let repository = config.repository.only(self.job.repo);
        match bgworker::read(LocalNode::read).and_then(|node| Run::start(&repository, &node, action)) {
            Ok(run) => self.run = Some(run),
            Err(report) => self.outcome = Some(Outcome::Prevented(report.message().to_owned())),
        }
    }

    /// A backup of a short file passes every check, and its restore has fewer rows. So a backup counts only if the member
    /// is not found to lack pages afterwards.
    fn check_copy(&mut self, config: &Config) {
        let is_due = |(_, since): &mut (Backup, i64)| {
            comparison::is_newer_than(*since) || pg::now() - *since > COMPARISON_TIMEOUT.micros()
        };
        let Some((backup, _)) = self.unchecked.take_if(is_due) else {
            return;
        };
        match scrub::incomplete_object() {
            Some(object) => self.perform(config, Action::Reject { backup, object }),
            None => self.outcome = Some(Outcome::Copied(backup)),
        }
    }
}

/// The standbys that can take a job, sound ones and then those that no commit waits for first; and those that can go on with one.
fn standbys() -> (Vec<String>, Vec<String>) {
    let Some(group) = shmem::area().map(|area| area.group.read(|group| *group)) else {
        return Default::default();
    };
    let members = group.members.iter().take(group.count as usize);
    let is_primary_sound = (members.clone()).any(|member| member.is_local && member.damaged_pages == 0);
    let mut standbys: Vec<_> = members
        .filter(|member| member.role.as_str() == "standby")
        .collect();
    standbys.sort_by_key(|member| (member.damaged_pages > 0, member.sync_state.as_str() != "async"));
    let (mut healthy, mut reachable) = (Vec::new(), Vec::new());
    for member in standbys {
        let (name, state) = (member.node_name.as_str().to_owned(), member.state.as_str());
        // A backup of a remote region would lag, and would end when the link is cut.
        let is_fit = member.votes && (member.damaged_pages == 0 || !is_primary_sound);
        if is_fit && state == "streaming" && member.replay_lag < MAX_REPLAY_LAG.micros() {
            healthy.push(name.clone());
        }
        if matches!(state, "streaming" | "catching up") {
            reachable.push(name);
        }
    }
    (healthy, reachable)
}

/// Tells a restore whether another group has the later commits.
fn restore_point(name: &str) -> SqlResult<()> {
    bgworker::read(|| spi::execute("SELECT pg_catalog.pg_create_restore_point($1)", &[name.into()])).map(drop)
}

/// Completes the segment, and returns its end.
fn switch_wal() -> SqlResult<Option<Lsn>> {
    let sql = "SELECT pg_catalog.pg_switch_wal()::text";
    let end = bgworker::read(|| spi::write(sql, &[], |row| row.get::<String>(1)))?;
    Ok(end.first().and_then(|end| end.parse().ok()))
}

/// Commits an empty transaction, at which a recovery to any earlier time can stop, and completes its segment.
fn mark(timeline: u32) -> SqlResult<Mark> {
    let lsn = pg::current_wal();
    bgworker::read(|| spi::execute("SELECT pg_catalog.pg_current_xact_id()", &[]))?;
    Ok(Mark {
        timeline,
        lsn,
        end: switch_wal()?.map_or(lsn, |end| end.0),
        at: super::now(),
    })
}

fn record_event(config: &Config, task: Task, record: &Record) {
    let (id, backup) = (record.id, config.describe_backup(record.id, record.repo));
    let (kind, message) = match (task, &record.error) {
        (Task::Expire, _) => return,
        (Task::Backup, None) => (
            "backup_completed",
            format!("{backup} was taken on \"{}\"", record.node),
        ),
        (Task::Backup, Some(error)) => ("backup_failed", format!("{backup} failed: {error}")),
        (Task::Verify, None) => ("backup_verified", format!("{backup} was restored and checked")),
        (Task::Verify, Some(error)) => (
            "backup_verification_failed",
            format!("{backup} failed verification: {error}"),
        ),
    };
    let severity = if record.error.is_some() {
        Severity::Error
    } else {
        Severity::Info
    };
    events::record(kind, severity, &message, json!({"backup_id": id}));
}
