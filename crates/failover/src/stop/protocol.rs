//! The messages between `pg_ha stop --planned` and the controller: one JSON value per line, on a Unix socket.
//!
//! The command sends one [`Call`]. A stop lasts as long as its connection. After a package upgrade the command is newer
//! than the running library, so fields may only be added.

use serde::{Deserialize, Serialize};

/// The socket's name in the state directory.
pub const SOCKET_FILE: &str = "stop.sock";

/// What the command asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Stop this member.
    Stop(StopRequest),
    /// Say whether the group could do without it.
    DryRun,
}

/// The options of a stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRequest {
    /// For how long the member may wait for its turn. 0: it takes none, unless it is free and logical slots need it.
    pub wait_ms: u64,
    /// For how long its turn may last. 0: the default.
    pub turn_ms: u64,
}

/// What the controller answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// To a stop: at each change, and at least once a second.
    Progress {
        /// What the member does or waits for.
        activity: String,
        /// The steps that it has had to leave out so far.
        warnings: Vec<String>,
    },
    /// The last answer to a stop: only the shutdown is left.
    ShuttingDown,
    /// To a dry run: why the group needs the member. None: it does not.
    Needed(Option<String>),
}

/// How far a member's stop has come, as the other members know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopStage {
    /// It waits for its turn, and does its part meanwhile.
    Waiting,
    /// It is about to shut down.
    Leaving,
}
