//! The messages between a server and the program `pg_ha_backup` of the same installation. The server passes a
//! [`Request`] as an argument, and the program prints one [`Message`] per line.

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
}

/// What the program is to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Checks the repository, and prepares it if it is new.
    Initialize,
    Backup {
        /// A backup that begins before this position cannot be restored from the archive.
        wal_start: u64,
        retention: i64,
        unusable: Vec<String>,
    },
    /// Removes what the retention no longer needs.
    Expire { retention: i64, unusable: Vec<String> },
    /// Restores a backup in `scratch`, replays the WAL up to a timeline and position, and checks the result.
    Verify {
        label: String,
        target: Option<(u32, u64)>,
        scratch: String,
    },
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
