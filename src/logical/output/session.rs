//! The output plugin: WAL changes become messages of the replication codec.
//!
//! Everything of a transaction is written into one frame as long as it fits, and sent at its commit: a message of the
//! walsender costs more than the row in it. A transaction of which nothing is wanted costs nothing on the wire.

mod streaming;

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::conflict::Tombstone;
use pg_ha_replication::origin::forwarding::{ForwardOrigins, Route};
use pg_ha_replication::protocol::codec::{
    self, EncodeError, Encoder, List, Mark, OldKind, RelationColumn, ReplicaIdentity, Seen,
};
use pg_ha_replication::protocol::plugin_options::PluginOptions;

pub(crate) use super::relation::ColumnForm;

use super::origin_filter::OriginFilter;
use super::relation::Published;
use crate::logical::catalog::ddl_log;
use crate::logical::catalog::messages::SYNCHRONOUS_MESSAGE;
use crate::node::identity;
use crate::pg::error::Report;
use crate::pg::{server, slot};
use crate::shmem::layout::LocalNode;
use crate::shmem::{self, watermarks};
use streaming::Streams;

/// Frames are sent when they pass this size, in bytes; a transaction that fits goes in one.
const FRAME_LIMIT: usize = 64 * 1024;

/// How long a walsender waits for the supervisor after a start or a promotion.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Prefix of the logical messages that belong to pg_ha; others are applications' own and are not sent.
pub(crate) const MESSAGE_PREFIX: &str = "pg_ha.";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Insert,
    Update,
    Delete,
}

/// A transaction whose changes are being replayed.
#[derive(Clone, Copy)]
pub(crate) struct Transaction {
    pub(crate) xid: u32,
    pub(crate) commit_lsn: u64,
    pub(crate) end_lsn: u64,
    pub(crate) commit_ts: i64,
    /// The number of its replication origin, 0 for the local node's own, and its position there.
    pub(crate) origin: u16,
    pub(crate) origin_lsn: u64,
}

/// One START_REPLICATION.
pub(crate) struct Session {
    options: PluginOptions,
    binary: bool,
    node_id: NodeId,
    node_name: String,
    converts_text: bool,
    encoder: Encoder,
    hello_sent: bool,
    forward: OriginFilter,
    current: Option<(Transaction, Rc<Route>)>,
    began: bool,
    /// Positions of filtered transactions by origin number, collected since the last name lookup. Names can be read
    /// only inside a transaction, which a filtered one does not open.
    unresolved: HashMap<u16, (u64, i64)>,
    names: HashMap<u16, NodeId>,
    seen: HashMap<NodeId, (u64, i64)>,
    /// Entries of `seen` that changed since they were last sent.
    unsent: Vec<NodeId>,
    /// The hash of the last description sent for each table under whose name partitions are sent.
    shapes: HashMap<u32, u64>,
    /// Transactions that are sent while they are in progress.
    streams: Streams,
    /// The frame as it was before the change that is being written.
    unfinished: Option<Mark>,
    /// The synchronous state that was last reported to the subscriber.
    synchronous: bool,
}

/// This server's identity. Subscribers can connect before the supervisor has published it, and a refusal would mark
/// their subscriptions as failed.
fn started_node() -> Option<LocalNode> {
    shmem::local_node().or_else(|| {
        identity::here().ok()??;
        shmem::wait_for_local_node(SUPERVISOR_TIMEOUT)
    })
}

impl Session {
    /// Reads the options of START_REPLICATION and agrees on a version.
    pub(crate) fn start(pairs: &[(String, String)], converts_text: bool) -> Result<Session, Report> {
        let Some(local) = started_node() else {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "this server is not a pg_ha node, or its supervisor has not started yet"
            )
            .hint(
                "On the provider, call ha.node_create(), or ha.rejoin() if the node has lost its state \
                 directory. Run ha.doctor() there for details.",
            ));
        };
        let node_id = local.origin().map_err(|_| {
            invalid(format!("node id {} is out of range", local.origin_id)).hint("Run ha.doctor().")
        })?;
        let options =
            PluginOptions::from_pairs(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())))
                .map_err(|error| {
                    invalid(format!("could not start streaming: {error}")).hint(
                        "The pg_ha output plugin serves only pg_ha subscriptions. \
                         Create one with ha.sub_create().",
                    )
                })?;
        pg_ha_model::require_node_release(&options.node_name, &options.extension_version)?;
        if options.provider_uid != local.origin_uid.as_str() {
            return Err(invalid(format!(
                "node \"{}\" expects a different provider",
                options.node_name
            ))
            .detail(format!(
                "The subscriber expects uid {}, but the provider was re-created and has uid {}.",
                options.provider_uid,
                local.origin_uid.as_str()
            ))
            .hint(
                "On the subscriber, call ha.sub_drop() and ha.node_drop() for the provider. Then re-create \
                 the subscription and resynchronize its tables with ha.sub_resync_table().",
            ));
        }
        let flushed = Lsn(crate::pg::flushed_wal());
        if options.applied_lsn > flushed {
            return Err(invalid(format!(
                "node \"{}\" is ahead of the provider's WAL",
                options.node_name
            ))
            .detail(format!(
                "The subscriber has applied changes up to {}, but the provider's WAL ends at {flushed}. \
                 The provider was restored to an earlier state.",
                options.applied_lsn
            ))
            .hint("Re-create the subscription."));
        }
        let forward = OriginFilter::new(forwarded_origins(&options, &local)?, options.node_id);
        // From an older position the server would go on silently where the slot is.
        let confirmed = Lsn(slot::own_confirmed().unwrap_or_default());
        if options.applied_lsn < confirmed {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "gap in the stream to node \"{}\"",
                options.node_name
            )
            .detail(format!(
                "The subscriber has applied changes up to {}, but had confirmed them up to {confirmed}. \
                 It was restored to an earlier state, or slot \"{}\" was advanced manually. The missing \
                 changes cannot be sent again.",
                options.applied_lsn,
                slot::own_name()
            ))
            .hint("Re-create the subscription and resynchronize its tables with ha.sub_resync_table()."));
        }
        Ok(Session {
            binary: options.allows_binary(server::version_number()),
            options,
            node_id,
            node_name: local.node_name.as_str().to_owned(),
            converts_text,
            encoder: Encoder::new(),
            hello_sent: false,
            forward,
            current: None,
            began: false,
            unresolved: HashMap::new(),
            names: HashMap::new(),
            seen: HashMap::new(),
            unsent: Vec::new(),
            shapes: HashMap::new(),
            streams: Streams::new(),
            unfinished: None,
            synchronous: false,
        })
    }

    /// Large transactions are sent while they are in progress.
    pub(crate) fn streaming(&self) -> bool {
        self.options.streaming
    }

    /// Prepared transactions are sent when they are prepared.
    pub(crate) fn two_phase(&self) -> bool {
        self.options.two_phase
    }

    /// The id of the subscriber's group.
    pub(crate) fn subscriber(&self) -> i32 {
        self.options.node_id.get().into()
    }

    pub(crate) fn replication_sets(&self) -> &[String] {
        &self.options.replication_sets
    }

    /// Values may take PostgreSQL's binary form.
    pub(crate) fn binary(&self) -> bool {
        self.binary
    }

    /// Text has to be converted from the server's to the session's encoding.
    pub(crate) fn converts_text(&self) -> bool {
        self.converts_text
    }

    pub(crate) fn encoder(&mut self) -> &mut Encoder {
        &mut self.encoder
    }

    /// Whether a record of this origin is left out as it is decoded. Others may still be left out when their transaction
    /// begins.
    pub(crate) fn withholds(&self, origin: u16) -> bool {
        self.forward.withholds(origin)
    }

    /// Records that the local node has applied a transaction of another origin.
    pub(crate) fn record_applied(&mut self, origin: u16, position: (u64, i64)) {
        let newest = self.unresolved.entry(origin).or_default();
        *newest = furthest(*newest, position);
    }

    /// Turns what was seen since the last call into node ids; `name` reads an origin's name from the catalog.
    pub(crate) fn resolve_origins(&mut self, name: impl Fn(u16) -> Option<String>) {
        // An origin may be too new for the transaction under whose snapshot names are read here: ask again later.
        let (names, seen, unsent) = (&mut self.names, &mut self.seen, &mut self.unsent);
        self.unresolved.retain(|origin, position| {
            let known = names.get(origin).copied().or_else(|| {
                name(*origin)
                    .as_deref()
                    .and_then(crate::logical::catalog::origins::node_of_name)
            });
            let Some(node) = known else { return true };
            names.insert(*origin, node);
            let newest = seen.entry(node).or_default();
            if furthest(*newest, *position) != *newest {
                *newest = furthest(*newest, *position);
                if !unsent.contains(&node) {
                    unsent.push(node);
                }
            }
            false
        });
    }

    /// Begins a transaction. Nothing is written before the first change that is wanted. `name` reads an origin's name
    /// from the catalog.
    pub(crate) fn begin(&mut self, transaction: Transaction, name: impl Fn(u16) -> Option<String>) {
        let route = match transaction.origin {
            0 => Rc::new(Route::AsOwn),
            origin => self.forward.route(origin, name),
        };
        self.began = false;
        self.current = match *route {
            Route::Withheld => {
                self.record_commit(&transaction);
                None
            }
            _ => Some((transaction, route)),
        };
    }

    fn record_commit(&mut self, transaction: &Transaction) {
        // Copies have no position.
        if transaction.origin_lsn != 0 {
            let position = (transaction.origin_lsn, transaction.commit_ts);
            self.record_applied(transaction.origin, position);
        }
    }

    /// Whether changes of the transaction that has begun are wanted at all.
    pub(crate) fn wants_transaction(&self) -> bool {
        if self.streams.in_chunk() {
            self.streams.wants_change()
        } else {
            self.current.is_some()
        }
    }

    /// Starts a row message; the caller then writes the columns.
    pub(crate) fn start_change(
        &mut self,
        change: Change,
        table: &mut Published,
        has_old: bool,
    ) -> Result<(), EncodeError> {
        self.ensure_begun()?;
        self.announce(table)?;
        self.mark_unfinished();
        let (old_kind, old_columns) = if table.full {
            (OldKind::Full, table.columns.len())
        } else {
            (OldKind::Key, table.key_columns())
        };
        let old = (old_kind, old_columns as u16);
        match change {
            Change::Insert => self.encoder.start_insert(table.id, table.columns.len() as u16),
            Change::Update => self.encoder.start_update(table.id, has_old.then_some(old)),
            Change::Delete => self.encoder.start_delete(table.id, old.0, old.1),
        }
        Ok(())
    }

    /// Starts the pre-image of a change, see [`codec::Prior`]. If there are old values, the caller then writes all
    /// columns.
    pub(crate) fn start_pre_image(
        &mut self,
        table: &mut Published,
        after: Option<Tombstone>,
        has_old: bool,
    ) -> Result<(), EncodeError> {
        self.ensure_begun()?;
        self.announce(table)?;
        self.mark_unfinished();
        let columns = has_old.then_some(table.columns.len() as u16);
        self.encoder.start_prior(table.id, after, columns);
        Ok(())
    }

    /// The change follows.
    pub(crate) fn finish_pre_image(&mut self) -> Result<(), EncodeError> {
        self.encoder.finish_message()
    }

    /// Marks the frame position to return to if the change is not completed.
    fn mark_unfinished(&mut self) {
        if self.streams.in_chunk() && self.unfinished.is_none() {
            self.unfinished = Some(self.encoder.mark());
        }
    }

    /// Before the new row of an update.
    pub(crate) fn start_new_row(&mut self, table: &Published) {
        self.encoder.start_new_tuple(table.columns.len() as u16);
    }

    pub(crate) fn finish_change(&mut self) -> Result<(), EncodeError> {
        self.unfinished = None;
        self.encoder.finish_message()
    }

    /// Removes a change that an error left incomplete. A streamed transaction may abort while its rows are being read,
    /// and decoding continues with other transactions.
    fn discard_unfinished(&mut self) {
        if let Some(mark) = self.unfinished.take() {
            self.encoder.truncate_to(mark);
        }
    }

    pub(crate) fn truncate<'a>(
        &mut self,
        tables: impl Iterator<Item = &'a mut Published>,
        flags: u8,
    ) -> Result<(), EncodeError> {
        let mut wanted = Vec::new();
        for table in tables {
            if table.membership.truncate {
                self.ensure_begun()?;
                self.announce(table)?;
                wanted.push(table.id);
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }
        self.encoder.truncate(&codec::Truncate {
            flags,
            relations: List::from(wanted.as_slice()),
        })
    }

    /// Ends the transaction; true if there is something to send.
    pub(crate) fn commit(&mut self) -> Result<bool, EncodeError> {
        let Some((transaction, route)) = self.current.clone() else {
            return Ok(false);
        };
        let forwarded = matches!(*route, Route::Forwarded { .. });
        if !self.began && forwarded && self.forward.is_progress_due() {
            self.ensure_begun()?;
        }
        self.current = None;
        if forwarded {
            self.record_commit(&transaction);
        }
        if !self.began {
            return Ok(false);
        }
        self.encoder.commit(&codec::Commit {
            commit_lsn: Lsn(transaction.commit_lsn),
            end_lsn: Lsn(transaction.end_lsn),
            commit_ts: PgTimestamp(transaction.commit_ts),
            wal_end: Lsn(crate::pg::flushed_wal()),
        })?;
        Ok(true)
    }

    /// A logical message; true if it was one of ours and was written.
    pub(crate) fn message(
        &mut self,
        transactional: bool,
        lsn: u64,
        prefix: &str,
        content: &[u8],
    ) -> Result<bool, EncodeError> {
        let takes_ddl = || {
            self.options
                .replication_sets
                .iter()
                .any(|set| set == ddl_log::DEFAULT_SET)
        };
        if !prefix.starts_with(MESSAGE_PREFIX) || prefix == ddl_log::ROWS_MESSAGE && !takes_ddl() {
            return Ok(false);
        }
        if transactional {
            self.ensure_begun()?;
        } else {
            self.ensure_hello()?;
        }
        self.encoder.logical(&codec::Logical {
            transactional,
            lsn: Lsn(lsn),
            prefix,
            content,
        })?;
        Ok(true)
    }

    /// Reports to the subscriber whether commits wait for it, if that has changed. Returns whether a message was
    /// written. Called between transactions.
    pub(crate) fn report_synchronous(&mut self, synchronous: bool, lsn: u64) -> Result<bool, EncodeError> {
        if self.synchronous == synchronous {
            return Ok(false);
        }
        self.synchronous = synchronous;
        let content: &[u8] = if synchronous { b"on" } else { b"off" };
        self.message(false, lsn, SYNCHRONOUS_MESSAGE, content)
    }

    /// Where the commit record of the transaction that is being sent ends. None for a chunk, which precedes it.
    pub(crate) fn commit_end(&self) -> Option<u64> {
        self.current.as_ref().map(|(transaction, _)| transaction.end_lsn)
    }

    pub(crate) fn frame_is_full(&self) -> bool {
        self.encoder.len() >= FRAME_LIMIT
    }

    pub(crate) fn frame(&self) -> &[u8] {
        self.encoder.as_bytes()
    }

    pub(crate) fn frame_sent(&mut self) {
        self.encoder.clear();
        // One huge row must not keep its memory for the life of the connection.
        self.encoder.shrink_to(16 * FRAME_LIMIT);
    }

    fn ensure_hello(&mut self) -> Result<(), EncodeError> {
        if self.hello_sent {
            return Ok(());
        }
        self.hello_sent = true;
        self.encoder.hello(&codec::Hello {
            protocol: codec::PROTOCOL,
            server_version_num: server::version_number(),
            extension_version: env!("CARGO_PKG_VERSION"),
            node_id: self.node_id,
            node_name: &self.node_name,
            system_identifier: server::system_identifier(),
            encoding: &self.options.encoding,
            flags: 0,
        })
    }

    fn ensure_begun(&mut self) -> Result<(), EncodeError> {
        if self.streams.in_chunk() {
            return self.ensure_chunk();
        }
        if self.began {
            return Ok(());
        }
        let Some((transaction, route)) = self.current.clone() else {
            return Ok(());
        };
        self.ensure_hello()?;
        self.began = true;
        let seen = self.take_unsent();
        let begin = self.begin_of(&transaction, &route, &seen);
        self.encoder.begin(&begin)
    }

    fn begin_of<'a>(
        &self,
        transaction: &Transaction,
        route: &'a Route,
        seen: &'a [Seen],
    ) -> codec::Begin<'a> {
        let (origin, origin_lsn, path_id, via) = match route {
            Route::Forwarded { origin, via } => (
                *origin,
                transaction.origin_lsn,
                transaction.origin,
                via.as_slice(),
            ),
            _ => (self.node_id, transaction.end_lsn, 0, [].as_slice()),
        };
        codec::Begin {
            xid: transaction.xid,
            commit_lsn: Lsn(transaction.commit_lsn),
            end_lsn: Lsn(transaction.end_lsn),
            commit_ts: PgTimestamp(transaction.commit_ts),
            origin,
            origin_lsn: Lsn(origin_lsn),
            lane: path_id,
            via: List::from(via),
            seen: List::from(seen),
        }
    }

    /// Takes the entries of the version vector that have not been sent yet.
    fn take_unsent(&mut self) -> Vec<Seen> {
        self.unsent
            .drain(..)
            .map(|origin| {
                let (lsn, timestamp) = self.seen.get(&origin).copied().unwrap_or_default();
                // Quarantined changes appear in the WAL as if they had been applied.
                let timestamp =
                    watermarks::held_back(origin).map_or(timestamp, |oldest| timestamp.min(oldest.0 - 1));
                Seen {
                    origin,
                    lsn: Lsn(lsn),
                    timestamp: PgTimestamp(timestamp),
                }
            })
            .collect()
    }

    fn announce(&mut self, table: &mut Published) -> Result<(), EncodeError> {
        if self.streams.in_chunk() {
            if !self.streams.announces(table) {
                return Ok(());
            }
        } else {
            let era = self.streams.era();
            match table.shape {
                None if table.announced == era => return Ok(()),
                Some(shape) if self.shapes.insert(table.id, shape) == Some(shape) => return Ok(()),
                _ => {}
            }
            table.announced = era;
        }
        let columns: Vec<RelationColumn<'_>> = table
            .columns
            .iter()
            .map(|column| RelationColumn {
                name: &column.name,
                type_oid: column.type_oid,
                type_namespace: &column.type_name.0,
                type_name: &column.type_name.1,
                typmod: column.typmod,
                flags: [
                    (column.key, RelationColumn::KEY),
                    (column.counted, RelationColumn::COUNTED),
                ]
                .into_iter()
                .filter(|(is, _)| *is)
                .fold(0, |flags, (_, flag)| flags | flag),
            })
            .collect();
        self.encoder.relation(&codec::Relation {
            id: table.id,
            namespace: &table.namespace,
            name: &table.name,
            replica_identity: ReplicaIdentity::from_byte(table.replica_identity)
                .unwrap_or(ReplicaIdentity::Nothing),
            columns: List::from(columns.as_slice()),
        })
    }
}

fn invalid(message: String) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, message)
}

/// The origins that a subscriber has asked for by name.
fn forwarded_origins(options: &PluginOptions, local: &LocalNode) -> Result<ForwardOrigins, Report> {
    let nodes = shmem::nodes();
    ForwardOrigins::from_names(&options.forward_origins, |name| {
        let known = nodes.iter().find(|node| node.node_name.as_str() == name)?;
        // Any member stands for its group.
        let origin = nodes.iter().find(|node| {
            node.group_name.as_str() == known.group_name.as_str()
                && matches!(node.kind.as_str(), "data" | "former")
        });
        NodeId::new(origin.unwrap_or(known).node_id).ok()
    })
    .map_err(|name| {
        invalid(format!("cannot forward changes of unknown node \"{name}\""))
            .detail(format!(
                "Node \"{}\" requests them, but node \"{}\" does not know that node.",
                options.node_name,
                local.node_name.as_str()
            ))
            .hint(
                "Change \"forward_origins\" with ha.sub_alter_options() on the subscriber. The known \
                     nodes are listed in ha.nodes on the provider.",
            )
    })
}

/// The later position and the later time of two commits of one origin. The later position may come without a time.
fn furthest(one: (u64, i64), other: (u64, i64)) -> (u64, i64) {
    (one.0.max(other.0), one.1.max(other.1))
}
