//! The tokens in `ha.write_sets`, and the messages of consistency in the change stream.

use pg_ha_replication::consistency::confirmation::Confirmation;
use pg_ha_replication::consistency::lease::{Carried, Ticket};
use pg_ha_replication::consistency::token::{GroupId, Token};
use serde::{Deserialize, Serialize};

use super::membership::extension_relation;
use crate::pg::spi::{Error, execute};
use crate::pg::{boottime, origin, systable, xact};
use crate::shmem::{leases, tokens, watermarks};

/// The transactional message with a [`Move`], from the group that gives the token away.
pub(crate) const HANDOVER_MESSAGE: &str = "pg_ha.token";

/// The message with a [`Position`] from the group that has received the token. Its writes follow. Not transactional.
pub(crate) const POSITION_MESSAGE: &str = "pg_ha.token_position";

/// The message with a [`TokenRequest`]. Not transactional.
pub(crate) const REQUEST_MESSAGE: &str = "pg_ha.token_request";

/// The empty message by which a commit asks for a [`CONFIRMED_MESSAGE`].
pub(crate) const CONFIRM_MESSAGE: &str = "pg_ha.confirm";

/// The message with a [`Confirmed`]. Not transactional.
pub(crate) const CONFIRMED_MESSAGE: &str = "pg_ha.confirmed";

/// The message with a [`LeaseRequest`]. Not transactional.
pub(crate) const LEASE_REQUEST_MESSAGE: &str = "pg_ha.lease_request";

/// The message with [`Grants`]. Not transactional.
pub(crate) const LEASE_MESSAGE: &str = "pg_ha.lease";

/// The transactional message with the channel and the payload of a notification.
pub(crate) const NOTIFY_MESSAGE: &str = "pg_ha.notify";

/// Whether a message is one of these, except a notification. That counts as a change.
pub(crate) fn is_message(prefix: &str) -> bool {
    [
        HANDOVER_MESSAGE,
        POSITION_MESSAGE,
        REQUEST_MESSAGE,
        CONFIRM_MESSAGE,
        CONFIRMED_MESSAGE,
        LEASE_REQUEST_MESSAGE,
        LEASE_MESSAGE,
    ]
    .contains(&prefix)
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) write_set: i64,
    pub(crate) token: Token,
    /// Where the giver's last write ends in its stream.
    #[serde(default)]
    pub(crate) last_write: Option<u64>,
    /// The read leases that are running.
    #[serde(default)]
    pub(crate) leases: Option<Vec<Carried>>,
    /// The groups that stopped answering the giver while it held the token, with its positions in their streams.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unheard: Vec<(GroupId, u64)>,
}

impl Move {
    /// One of which nothing more is known.
    pub(crate) fn bare(write_set: i64, token: Token) -> Move {
        Move {
            write_set,
            token,
            last_write: None,
            leases: None,
            unheard: Vec::new(),
        }
    }
}

/// Asks every holder for the read leases of its tokens.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LeaseRequest {
    pub(crate) ticket: Ticket,
    /// The sender's running streams, with their applied positions.
    pub(crate) applied: Vec<(GroupId, u64)>,
    /// Moves between other groups that their recipients have not announced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) relayed: Vec<Move>,
}

/// Grants each of these requests a read lease for each of these write sets.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Grants {
    pub(crate) readers: Vec<(GroupId, Ticket)>,
    pub(crate) write_sets: Vec<i64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) moved: Move,
    /// The sender's version vector: node ids with commit times. It covers the writes of earlier holders.
    pub(crate) applied: Vec<(u16, i64)>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TokenRequest {
    pub(crate) write_set: i64,
    /// False withdraws the request.
    pub(crate) is_wanted: bool,
    /// The sender's DDL waits for it, and keeps tables frozen meanwhile.
    pub(crate) for_ddl: bool,
    /// None of its waiting sessions has a lock that others may wait for.
    #[serde(default)]
    pub(crate) is_without_locks: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Confirmed {
    pub(crate) origin: GroupId,
    pub(crate) confirmation: Confirmation,
    /// No earlier primary of the sender's group can still have a read lease.
    #[serde(default)]
    pub(crate) under_lease: bool,
}

/// Writes a message as this group's own, also in an applier. Returns its end.
pub(crate) fn emit(prefix: &str, content: &impl Serialize, transactional: bool) -> u64 {
    let content = serde_json::to_string(content).unwrap_or_default();
    origin::as_local(|| origin::log_message(prefix, &content, transactional))
}

/// A write set's token as last committed. In a transaction.
pub(crate) fn current(write_set: i64) -> Option<Token> {
    let rows = systable::all(extension_relation(c"write_sets")?, |row| {
        let token = Token {
            number: row.bigint(c"token_number"),
            holder: row.integer(c"holder"),
            giver: row.integer(c"giver"),
        };
        (row.bigint(c"write_set_id") == write_set).then_some(token)
    });
    rows.into_iter().flatten().next()
}

/// The name of the group that holds a write set's token, unless that is this one. In a transaction; needs no privilege.
pub(crate) fn holder_name(write_set: i64) -> Option<String> {
    let holder = current(write_set)?.holder;
    crate::shmem::local_node().filter(|local| local.origin_id.cast_signed() != holder)?;
    let names = systable::all(extension_relation(c"node_catalog")?, |row| {
        (row.integer(c"node_id") == holder).then(|| row.name(c"group_name"))
    });
    names.into_iter().flatten().next()
}

/// Stores a move unless it is known, and returns whether it did. `lacks`: the parted group whose last writes are missing.
pub(crate) fn store(write_set: i64, token: Token, lacks: Option<GroupId>) -> Result<bool, Error> {
    let stored = execute(
        "UPDATE ha.write_sets SET token_number = $2, holder = $3, giver = $4, lacks = coalesce($5, lacks) \
          WHERE write_set_id = $1 AND token_number < $2",
        &[
            write_set.into(),
            token.number.into(),
            token.holder.into(),
            token.giver.into(),
            lacks.into(),
        ],
    )?;
    xact::after_commit(tokens::note_move);
    Ok(stored > 0)
}

/// Applies a move. Its recipient announces it before the commit, and so before any of its writes.
pub(crate) fn receive(mut moved: Move, here: GroupId) -> Result<(), Error> {
    if store(moved.write_set, moved.token, None)? && moved.token.holder == here {
        match (leases::get(), moved.leases.take()) {
            (Some(own), Some(carried)) => {
                let now = boottime::now_ms();
                own.honoured.write(|honoured| honoured.adopt(&carried, here, now));
            }
            (Some(own), None) => own.assume_all(),
            (None, _) => {}
        }
        let applied = watermarks::all_reached().map(|(node, time)| (node.get(), time.0));
        let applied = applied.collect();
        emit(POSITION_MESSAGE, &Position { moved, applied }, false);
    }
    Ok(())
}
