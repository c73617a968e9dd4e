//! The messages between a server and the program `pg_ha_backup` of the same installation. The server passes a
//! [`Request`] as an argument, and the program prints one [`Message`] per line. Between an upgrade of the files and the
//! restart, the server is of `Release::PREVIOUS`, so later fields have defaults.

use serde::{Deserialize, Serialize};

use crate::config::Repository;
use crate::plan::Backup;
use crate::wal::History;

/// The member on which a job runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub data_directory: String,
    pub system_identifier: u64,
    /// The uid of the group's first node. A restored copy has the same system identifier, but another group.
    pub group: String,
    pub segment_size: u64,
    pub port: u16,
    pub socket_directory: Option<String>,
    /// A connection string for this server, without secrets. Those are in the environment.
    pub conninfo: String,
    pub history: History,
    /// Whether `archive_command` stores WAL in the repository.
    pub archives_here: bool,
    #[serde(default)]
    pub name: String,
    /// Whether the driver `directory` may write [`DIRECTORY_FORMAT`](crate::config::DIRECTORY_FORMAT), which the programs of
    /// `Release::PREVIOUS` refuse.
    #[serde(default)]
    pub allows_new_format: bool,
    /// The key to which files are encrypted from now on. Only for [`Action::Initialize`].
    #[serde(default)]
    pub public_key: Option<String>,
    /// The user has asked for no key, and has not just left it out. Only for [`Action::Initialize`].
    #[serde(default)]
    pub drops_key: bool,
    /// Whether the archiver is the user's. Only for [`Action::Initialize`].
    #[serde(default)]
    pub has_own_archiver: bool,
    /// The settings that name a configuration or TLS file, with their values.
    #[serde(default)]
    pub files: Vec<(String, String)>,
    /// Set unless the group is known to use this repository already.
    #[serde(default)]
    pub own_wal: Option<OwnWal>,
    /// The location's repositories that the group uses already, whatever `own_wal` says. Only for [`Action::Initialize`].
    #[serde(default)]
    pub known_repos: Vec<u32>,
    /// Nobody has stated a retention, so any other repository must have no backups. Only for [`Action::Initialize`].
    #[serde(default)]
    pub spares_backups: bool,
}

/// The part of a member's history that its group has written. What comes before may be shared with other groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnWal {
    pub first_timeline: u32,
    pub end: u64,
}

impl OwnWal {
    /// Whether an archive may be this group's, if its newest timeline is `archive` and has WAL up to `archived`.
    #[must_use]
    pub fn covers(self, own: &History, archive: &History, archived: u64) -> bool {
        // A deposed primary may have archived WAL beyond the fork.
        let is_written = if archive.timeline == own.timeline {
            archived <= self.end
        } else {
            own.contains(archive.timeline, 0)
        };
        archive.timeline >= self.first_timeline && is_written && own.past.starts_with(&archive.past)
    }
}

/// What the program is to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Checks the location's repositories, and prepares those that are new.
    Initialize,
    Backup {
        /// A backup that begins before this position cannot be restored from the archive.
        wal_start: u64,
        retention: i64,
        unusable: Vec<String>,
        /// See [`known_since`](crate::registry::known_since).
        #[serde(default)]
        known_since: i64,
        /// It builds on no other.
        #[serde(default)]
        is_full: bool,
        /// Where it may be staged on the member.
        #[serde(default)]
        scratch: String,
    },
    /// Removes a new backup, because its member lacks pages of this object, and fails.
    Reject { backup: Backup, object: String },
    /// Removes what the retention no longer needs.
    Expire {
        retention: i64,
        unusable: Vec<String>,
        /// No backup that ends later replaces another.
        #[serde(default)]
        newest_good: Option<i64>,
        /// Nor does one that ends before [this](crate::registry::known_since).
        #[serde(default)]
        known_since: i64,
        /// The repository may be full. What lies between the oldest needed backup and its full backup then goes too.
        #[serde(default)]
        is_urgent: bool,
    },
    /// Restores a backup in `scratch`, replays the WAL up to a timeline and position, and checks the result.
    Verify {
        label: String,
        target: Option<(u32, u64)>,
        scratch: String,
    },
    /// Looks for the backups' files, and for the WAL from their start up to the segment with this number.
    Survey { archived: Option<u64> },
    /// Reads the location's repositories from this member's files, and contacts none.
    ListRepos,
    /// Checks that this member finds the group's repository, and changes nothing.
    Reach,
    /// Reads the repository's key file on this member.
    ListKeys,
}

/// What a repository has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The labels of the backups whose files are there.
    pub intact: Vec<String>,
    /// The backups from which the archive does not lead to its end.
    pub cut_off: Vec<String>,
    /// The newest file that the archive lacks.
    pub absent_wal: Option<String>,
    /// All repositories that its location has now.
    #[serde(default)]
    pub repos: Vec<u32>,
    /// The files that are not encrypted although the repository has a key, in words.
    #[serde(default)]
    pub clear_files: Option<String>,
}

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub repository: Repository,
    pub member: Member,
    pub action: Action,
}

/// How a job ended. It is also stored in the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Initialized {
        on_standby: bool,
        #[serde(default)]
        repos: Vec<u32>,
        /// What is wrong with repositories that the group uses already. A new configuration may be the remedy.
        #[serde(default)]
        warnings: Vec<String>,
    },
    Copied(Backup),
    /// The earliest finish time and start position of the backups that the repository still has.
    Expired {
        oldest: Option<i64>,
        wal_start: u64,
    },
    /// The time of the restore and the replay, without the checks.
    Verified {
        restore_time: i64,
    },
    /// Never stored, so members of earlier releases need not know it.
    Surveyed(Survey),
    /// Never stored either.
    Repos(Vec<u32>),
    /// The public keys of a key file. Never stored either.
    Keys(Vec<String>),
    Failed {
        message: String,
        hint: Option<String>,
    },
    /// It could not be carried out, for a reason that says nothing about a backup.
    Prevented(String),
}

/// A line of the program's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    Progress(String),
    Done(Outcome),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_copy_does_not_cover_the_archive_of_its_original() {
        let covers = |first_timeline, own: &History, archive: &History, archived| {
            let end = 0x500;
            OwnWal { first_timeline, end }.covers(own, archive, archived)
        };
        let (first, second) = (History::parse(1, ""), History::parse(2, "1 0/100"));
        assert!(covers(1, &first, &first, 0x500) && covers(2, &second, &second, 0x200));
        // After a failover, and after a restore.
        assert!(covers(1, &second, &first, 0x200) && !covers(2, &second, &first, 0x100));
        // The original has gone on: on the same timeline, on a later one, or on one with the copy's number.
        assert!(!covers(1, &first, &first, 0x600) && !covers(1, &first, &second, 0x200));
        assert!(!covers(2, &second, &History::parse(2, "1 0/180"), 0x200));
    }
}
