//! The slots that subscriptions have on their providers.

use pg_ha_model::sql::quote_literal;
use pg_ha_model::{NodeId, slot_name};

use crate::logical::catalog::pending_cleanup;
use crate::node::peer::connection::{Peer, PeerError, Purpose};
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::{guc, pg};

/// The name prefix of all slots of a subscriber. An id out of range, which the catalog cannot hold, gives a prefix that
/// matches no slot.
pub(crate) fn prefix(subscriber_node_id: i32) -> String {
    node_id(subscriber_node_id).map_or_else(|_| "(none)".to_owned(), slot_name::prefix)
}

/// The slot of a subscription. `further`: the provider's database, unless that is its first.
pub(crate) fn name(
    subscriber_node_id: i32,
    subscription: &str,
    further: Option<&str>,
    provider_uid: &str,
) -> SqlResult<String> {
    let subscriber = node_id(subscriber_node_id)?;
    Ok(match further {
        Some(database) => slot_name::in_further_database(subscriber, subscription, database, provider_uid),
        None => slot_name::slot_name(subscriber, subscription),
    })
}

fn node_id(number: i32) -> SqlResult<NodeId> {
    NodeId::new(u32::try_from(number).unwrap_or_default())
        .map_err(|error| report!(ERRCODE_DATA_CORRUPTED, error.to_string()))
}

/// Creates the slot and returns its start LSN. An inactive slot of that name is an orphan and is dropped first.
///
/// The provider waits for the transactions that run on it, so that this may take long; the caller must not have an
/// xid by then, or two nodes that subscribe to each other would wait for one another.
///
/// The pending cleanup entry is marked as soon as this call may have created the slot. If the wait is interrupted the
/// provider continues, so the slot may exist already or appear later.
pub(crate) fn create(dsn: &str, slot: &str) -> SqlResult<u64> {
    let mut peer = Peer::connect(dsn, Purpose::Replication, InterruptMode::Interruptible)?;
    let existing = peer.simple(&format!(
        "SELECT active::text FROM pg_catalog.pg_replication_slots \
          WHERE slot_name = {} AND database = pg_catalog.current_database()",
        quote_literal(slot)
    ))?;
    match existing.value().as_deref() {
        None => {}
        Some("true") => {
            return Err(report!(
                ERRCODE_OBJECT_IN_USE,
                "replication slot \"{slot}\" on the provider is in use"
            )
            .detail(format!("Another process is reading from it on {}.", peer.name()))
            .hint(
                "Check for another node with this node's id, or for a server that was copied from this one.",
            ));
        }
        Some(_) => {
            peer.simple(&format!("DROP_REPLICATION_SLOT \"{slot}\""))?;
        }
    }
    let helper = SnapshotHelperSlot::create(dsn)?;
    pending_cleanup::set_slot_made(dsn, slot, true)?;
    let command = format!("CREATE_REPLICATION_SLOT \"{slot}\" LOGICAL pg_ha NOEXPORT_SNAPSHOT");
    let begins = match peer.simple_within(&command, guc::slot_timeout()) {
        Ok(made) => start_lsn(made, slot)?,
        Err(error) => {
            if matches!(error, PeerError::Server { .. }) {
                // The provider created nothing, so a slot of that name would not be ours.
                pending_cleanup::set_slot_made(dsn, slot, false)?;
            }
            return Err(creation_error(error));
        }
    };
    if let Some(helper) = helper {
        helper.advance_to(begins)?;
    }
    Ok(begins)
}

fn creation_error(error: PeerError) -> Report {
    let PeerError::Timeout { peer, seconds } = error else {
        return error.into();
    };
    report!(
        ERRCODE_LOCK_NOT_AVAILABLE,
        "could not create replication slot on the provider within {seconds} s"
    )
    .detail(format!(
        "Slot creation waits for all running transactions on {peer} to end."
    ))
    .hint("Look for long transactions in the provider's pg_stat_activity, or raise ha.slot_timeout.")
}

/// A temporary slot that is created before the real one, to ensure that the real one can be decoded.
///
/// Decoding of a new slot starts where its creation began, and rebuilds the list of transactions that changed the
/// catalog. PostgreSQL (15.20, with any output plugin) then misses some that ended before the slot was ready. If one of
/// them truncated or rewrote a table, a transaction that began meanwhile and writes to that table can never be decoded:
/// "could not map filenode … to relation OID". A workload of only such transactions breaks two slots in three.
///
/// A snapshot that another slot has serialized to disk is complete, and decoding prefers it. So the helper slot is
/// advanced past the start of the real one.
struct SnapshotHelperSlot {
    peer: Peer,
    slot: String,
}

impl SnapshotHelperSlot {
    /// Returns `None` if the provider has no free slot. Most slots work without a helper.
    fn create(dsn: &str) -> SqlResult<Option<Self>> {
        // SQL, since that takes none of the provider's walsenders.
        let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)?;
        // A unique name: the helper of an interrupted attempt exists until its server notices that the client is gone.
        let slot = format!("ha_forerunner_{:x}", pg::now());
        let command = format!(
            "SET lock_timeout = 0; SET statement_timeout = 0; SET client_connection_check_interval = 1000; \
             SELECT FROM pg_catalog.pg_create_logical_replication_slot('{slot}', 'pg_ha', temporary => true)"
        );
        match peer.simple_within(&command, guc::slot_timeout()) {
            Ok(_) => Ok(Some(Self { peer, slot })),
            Err(PeerError::Server { error, .. }) if error.sqlstate == NO_FREE_SLOT => Ok(None),
            Err(error) => Err(creation_error(error)),
        }
    }

    /// Advances to the start LSN of the real slot. The helper is dropped when the connection closes.
    fn advance_to(mut self, position: u64) -> SqlResult<()> {
        let command = format!(
            "SELECT pg_catalog.pg_replication_slot_advance({}, '{}')",
            quote_literal(&self.slot),
            pg_ha_model::Lsn(position)
        );
        self.peer.simple_within(&command, guc::slot_timeout())?;
        Ok(())
    }
}

/// configuration_limit_exceeded: "all replication slots are in use".
const NO_FREE_SLOT: &str = "53400";

/// The LSN in the result of CREATE_REPLICATION_SLOT, which is its second column.
fn start_lsn(made: Vec<Vec<Option<String>>>, slot: &str) -> SqlResult<u64> {
    let position = made.into_iter().flatten().flatten().nth(1);
    position
        .as_deref()
        .and_then(|position| position.parse::<pg_ha_model::Lsn>().ok())
        .map(|position| position.0)
        .ok_or_else(|| {
            report!(
                ERRCODE_PROTOCOL_VIOLATION,
                "provider did not return the start LSN of replication slot \"{slot}\""
            )
            .detail(format!("The response was {position:?}."))
            .hint("Check that the provider runs PostgreSQL 15 or later.")
        })
}

/// Warns that a slot remains on the provider, and explains how to drop it.
pub(crate) fn warn_not_dropped(slot: &str, provider: &str, error: PeerError) {
    let reason = Report::from(error);
    let detail = match reason.detail_text() {
        Some(detail) => format!("{}: {detail}", reason.message()),
        None => reason.message().to_owned(),
    };
    report!(
        ERRCODE_WARNING,
        "could not drop replication slot \"{slot}\" on {provider}"
    )
    .detail(detail)
    .hint(format!(
        "The slot retains WAL, and is dropped automatically when that node is reachable. To drop it now, run \
         there: SELECT pg_drop_replication_slot({});",
        pgrx::spi::quote_literal(slot)
    ))
    .warn();
}
