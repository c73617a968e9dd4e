//! The requests that a group sends to the primaries of the others through `ha.ddl_request`, as JSON.
//!
//! A request that waits does so for a moment at most, and then answers [`Reply::Pending`]. The sender repeats it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ballot::{Vote, VoteRequest};
use super::deadline::Wait;

/// What the origin of a statement, or an applier, asks of another group.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Answered by [`Reply::Status`].
    Status,
    /// Answered by [`Reply::Vote`], or by [`Reply::Busy`].
    Vote(VoteRequest),
    /// Gives a vote back.
    Release { attempt: String },
    /// Waits until DDL is applied up to a position.
    Await { position: i64 },
    /// Locks tables until the connection's transaction ends. Answered by [`Reply::Frozen`] or [`Reply::Blocked`].
    Freeze {
        attempt: String,
        tables: Vec<FrozenTable>,
        terms: Option<Terms>,
    },
    /// Waits until each group's changes are applied up to its marker. Answered by [`Reply::Blocked`] if a session that
    /// waits for the freeze is in the way, unless it may be canceled.
    Drain {
        markers: BTreeMap<String, u64>,
        cancel: bool,
        terms: Option<Terms>,
    },
    /// Stores the freeze. From the commit of the connection's transaction it stands until the attempt has ended.
    Keep { position: i64 },
    /// Writes the end of the group's last attempt into its stream again. Answered by [`Reply::Busy`] while it runs one.
    End,
    /// Keeps a freeze that is not stored, until the attempt's DDL is applied or the time is over.
    Hold {
        attempt: String,
        position: i64,
        timeout_ms: u64,
    },
    /// Answered by [`Reply::Entries`].
    Entries { after: i64 },
    /// Answered by [`Reply::Unmet`] with the first that does not hold.
    Check(Vec<Requirement>),
    /// Asks about these classes of roles. Answered by [`Reply::After`], or by [`Reply::Busy`] while a session changes one.
    Roles(Vec<usize>),
    /// Waits until these entries of other databases are applied.
    AwaitOthers(Vec<Dependency>),
    /// Fails unless the group can have these tables strict, if any are named.
    Consistency(Option<Vec<TableName>>),
    /// Shows that the group can be reached, before a residency rule changes.
    Residency,
    /// Serves these in order, for as long as they succeed. Answered by the reply that stops it, or else by the last
    /// [`Reply::Frozen`].
    Batch(Vec<Request>),
    /// Waits for the job of an entry. Answered by [`Reply::Failed`] if that has failed.
    Job { position: i64 },
    /// Waits for the trial of an attempt of this group, with the same answers.
    Tried { attempt: String, group: String },
}

/// A fact that holds on the origin, and must hold on each other node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Requirement {
    Role(String),
    /// A role has an attribute, such as CREATEROLE.
    Attribute {
        role: String,
        attribute: String,
    },
    Member {
        role: String,
        of: String,
        admin: bool,
    },
    /// A role has the rights of the database's owner.
    DatabaseOwner(String),
    /// A role may create schemas.
    DatabaseCreate(String),
    /// A role has no object or privilege that replicated DDL does not reach.
    UnusedRole(String),
    Tablespace {
        name: String,
        role: String,
    },
    /// A collation that initdb has taken from the operating system.
    Collation(String),
    Extension {
        name: String,
        version: String,
    },
    /// The node has not written to an unlogged table.
    NoOwnRows(TableName),
}

/// How a step of a freeze is done. A request without tables, which only asks for markers, needs none.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Terms {
    /// The origin's group.
    pub group: String,
    /// How long the origin may be silent.
    pub timeout_ms: u64,
    /// The step has one table, which other groups' changes must reach while the freezer waits in its lock queue.
    pub queued: bool,
    /// Sessions that are in the way are canceled rather than reported.
    pub cancel: bool,
}

/// A table that a freeze locks against writers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FrozenTable {
    pub name: TableName,
    /// Readers wait too.
    pub exclusive: bool,
}

/// The answer to a [`Request`]. `Entry` is an entry of the DDL log.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply<Entry> {
    Done,
    /// See [`Wait`]. To a request for a vote: the group runs an attempt that would give way.
    Pending {
        reason: String,
        progress: bool,
        #[serde(default)]
        for_lock: bool,
    },
    /// The groups that it subscribes to.
    Status {
        providers: Vec<String>,
    },
    Vote {
        #[serde(flatten)]
        vote: Vote,
        traits: Traits,
    },
    /// The group runs an attempt of its own.
    Busy,
    /// The marker follows all changes of the frozen tables in the group's stream.
    Frozen {
        marker: u64,
        /// Never read. `Release::PREVIOUS` requires the field.
        #[serde(default)]
        durable: bool,
    },
    /// The step must be taken back and repeated.
    Blocked {
        /// Tables that sessions have used before they came to wait for the freeze, and which must be frozen earlier.
        tables: Vec<TableName>,
        /// Frozen tables for which a third group's changes wait.
        #[serde(default)]
        busy: Vec<TableName>,
    },
    Entries(Vec<Entry>),
    Unmet(Requirement),
    /// The entries of other databases that a change of the roles must follow.
    After(Vec<Dependency>),
    Failed(Failure),
}

/// What can make a statement fail in one group that has run in another.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Traits {
    pub has_own_objects: bool,
    pub major_version: u32,
}

impl Traits {
    /// Whether one of the two groups must try the other's DDL.
    pub fn differ_from(self, other: Traits) -> bool {
        self.has_own_objects || other.has_own_objects || self.major_version != other.major_version
    }
}

impl<Entry> Reply<Entry> {
    /// The reply of a request that waits.
    pub fn pending(wait: Wait, reason: impl Into<String>) -> Self {
        Reply::Pending {
            reason: reason.into(),
            progress: wait == Wait::Progress,
            for_lock: wait == Wait::Lock,
        }
    }

    /// What a pending request waits for.
    pub fn awaited(&self) -> Option<(Wait, &str)> {
        match self {
            Reply::Pending {
                reason,
                for_lock: true,
                ..
            } => Some((Wait::Lock, reason)),
            Reply::Pending {
                reason,
                progress: true,
                ..
            } => Some((Wait::Progress, reason)),
            Reply::Pending { reason, .. } => Some((Wait::Stall, reason)),
            _ => None,
        }
    }
}

/// A table's schema and name, by which other nodes find it.
pub type TableName = (String, String);

/// An entry in the log of another database.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Dependency {
    /// The uid of the sender's group in that database, which identifies it whatever its name.
    pub group_uid: String,
    pub position: i64,
    /// A time at which the sender had the entry.
    pub at: i64,
}

/// An error, as one process or group reports it to another.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Failure {
    pub sqlstate: String,
    pub message: String,
    pub detail: Option<String>,
}
