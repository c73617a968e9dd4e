//! Convergence simulation: several nodes write one table concurrently and must end in the same state.
//!
//! [`run`] makes a history from a seed, lets everything arrive, and compares all nodes with each other and with what
//! [`expect`](mod@expect) computes from the changes alone, whatever the order in which they arrived: rows, parked rows
//! and true versions. [`run_with_newcomer`] adds backlogs, and a node that starts from a table copy.

mod apply;
mod breakage;
mod expect;
mod history;
mod join;
mod node;
mod settings;
mod write;

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::conflict::{ChangeKind, Tombstone};

pub use breakage::Breakage;
pub use history::{Summary, World, run};
pub use join::run_with_newcomer;
pub use node::{Candidate, Node};
pub use settings::Settings;

/// A primary key.
pub type Key = u8;

/// A row without its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// A plain column.
    pub plain: u32,
    /// A column whose value is stored out of line, so that changes may leave it out.
    pub large: u32,
    /// Two columns, each with a unique constraint of its own.
    pub unique: [Option<u8>; 2],
    /// A column with the rule `delta`, in histories with merge columns.
    pub count: Option<i64>,
    /// A column with the rule `max` or `min`, in histories with merge columns.
    pub bound: Option<i64>,
}

impl Row {
    /// Whether these rows violate a unique constraint together.
    pub fn conflicts_with(&self, other: &Row) -> bool {
        self.unique
            .iter()
            .zip(&other.unique)
            .any(|(one, another)| one.is_some() && one == another)
    }
}

/// One change in the stream.
#[derive(Debug, Clone)]
pub enum Step {
    /// Of one key.
    Row(RowStep),
    /// TRUNCATE.
    Truncate,
}

/// A change of one key.
#[derive(Debug, Clone)]
pub struct RowStep {
    /// The key.
    pub key: Key,
    /// The operation.
    pub kind: ChangeKind,
    /// Which delete of the key in its transaction.
    pub step: u32,
    /// The key's tombstone on the writer's node.
    pub after: Option<Tombstone>,
    /// The newest delete of the key that the writer's node ever knew: for the expectation, not in the stream.
    pub true_after: Option<Tombstone>,
    /// The whole row after the change.
    pub new: Row,
    /// The value of `count` before the change.
    pub old_count: Option<i64>,
    /// `large` is not in the stream.
    pub unchanged: bool,
}

/// A transaction in the stream.
#[derive(Debug, Clone)]
pub struct Transaction {
    /// When it committed, and where.
    pub version: Version,
    /// How many transactions of each node its writer's node had applied.
    pub seen: Vec<usize>,
    /// When the newest of them committed.
    pub seen_times: Vec<i64>,
    /// The applied watermark that its writer's node had announced.
    pub applied_watermark: i64,
    /// The newest version that its writer's node had fetched; `i64::MIN` where `seen` covers it.
    pub fetched_until: i64,
    /// Its changes.
    pub steps: Vec<Step>,
}

impl Transaction {
    /// Whether its writer had seen this version.
    fn saw(&self, version: Version) -> bool {
        let reached = if version.origin == self.version.origin {
            Some(&self.version.timestamp.0)
        } else {
            self.seen_times.get(index_of(version.origin))
        };
        reached.is_some_and(|reached| version.timestamp.0 <= *reached)
    }
}

/// The id of the node with this index.
fn node_id(index: usize) -> NodeId {
    NodeId::new(index as u32 + 1).unwrap_or(NodeId::MAX)
}

/// The index of the node with this id.
fn index_of(node: NodeId) -> usize {
    usize::from(node.get()) - 1
}

fn version(timestamp: i64, node: NodeId) -> Version {
    Version {
        timestamp: PgTimestamp(timestamp),
        origin: node,
    }
}
