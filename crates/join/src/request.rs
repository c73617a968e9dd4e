//! The requests of `ha.join_request` and their answers. Field and variant names are a wire format.
//!
//! A request is one transaction on a group's primary, and can be repeated.

use serde::{Deserialize, Serialize};

use crate::horizon::Finished;
use crate::step::Step;
use crate::terms::{Choices, Term};

/// A node that wants to join. It is known by name and server until it has a row in the node catalogs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    pub name: String,
    pub id: i32,
    pub system_identifier: String,
    /// Always true, and never read. Otherwise `Release::PREVIOUS` would refuse a first join.
    #[serde(default)]
    pub knows_terms: bool,
    /// Where a group can ask how the join stands. An applicant that gives it also sends [`Request::Confirm`].
    #[serde(default)]
    pub dsn: Option<String>,
}

/// The steps by which the new group of an upgrade gets the private rows of the old one, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartnerStep {
    /// Fails if there are private rows that a copy would replace.
    Check,
    Receive,
    Copy,
    /// Refreshes statistics and local materialized views.
    Refresh,
    Send,
}

/// A group, by the node that created it.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub group_name: String,
    pub node_name: String,
    pub node_id: i32,
    pub node_uid: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum Request {
    /// Returns a [`Description`].
    Describe,
    /// Returns an [`Inventory`].
    Inventory,
    /// Returns the output of pg_dump for the schema. Only for a group with [`Description::dumps_schema`].
    Schema,
    /// Returns the write sets with their tokens and tables. Only for a group with [`Description::has_write_sets`].
    WriteSets,
    /// Applies the move of a token that a parted group has not made, or has not sent here.
    ReceiveToken { write_set: i64, number: i64, giver: i32 },
    /// Returns the value of every sequence that was used.
    Sequences,
    /// Returns the next few [`LargeObject`]s that are not replicated, in the order of their OIDs.
    LargeObjects { after: u32 },
    /// Returns the first [`LargeObjectChunk`] at or after an offset, or null.
    LargeObjectChunk { oid: u32, from: i64 },
    /// Returns the [`ViewRows`] from a block on, for one of [`Inventory::copied_views`].
    ViewRows { view: String, block: u32 },
    /// Returns the next few [`LargeObjectDigest`]s, in the order of their OIDs.
    LargeObjectDigests { after: u32 },
    /// Sends large objects through this replication set from now on, or no longer.
    ReplicateLargeObjects { set: Option<String> },
    /// Sends those of these objects that are not replicated yet, and returns their number.
    AdoptLargeObjects { oids: Vec<u32> },
    /// Tests that `dsn` reaches the applicant, and reserves its name and id. Returns false if the id is taken.
    Reserve { applicant: Applicant, dsn: String },
    /// Fails unless the group could meet these terms. Only for a group with [`Description::choices`].
    CheckTerms { terms: Vec<Term> },
    /// Meets a term of the join that has the turn. Only for such a group.
    MeetTerm { name: String, term: Term },
    /// Makes the applicant the one node that joins now. Returns what it must wait for, or null.
    TakeTurn { applicant: Applicant },
    /// Gives up the turn and keeps the reservation.
    YieldTurn { name: String },
    /// Promises not to end the join, whose node is about to take writes.
    Confirm { name: String },
    /// Gives up the turn and the reservation.
    Release { name: String },
    /// Subscribes to a known group, unless that is done.
    Subscribe { group: String, sets: Vec<String> },
    /// Drops the subscription to a group, if there is one.
    Unsubscribe { group: String },
    /// Makes all that the group has applied durable. Only for a group with [`Description::applied_until`].
    Flush,
    /// Writes a sync event and returns its LSN.
    Marker,
    /// Waits briefly for a group's sync event. Returns whether it is applied.
    Await { group: String, lsn: u64 },
    /// Refuses local writes, or accepts them again.
    Fence { closed: bool },
    /// Returns the transactions that may have written: all, or those `among` an earlier answer.
    Writers { among: Option<Vec<String>> },
    /// Advances the local sequences past these values. Cycling ones take their positions instead.
    AdvanceSequences {
        values: Vec<SequenceValue>,
        cycling: Vec<SequencePosition>,
    },
    /// Accepts writes and serves its own routers' clients again, as the group `from` moves its clients here.
    AcceptClients { from: String },
    /// Returns the positions of the cycling sequences, or none if this group has joined that one. A server asks only itself.
    CyclingSequences { unless_joined: Option<String> },
    /// Returns the residency rules. Only for a group with [`Inventory::has_residency_rules`].
    ResidencyRules,
    /// A step towards sharing private rows with the group of this id. Returns whether they are sent to it.
    Partner { group: i32, step: PartnerStep },
    /// Returns whether this group has copied its database from that one.
    HasJoinedThrough { group: String },
    /// Marks a group as parted, and stops its stream.
    Retire { group: Group },
    /// Records how far a retired group was applied, and drops the subscription to it.
    Detach { uid: String },
    /// Copies tables from `source`, which has applied a retired group up to `lsn`.
    Resync {
        uid: String,
        source: String,
        lsn: u64,
        tables: Vec<String>,
    },
    /// Returns the tables that were copied since a group was retired, before their source had all local changes.
    #[serde(rename = "hasty_copies")]
    IncompleteCopies { uid: String },
    /// Drops a retired group's slots and nodes.
    Forget { uid: String },
    /// Removes the mark of a group that never took a write.
    Purge { uid: String },
    /// Drops the subscriptions, slots and nodes of all other groups. Local writes must be refused by then.
    Isolate,
    /// Starts to cancel the local join. Returns false if it is too late.
    Cancel { force: bool },
}

/// How far a sequence of another group is. The change stream carries it too.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SequenceValue {
    pub schema: String,
    pub name: String,
    pub value: i64,
    pub ascending: bool,
}

/// Where a sequence of another group is, as `setval` takes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequencePosition {
    pub schema: String,
    pub name: String,
    pub value: i64,
    pub is_called: bool,
}

/// A group's place in the cluster.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    pub group: Group,
    pub server_version: u32,
    pub has_write_sets: bool,
    pub dumps_schema: bool,
    /// The name of its [`Step`], if it has ever joined or parted.
    pub step: Option<String>,
    /// The group that it has moved its clients to.
    pub moved_to: Option<String>,
    pub providers: Vec<Provider>,
    pub sets: Vec<String>,
    pub slots: Vec<Slot>,
    /// The nodes that are joining, or waiting to.
    pub joins: Vec<Join>,
    pub parted: Vec<Parted>,
    pub capacity: Capacity,
    /// Its own join has failed, or cannot reach a group.
    pub is_stalled: bool,
    /// Multi-master is neither dormant nor awake while it wakes.
    pub is_dormant: bool,
    pub is_awake: bool,
    /// A join that did not finish has woken multi-master, and that is being undone.
    pub is_reverting: bool,
    /// The node for which DDL is suspended.
    pub suspended_by: Option<String>,
    pub ddl_position: Option<i64>,
    pub choices: Choices,
    /// The unlogged relations that are declared local.
    pub local_unlogged: Vec<String>,
    /// It has joined for a major upgrade, and refuses writes until it gets the clients.
    pub awaits_clients: bool,
    /// The commit time up to which it has applied all its providers.
    pub applied_until: Option<i64>,
    /// As of the last reservation.
    pub finished: Finished,
}

impl Description {
    pub fn name(&self) -> &str {
        &self.group.group_name
    }

    /// The subscription to a group.
    pub fn provider(&self, group: &str) -> Option<&Provider> {
        self.providers.iter().find(|provider| provider.group == group)
    }

    pub fn is_joining(&self, name: &str) -> bool {
        self.joins.iter().any(|join| join.name == name)
    }

    /// Whether this group's own join goes on, or has ended well.
    pub fn join_advances(&self) -> bool {
        let step = self.step.as_deref().and_then(Step::parse);
        step.is_some_and(|step| step.accepts_writes() || step.is_joining() && !self.is_stalled)
    }

    pub fn parted(&self, uid: &str) -> Option<&Parted> {
        self.parted.iter().find(|parted| parted.group.node_uid == uid)
    }
}

/// A subscription.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provider {
    pub group: String,
    pub subscription: String,
    pub slot: String,
    pub sets: Vec<String>,
    /// As in `ha.status_subscriptions`.
    pub status: String,
    pub last_error: Option<String>,
    pub pending_copies: u64,
    pub exceptions: u64,
    /// Transactions of the provider that are prepared and not finished.
    pub prepared: u64,
}

/// A subscriber's replication slot.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    pub name: String,
    /// Whether it would survive a failover, or there is no standby to fail over to.
    pub copied: bool,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    pub name: String,
    pub id: i32,
    pub has_turn: bool,
}

/// A group that was parted.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parted {
    #[serde(flatten)]
    pub group: Group,
    /// Everything before this position of its WAL is applied; `None` if there was no subscription to it.
    pub applied: Option<u64>,
    /// No applied transaction ends after this position.
    pub last_commit: Option<u64>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeObject {
    pub oid: u32,
    /// Quoted.
    pub owner: String,
    /// As an `aclitem[]` prints.
    pub acl: Option<String>,
    pub comment: Option<String>,
    pub size: i64,
    /// The contents of a small object, in hexadecimal.
    pub data: Option<String>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeObjectChunk {
    pub offset: i64,
    /// In hexadecimal.
    pub data: String,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeObjectDigest {
    pub oid: u32,
    pub digest: Vec<u8>,
    pub is_replicated: bool,
}

/// A server's limits, and how much of each is in use.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    pub slots: Limit,
    pub senders: Limit,
    pub workers: Limit,
    pub origins: Limit,
    pub subscriptions: Limit,
    pub nodes: Limit,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    pub setting: String,
    pub value: usize,
    pub used: usize,
}

/// The rows in some blocks of a materialized view.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewRows {
    /// Their texts, each with a zero byte after it, in hexadecimal.
    pub rows: String,
    /// None after the last block.
    pub next_block: Option<u32>,
}

/// What a database holds besides the schema that pg_dump gives. Relations are quoted and qualified.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    pub extensions: Vec<String>,
    pub tablespaces: Vec<String>,
    /// The number of large objects that are not replicated.
    #[serde(default)]
    pub large_objects: u64,
    /// The role that asks, quoted; the tables that it may not read; and those where row security applies to it.
    pub reader: String,
    pub unreadable: Vec<String>,
    pub row_security: Vec<String>,
    /// Every table that stores rows.
    pub tables: Vec<Table>,
    pub populated_views: Vec<String>,
    /// Those of them whose rows the new node copies. `Release::PREVIOUS` names none.
    #[serde(default)]
    pub copied_views: Vec<String>,
    pub sets: Vec<Set>,
    pub set_tables: Vec<SetTable>,
    pub set_sequences: Vec<SetSequence>,
    #[serde(default)]
    pub access: crate::roles::Access,
    #[serde(default)]
    pub unreplicated: Vec<UnreplicatedTable>,
    #[serde(default)]
    pub user_mappings: Vec<UserMapping>,
    /// How the database sorts and classifies text, as options of CREATE DATABASE.
    #[serde(default)]
    pub locale: Option<String>,
    /// These configuration tables of extensions are in a replication set.
    #[serde(default)]
    pub replicated_configuration: Vec<UnreplicatedTable>,
    /// The extensions that have tables or sequences, in the order of their creation.
    #[serde(default)]
    pub extension_members: Vec<ExtensionMembers>,
    /// The native subscriptions that write to replicated tables, quoted.
    #[serde(default)]
    pub native_subscriptions: Vec<String>,
    /// The sequences that would be interleaved if they did not cycle, quoted.
    #[serde(default)]
    pub cycling_sequences: Vec<String>,
    #[serde(default)]
    pub has_residency_rules: bool,
}

/// The relations that belong to an extension. A dump leaves them to its script.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtensionMembers {
    pub name: String,
    pub version: String,
    pub schema: String,
    /// Each with its kind, as `ALTER EXTENSION` names it.
    pub relations: Vec<(String, String)>,
}

/// A table whose rows a join copies although no replication set sends them.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreplicatedTable {
    pub name: String,
    /// Quoted, and without generated ones.
    pub columns: Vec<String>,
    /// Set for an extension's configuration table: the WHERE clause for its users' rows, or nothing for all rows.
    pub filter: Option<String>,
}

/// The options of a user mapping, which pg_dump sees only as a superuser.
#[derive(Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserMapping {
    /// `FOR role SERVER server`
    pub name: String,
    /// As in `OPTIONS (…)`.
    pub options: String,
}

impl std::fmt::Debug for UserMapping {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "UserMapping({})", self.name)
    }
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub name: String,
    /// The sets that send its inserts.
    pub sets: Vec<String>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Set {
    pub name: String,
    /// Whether it sends inserts, updates, deletes and truncations.
    pub actions: [bool; 4],
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetTable {
    pub set: String,
    pub relation: String,
    pub columns: Option<Vec<String>>,
    pub row_filter: Option<String>,
    pub include_partitions: bool,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetSequence {
    pub set: String,
    pub relation: String,
}
