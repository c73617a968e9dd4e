//! The requests that a group sends to the primaries of the others through `ha.ddl_request`, as JSON.
//!
//! A request that waits does so for a moment at most, and then answers [`Reply::Pending`]. The sender repeats it.

use std::collections::BTreeMap;

use pg_ha_replication::ddl::ballot::{Vote, VoteRequest};
use serde::{Deserialize, Serialize};

use super::requirements::Requirement;
use crate::logical::catalog::ddl_log::{Dependency, Entry, TableName};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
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
    /// Answered by [`Reply::Unmet`] with the first that does not hold. Release 0.2.0 does not know it.
    Check(Vec<Requirement>),
    /// Asks about these classes of roles. Answered by [`Reply::After`], or by [`Reply::Busy`] while a session changes one.
    Roles(Vec<usize>),
    /// Waits until these entries of other databases are applied.
    AwaitOthers(Vec<Dependency>),
    /// Fails unless the group has consistency levels, and can have these tables strict, if any are named.
    Consistency(Option<Vec<TableName>>),
    /// Serves these in order, for as long as they succeed. Answered by the reply that stops it, or else by the last
    /// [`Reply::Frozen`]. Release 0.2.0 does not know it.
    Batch(Vec<Request>),
}

/// How a step of a freeze is done. Release 0.2.0 neither sends nor reads it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// The origin's group.
    pub(crate) group: String,
    /// How long the origin may be silent.
    pub(crate) timeout_ms: u64,
    /// The step has one table, which other groups' changes must reach while the freezer waits in its lock queue.
    pub(crate) queued: bool,
    /// Sessions that are in the way are canceled rather than reported.
    pub(crate) cancel: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct FrozenTable {
    pub(crate) name: TableName,
    /// Readers wait too.
    pub(crate) exclusive: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    Done,
    /// `progress`: earlier DDL is running there, so the wait does not count against the timeout.
    Pending {
        reason: String,
        progress: bool,
    },
    /// The groups that it subscribes to.
    Status {
        providers: Vec<String>,
    },
    Vote(Vote),
    /// The group runs an attempt of its own.
    Busy,
    /// The marker follows all changes of the frozen tables in the group's stream.
    Frozen {
        marker: u64,
        /// The group can serve [`Request::Keep`].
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
}
