//! The backup configuration of a group, and the shell commands that follow from it.

use serde::{Deserialize, Serialize};

use crate::schedule::Schedule;

/// The key of the group entry that holds the [`Config`].
pub const ENTRY: &str = "backup.config";

/// The program that runs the drivers. It is installed in PostgreSQL's `bindir`.
pub const PROGRAM: &str = "pg_ha_backup";

/// The environment variable in which the postmaster publishes its `bindir`. Members may have different ones, but share
/// the text of `archive_command`.
pub const BINDIR_VARIABLE: &str = "PG_HA_BINDIR";

/// The environment variable with the member's state directory.
pub const STATE_VARIABLE: &str = "PG_HA_STATE_DIRECTORY";

/// The environment variable with the directory below which an isolated server creates the tablespaces of its WAL.
pub const TABLESPACES_VARIABLE: &str = "PG_HA_RECOVERY_TABLESPACES";
/// The environment variable by which that server's library tells its `restore_command` that it does so.
pub const CONFINED_VARIABLE: &str = "PG_HA_RECOVERY_CONFINED";

/// The setting that keeps a restored server from running background workers, at the end of its `postgresql.auto.conf`.
pub const NO_WORKERS: (&str, &str) = ("max_worker_processes", "0");

/// The file in which the program leaves the name of the last file that it could not archive and, on the next line, the
/// reason. PostgreSQL keeps only the name.
pub const ARCHIVE_ERROR_FILE: &str = "archive-error";

/// The file of the state directory in which a member has its group's entries.
pub const ENTRIES_FILE: &str = "entries";

/// The file of the primary's state directory with the group's document, and its copy in a repository that is a directory.
pub const DOCUMENT_FILE: &str = "pg_ha_config.toml";

/// The subdirectory in which a data directory has copies of the outside configuration files, for the time of a backup.
pub const SAVED_CONFIGURATION: &str = "pg_ha_configuration";

/// The `archive_command` after `ha.backup_disable()`. With an empty one the server would keep all WAL.
pub const DISCARD_COMMAND: &str = "true # pg_ha: backups are disabled";

/// The newest version of the layout of the driver `directory`. Version 2 has backups of changed pages, and encryption.
pub const DIRECTORY_FORMAT: u32 = 2;

/// The tool that stores backups and WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// PostgreSQL's own programs.
    Directory,
    /// pgBackRest.
    Pgbackrest,
    /// A program of the user's.
    Command,
}

impl Driver {
    /// Its name in SQL and on command lines.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Driver::Directory => "directory",
            Driver::Pgbackrest => "pgbackrest",
            Driver::Command => "command",
        }
    }

    /// The name of one of its repositories. None if its locations have only one.
    #[must_use]
    pub fn repo_name(self, repo: u32) -> Option<String> {
        (self == Driver::Pgbackrest).then(|| format!("repo{repo}"))
    }

    /// The inverse of [`Driver::name`].
    #[must_use]
    pub fn parse(name: &str) -> Option<Driver> {
        let all = [Driver::Directory, Driver::Pgbackrest, Driver::Command];
        all.into_iter().find(|driver| driver.name() == name)
    }
}

/// The most repositories of one location. Each has its own jobs in the queue.
pub const MAX_REPOS: usize = 4;

/// The number of a location's only repository, and of the one that earlier releases have used. A location of pgBackRest
/// may have others, which are numbered as in its options.
#[must_use]
pub fn first_repo() -> u32 {
    1
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) fn is_first_repo(repo: &u32) -> bool {
    *repo == first_repo()
}

fn only_first_repo() -> Vec<u32> {
    vec![first_repo()]
}

/// Where a group's backups and WAL are stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    pub driver: Driver,
    pub location: String,
    /// One of the location's repositories. None: the location as a whole.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repo: Option<u32>,
    /// The file with the secret keys, if the driver `directory` encrypts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<String>,
}

/// `text` as one word of `archive_command` or `restore_command`, safe from the shell and from the server's `%`.
#[must_use]
pub fn command_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''").replace('%', "%%"))
}

fn invocation(action: &str) -> String {
    format!("\"${BINDIR_VARIABLE}/{PROGRAM}\" {action} ")
}

impl Repository {
    /// One repository of this location.
    #[must_use]
    pub fn only(&self, repo: u32) -> Repository {
        Repository {
            repo: Some(repo),
            ..self.clone()
        }
    }

    /// The driver, the location and any choice of a repository, as words of a command.
    #[must_use]
    pub fn words(&self) -> String {
        let repo = self
            .repo
            .map(|repo| format!(" --repo={repo}"))
            .unwrap_or_default();
        format!("{} {}{repo}", self.driver.name(), command_word(&self.location))
    }

    /// Whether both store in the same place, whatever their keys.
    #[must_use]
    pub fn is_at(&self, other: &Repository) -> bool {
        (self.driver, &self.location) == (other.driver, &other.location)
    }

    /// [`Repository::words`], and the option for the key, which only a command that reads needs.
    #[must_use]
    pub fn reading_words(&self) -> String {
        let key = (self.key_file.as_deref()).map(|path| format!(" --key-file={}", command_word(path)));
        self.words() + &key.unwrap_or_default()
    }

    /// The `archive_command` that stores WAL here.
    #[must_use]
    pub fn archive_command(&self) -> String {
        format!("{}{} %p", invocation("wal-push"), self.words())
    }

    /// The `restore_command` with which a member reads WAL from here.
    #[must_use]
    pub fn restore_command(&self) -> String {
        format!("{}{} %f %p", invocation("wal-fetch"), self.reading_words())
    }

    /// A command like it that finds a file only if every repository of the location has it.
    #[must_use]
    pub fn probe_command(&self) -> String {
        format!("{} --everywhere", self.restore_command())
    }

    /// Whether this `archive_command` stores WAL here. Other tools have their own commands for that, so any command
    /// of the user's is taken to do so.
    #[must_use]
    pub fn is_fed_by(&self, archive_command: &str) -> bool {
        if is_own_command(archive_command) {
            return archive_command == self.archive_command();
        }
        // The user's command may still name an earlier location.
        let location = self.location.trim_end_matches('/');
        let is_location = |word: &str| word.trim_matches(['\'', '"']).trim_end_matches('/') == location;
        let names_location =
            archive_command.contains(&self.words()) || archive_command.split_whitespace().any(is_location);
        self.driver != Driver::Directory || archive_command.contains(PROGRAM) && names_location
    }

    /// What to do about an archiver of the user's that does not store WAL here.
    #[must_use]
    pub fn feeding_advice(&self) -> String {
        format!(
            "Reset archive_command and archive_library. Or keep your command, and put this before it: {} &&",
            self.archive_command()
        )
    }
}

/// The archiver that these settings give a server, unless it has none or pg_ha's.
#[must_use]
pub fn users_archiver<'a>(archive_command: &'a str, archive_library: &'a str) -> Option<&'a str> {
    if !archive_library.is_empty() {
        return Some(archive_library);
    }
    Some(archive_command).filter(|command| !command.is_empty() && !is_own_command(command))
}

/// Whether an `archive_command` is one that pg_ha has set, and may therefore replace.
#[must_use]
pub fn is_own_command(command: &str) -> bool {
    let is_alone = |rest: &str| rest.ends_with("' %p") && !rest.contains(" %p ");
    command == DISCARD_COMMAND
        || command
            .strip_prefix(&invocation("wal-push"))
            .is_some_and(is_alone)
}

/// What `ha.backup_configure` stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    pub repository: Repository,
    /// Whether the driver can back up a standby.
    pub on_standby: bool,
    pub schedule: Option<String>,
    pub verify_schedule: Option<String>,
    /// In microseconds.
    pub retention: i64,
    /// Schedules count from this time.
    pub configured_at: i64,
    /// The location's repositories at that time.
    #[serde(default = "only_first_repo")]
    pub repos: Vec<u32>,
    /// The key to which new files are encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

impl Config {
    /// The name by which messages tell a repository from the others. None if there are no others.
    #[must_use]
    pub fn distinguish(&self, repo: u32) -> Option<String> {
        self.repository
            .driver
            .repo_name(repo)
            .filter(|_| self.repos.len() > 1)
    }

    /// A backup, as messages name it.
    #[must_use]
    pub fn describe_backup(&self, id: i64, repo: u32) -> String {
        let place = self.distinguish(repo).map(|name| format!(" in {name}"));
        format!("backup {id}{}", place.unwrap_or_default())
    }
}

/// A public key for a person. A post-quantum one has two thousand characters.
#[must_use]
pub fn shown_key(public_key: &str) -> String {
    match public_key.get(..62).filter(|start| *start != public_key) {
        Some(start) => format!("{start}…"),
        None => public_key.to_owned(),
    }
}

/// The first time of a schedule after `time`; None without a schedule.
#[must_use]
pub fn next_run(schedule: Option<&str>, time: i64) -> Option<i64> {
    schedule?.parse::<Schedule>().ok()?.next_after(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_for_another_location_does_not_feed_the_repository() {
        let at = |location: &str| Repository {
            driver: Driver::Directory,
            location: location.to_owned(),
            repo: None,
            key_file: None,
        };
        let appended = format!("cp %p /other/%f && {}", at("/b/shop2").archive_command());
        for command in [
            appended.as_str(),
            "/usr/bin/pg_ha_backup wal-push directory /b/shop2/ %p",
        ] {
            assert!(at("/b/shop2").is_fed_by(command), "{command}");
            assert!(!at("/b/shop").is_fed_by(command), "{command}");
        }
    }

    #[test]
    fn a_location_stays_one_word() {
        let repository = Repository {
            driver: Driver::Directory,
            location: "/b/it's 100%p $(x)".to_owned(),
            repo: None,
            key_file: None,
        };
        let command = repository.archive_command();
        assert_eq!(
            command,
            r#""$PG_HA_BINDIR/pg_ha_backup" wal-push directory '/b/it'\''s 100%%p $(x)' %p"#
        );
        assert!(is_own_command(&command) && repository.is_fed_by(&command));
        let extended = format!("{command} && cp %p /other/%f");
        assert!(!is_own_command(&extended) && repository.is_fed_by(&extended));
        assert!(!repository.is_fed_by("cp %p /other/%f") && !repository.is_fed_by(DISCARD_COMMAND));
    }
}
