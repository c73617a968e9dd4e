//! What a session can ask of the backups. Each request changes the group's registry; the backup workers do the rest.

use std::time::{Duration, Instant};

use pg_ha_backup_policy::config::{self, Config, DISCARD_COMMAND, Driver, Repository};
use pg_ha_backup_policy::job::{Action, Message, Outcome, OwnWal};
use pg_ha_backup_policy::registry::coordinator::job_order;
use pg_ha_backup_policy::registry::{MAX_JOBS, Queue, Record, State, Task};
use pg_ha_backup_policy::schedule::Schedule;
use serde_json::json;

use super::keys;
use super::program::{LocalNode, Run};
use super::registry::{self, Registry};
use crate::backup;
use crate::group::parameters;
use crate::node::entries;
use crate::node::events::{self, Severity};
use crate::node::local::{reject_in_recovery, require_local_node};
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::wal::files::archiver;
use crate::pg::{self, latch, server, spi, wal};

const MAX_LOCATION_BYTES: usize = 512;
const MAX_SCHEDULE_BYTES: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The default of the arguments for which NULL means that there is none.
pub(crate) const UNCHANGED: &str = "unchanged";
const FIRST_SCHEDULE: &str = "@daily";
const FIRST_VERIFY_SCHEDULE: &str = "@weekly";
const FIRST_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The arguments of `ha.backup_configure`. An omitted schedule or key file is [`UNCHANGED`], and any other omitted one `None`.
pub(crate) struct NewConfig {
    pub(crate) driver: Option<String>,
    pub(crate) location: Option<String>,
    pub(crate) schedule: Option<String>,
    pub(crate) retention: Option<Duration>,
    pub(crate) verify_schedule: Option<String>,
    pub(crate) key_file: Option<String>,
}

fn invalid(message: impl Into<String>) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, message.into())
}

fn not_ready(message: impl Into<String>) -> Report {
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message.into())
}

fn micros(length: Duration) -> i64 {
    i64::try_from(length.as_micros()).unwrap_or(i64::MAX)
}

/// The schedule that follows from an argument, if `present` is the one so far.
fn new_schedule(argument: &str, given: Option<String>, present: Option<&str>) -> SqlResult<Option<String>> {
    if given.as_deref() == Some(UNCHANGED) {
        return Ok(present.map(str::to_owned));
    }
    validate_schedule(argument, given.as_deref()).map(|()| given)
}

pub(crate) fn validate_schedule(argument: &str, text: Option<&str>) -> SqlResult<()> {
    let Some(text) = text else { return Ok(()) };
    if text.len() > MAX_SCHEDULE_BYTES {
        return Err(invalid(format!("{argument} is too long"))
            .detail(format!("The limit is {MAX_SCHEDULE_BYTES} bytes."))
            .hint("Use ranges and steps instead of lists."));
    }
    text.parse::<Schedule>().map(drop).map_err(|error| {
        invalid(format!("invalid {argument} \"{text}\""))
            .detail(sentence(&error.to_string()))
            .hint("Use cron syntax in UTC, for example '0 2 * * *' or '@daily'.")
    })
}

pub(crate) fn validate_repository(name: &str, location: String) -> SqlResult<Repository> {
    let driver = Driver::parse(name).ok_or_else(|| {
        invalid(format!("unknown backup driver \"{name}\""))
            .detail("The drivers are directory, pgbackrest and command.")
            .hint("Use directory for storage that all members mount, and pgbackrest for S3.")
    })?;
    // The text is not repeated: a URL may contain a secret.
    let fault = match &location {
        text if text.len() > MAX_LOCATION_BYTES => format!("It is longer than {MAX_LOCATION_BYTES} bytes."),
        text if text.contains(char::is_control) => "It contains a control character.".to_owned(),
        text if driver != Driver::Pgbackrest && !text.starts_with('/') => {
            "It is not an absolute path.".to_owned()
        }
        _ => {
            return Ok(Repository {
                driver,
                location,
                repo: None,
                key_file: None,
            });
        }
    };
    Err(invalid("invalid backup location")
        .detail(fault)
        .hint(match driver {
            Driver::Directory => {
                "Pass a directory that all members share. For S3, use the driver pgbackrest."
            }
            Driver::Pgbackrest => "Pass a stanza, the path of a configuration file, or a directory.",
            Driver::Command => "Pass the path of a program, without arguments.",
        }))
}

/// The key that a new configuration has.
struct NewKey {
    public_key: Option<String>,
    /// The user has passed the argument.
    is_stated: bool,
}

/// Gives the repository its key file. One that is stated is read again, since its first key may be new.
fn choose_key(
    repository: &mut Repository,
    given: Option<String>,
    present: Option<&Config>,
) -> SqlResult<NewKey> {
    let is_stated = given.as_deref() != Some(UNCHANGED);
    repository.key_file = if is_stated {
        given
    } else {
        present.and_then(|it| it.repository.key_file.clone())
    };
    let Some(path) = &repository.key_file else {
        return Ok(NewKey {
            public_key: None,
            is_stated,
        });
    };
    keys::validate(repository.driver, path)?;
    let public_key = match present.filter(|it| !is_stated && it.repository.is_at(repository)) {
        Some(present) => present.public_key.clone(),
        None => Some(keys::agree(repository)?),
    };
    Ok(NewKey {
        public_key,
        is_stated,
    })
}

/// Has the driver check and prepare the location. Returns whether standbys can take backups, and its repositories. `old`
/// is the configuration that has this location already. Without `has_retention`, a new repository must have no backups.
fn initialize(
    repository: &Repository,
    old: Option<&Config>,
    has_retention: bool,
    key: &NewKey,
) -> SqlResult<(bool, Vec<u32>)> {
    let mut node = LocalNode::read()?;
    (node.public_key, node.drops_key) = (key.public_key.clone(), key.is_stated);
    let first = "SELECT timeline FROM ha.history WHERE timeline > 0 ORDER BY epoch LIMIT 1";
    entries::await_controller();
    let first = spi::read_one(first, &[], |row| row.get::<i32>(1))?;
    node.own_wal = Some(OwnWal {
        first_timeline: first.map_or(wal::end().timeline.0, i32::cast_unsigned),
        end: pg::current_wal(),
    });
    node.known_repos = old.map(|old| old.repos.clone()).unwrap_or_default();
    node.has_own_archiver = users_archiver().is_some();
    node.spares_backups = !has_retention;
    let mut run = Run::start(repository, &node, Action::Initialize)?;
    loop {
        match run.poll() {
            Some(Message::Done(Outcome::Initialized {
                on_standby,
                repos,
                warnings,
            })) => {
                // The repository must know of a new key before the group uses it.
                if let Some(warning) = warnings
                    .first()
                    .filter(|_| old.is_some_and(|it| it.public_key != key.public_key))
                {
                    return Err(not_ready(warning.clone()).detail("The backup configuration was not changed.").hint(
                        "The key file must have the former key too, behind the new one. If that is lost, use a new location.",
                    ));
                }
                for warning in &warnings {
                    report!(ERRCODE_WARNING, warning.clone())
                        .detail("The group uses this repository already, so the new configuration applies regardless.")
                        .hint("If the repository is full, a shorter retention frees space. See ha.doctor().")
                        .warn();
                }
                let unchecked = old.filter(|_| !warnings.is_empty());
                return Ok((unchecked.map_or(on_standby, |old| old.on_standby), repos));
            }
            Some(Message::Done(Outcome::Failed { message, hint })) => {
                let report = not_ready(message).detail("The backup configuration was not changed.");
                return Err(report
                    .hint(hint.unwrap_or_else(|| "Correct the location, or its permissions.".to_owned())));
            }
            Some(Message::Done(Outcome::Prevented(message))) => return Err(not_ready(message)),
            Some(Message::Done(other)) => return Err(not_ready(format!("unexpected result {other:?}"))),
            _ => latch::wait(POLL_INTERVAL),
        }
    }
}

fn archive_command() -> String {
    // A session reads its files again only between statements.
    let command = parameters::get("archive_command").or_else(|| server::setting("archive_command"));
    command.unwrap_or_default()
}

fn users_archiver() -> Option<String> {
    let library = server::setting("archive_library").unwrap_or_default();
    config::users_archiver(&archive_command(), &library).map(str::to_owned)
}

fn require_fed(repository: &Repository) -> SqlResult<()> {
    if users_archiver().is_none_or(|archiver| repository.is_fed_by(&archiver)) {
        return Ok(());
    }
    Err(
        not_ready("the server's archiver does not store WAL in the backup location")
            .detail("A restore would lack every commit since the last backup.")
            .hint(repository.feeding_advice()),
    )
}

/// Makes the members archive into the repository, which `is_new` to the group. An archiver of the user's stays.
fn start_archiving(repository: &Repository, is_new: bool) -> SqlResult<()> {
    let wanted = repository.archive_command();
    let must_set = users_archiver().is_none() && archive_command() != wanted;
    if !must_set && !is_new {
        return Ok(());
    }
    // The command refuses to run on a server whose group has no queue.
    record_archive_start(archive_start())?;
    if must_set {
        parameters::set("archive_command", Some(&wanted))?;
    }
    // It has failed until now, if the user has put that command into their own.
    archiver::wake();
    // Else the last commits of a quiet server would wait for a full segment.
    if server::setting("archive_timeout").is_some_and(|timeout| timeout == "0") {
        parameters::set("archive_timeout", Some("1min"))?;
    }
    let start = archive_start();
    // A backup of a standby begins at the last checkpoint, whose WAL must be in this archive.
    spi::execute("CHECKPOINT", &[])?;
    record_archive_start(start)
}

/// The start of the segment that is being written.
fn archive_start() -> u64 {
    pg::current_wal() / wal::segment_size() * wal::segment_size()
}

fn record_archive_start(start: u64) -> SqlResult<()> {
    registry::update_queue(|_, queue| {
        queue.wal_start = start;
        Ok(())
    })
}

/// Turns backups on for the group, or changes their configuration.
pub(crate) fn configure(new: NewConfig) -> SqlResult<()> {
    let present = Registry::load().config;
    let present = present.as_ref();
    let driver = new
        .driver
        .or(present.map(|it| it.repository.driver.name().to_owned()));
    let location = new.location.or(present.map(|it| it.repository.location.clone()));
    let mut repository = validate_repository(
        &driver.ok_or_else(|| Report::null_argument("driver"))?,
        location.ok_or_else(|| Report::null_argument("location"))?,
    )?;
    let schedule = new_schedule(
        "schedule",
        new.schedule,
        present.map_or(Some(FIRST_SCHEDULE), |it| it.schedule.as_deref()),
    )?;
    let verify_schedule = new_schedule(
        "verify_schedule",
        new.verify_schedule,
        present.map_or(Some(FIRST_VERIFY_SCHEDULE), |it| it.verify_schedule.as_deref()),
    )?;
    if new.retention == Some(Duration::ZERO) {
        return Err(invalid("retention must be positive")
            .detail("The value given is zero or negative.")
            .hint("Pass how far back restores must be able to go."));
    }
    reject_in_recovery("configure backups")?;
    require_local_node()?;
    if !archiver::is_enabled() {
        return Err(not_ready("backups require \"archive_mode\" to be on")
            .detail("Without archived WAL a backup cannot be restored to a point in time.")
            .hint("Run SELECT ha.parameter_set('archive_mode', 'on'), and then SELECT ha.restart(). Call this again \
                 when the restart is done."));
    }
    require_fed(&repository)?;
    let key = choose_key(&mut repository, new.key_file, present)?;
    let old = present.filter(|old| old.repository.is_at(&repository));
    let (on_standby, repos) = initialize(&repository, old, new.retention.is_some(), &key)?;
    let present_retention = present.map_or(micros(FIRST_RETENTION), |it| it.retention);
    let config = Config {
        on_standby,
        repos,
        repository,
        schedule,
        verify_schedule,
        retention: new.retention.map_or(present_retention, micros),
        configured_at: backup::now(),
        public_key: key.public_key,
    };
    if old.is_none() {
        registry::clear()?;
    }
    start_archiving(&config.repository, old.is_none())?;
    registry::configure(&config)?;
    backup::awaited::forget()?;
    // The former backups can then expire, and with them the need for their key. A new location's schedule takes the first.
    let has_first = old.is_none() && config.schedule.is_some();
    if old.and_then(|old| old.public_key.as_ref()) != config.public_key.as_ref() && !has_first {
        start(true)?;
    }
    let Repository { driver, location, .. } = &config.repository;
    let message = format!("backups go to \"{location}\" with driver {}", driver.name());
    events::record(
        "backup_configured",
        Severity::Info,
        &message,
        json!({"schedule": config.schedule}),
    );
    Ok(())
}

/// Turns backups off. False if they were not configured.
pub(crate) fn disable() -> SqlResult<bool> {
    reject_in_recovery("disable backups")?;
    let were_awaited = backup::awaited::forget()?;
    if Registry::load().config.is_none() {
        return Ok(were_awaited);
    }
    if users_archiver().is_none() {
        parameters::set("archive_command", Some(DISCARD_COMMAND))?;
    }
    registry::clear()?;
    events::record(
        "backup_disabled",
        Severity::Warning,
        "backups were turned off",
        json!({}),
    );
    Ok(true)
}

fn require_configured(registry: &Registry) -> SqlResult<&Config> {
    match &registry.config {
        Some(config) => Ok(config),
        None => Err(not_ready("backups are not configured")
            .detail("This server's group has no backup location.")
            .hint("Call ha.backup_configure() first.")),
    }
}

fn queue_is_full() -> Report {
    report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "too many backup jobs are waiting")
        .detail(format!("The limit is {MAX_JOBS}."))
        .hint("See their progress in ha.backups.")
}

fn unknown(id: i64) -> Report {
    report!(ERRCODE_UNDEFINED_OBJECT, "backup {id} does not exist")
        .detail("The group has no record of a backup with this id.")
        .hint("See ha.backups.")
}

/// Queues a backup for each repository, and returns the id of the first.
pub(crate) fn start(is_full: bool) -> SqlResult<i64> {
    backup::awaited::await_beginning();
    registry::update_queue(|registry, queue| {
        let repos = job_order(require_configured(registry)?, &registry.audits);
        let request = if is_full {
            Queue::request_full_backup
        } else {
            Queue::request_backup
        };
        request(queue, &repos).ok_or_else(queue_is_full)
    })
}

/// Queues the verification of a backup, by default of each repository's newest completed one. Returns the first id.
pub(crate) fn verify(backup_id: Option<i64>) -> SqlResult<i64> {
    registry::update_queue(|registry, queue| {
        let repos = job_order(require_configured(registry)?, &registry.audits);
        let newest = |repo: u32| {
            let is_wanted = |record: &&Record| record.repo == repo && record.state == State::Completed;
            Some((registry.records.iter().rfind(is_wanted)?.id, repo))
        };
        let backups: Vec<(i64, u32)> = match backup_id.map(|id| (id, registry.record(id))) {
            None => repos.into_iter().filter_map(newest).collect(),
            Some((id, None)) => vec![(id, queue.find(Task::Backup, id).ok_or_else(|| unknown(id))?.repo)],
            Some((id, Some(record))) if record.state == State::Completed => vec![(id, record.repo)],
            Some((id, Some(_))) => {
                let message = format!("cannot verify backup {id} because it has failed or expired");
                return Err(not_ready(message)
                    .detail("Only a completed backup can be restored.")
                    .hint("See ha.backups."));
            }
        };
        if backups.is_empty() {
            return Err(not_ready("there is no completed backup to verify")
                .detail("No row of ha.backups is in the state completed.")
                .hint("Take one: SELECT ha.backup_wait(ha.backup_start())"));
        }
        queue.request_verification(&backups).ok_or_else(queue_is_full)
    })
}

/// Fails if one of the backups of a request has failed, or its verification.
fn require_success(config: &Config, records: &[&Record]) -> SqlResult<()> {
    let failure = records
        .iter()
        .find_map(|record| Some((record, record.error.as_ref()?)));
    let Some((failed, error)) = failure else {
        return Ok(());
    };
    let name = |record: &Record| config.describe_backup(record.id, record.repo);
    let what = if failed.state == State::Failed {
        "failed"
    } else {
        "failed verification"
    };
    let others = records
        .iter()
        .filter(|record| record.id != failed.id)
        .map(|record| {
            let result = if record.error.is_some() {
                "has failed too"
            } else {
                "is not affected"
            };
            sentence(&format!("{} {result}", name(record)))
        });
    let hint = if failed.is_untested {
        "Remove the cause, and run ha.backup_verify() again."
    } else {
        "Remove the cause, and take a new backup with ha.backup_start()."
    };
    Err(not_ready(format!("{} {what}", name(failed)))
        .detail(Vec::from_iter([sentence(error)].into_iter().chain(others)).join(" "))
        .hint(hint))
}

/// Waits until a backup, and those that were requested with it, have no job left. False: the timeout has passed. Fails if
/// one of them or its verification has.
pub(crate) fn wait(id: i64, timeout: Option<Duration>) -> SqlResult<bool> {
    let started = Instant::now();
    loop {
        let registry = Registry::load();
        let config = require_configured(&registry)?;
        let has_ended = |id: &i64| registry.queue.jobs.iter().all(|job| job.backup_id != *id);
        if has_ended(&id) {
            let record = registry.record(id).ok_or_else(|| unknown(id))?;
            if record.companions.iter().all(has_ended) {
                let companions = record.companions.iter().filter_map(|id| registry.record(*id));
                let records = Vec::from_iter([record].into_iter().chain(companions));
                return require_success(config, &records).map(|()| true);
            }
        }
        if timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
            return Ok(false);
        }
        latch::wait(POLL_INTERVAL);
    }
}
