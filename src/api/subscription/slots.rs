//! The slots that subscriptions have on their providers.

use pg_ha_model::{NodeId, slot_name};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use crate::logical::catalog::pending_cleanup;
use crate::node::peer::connection::{self, Peer, PeerError, Purpose};
use crate::pg::error::{Answer, Report};
use crate::pg::libpq::Patience;
use crate::{guc, pg};

/// What the names of all slots that a subscriber has on its providers begin with; nothing begins with what an id out
/// of range, which the catalog cannot hold, gives.
pub(crate) fn prefix(subscriber_node_id: i32) -> String {
    node_id(subscriber_node_id).map_or_else(|_| "(none)".to_owned(), slot_name::prefix)
}

/// The slot of a subscription.
pub(crate) fn name(subscriber_node_id: i32, subscription: &str) -> Answer<String> {
    Ok(slot_name::slot_name(node_id(subscriber_node_id)?, subscription))
}

fn node_id(number: i32) -> Answer<NodeId> {
    NodeId::new(u32::try_from(number).unwrap_or_default())
        .map_err(|error| Report::new(Code::ERRCODE_DATA_CORRUPTED, error.to_string()))
}

/// Makes the slot; returns the position that it begins at. One of that name that nobody reads from is a leftover and
/// made anew.
///
/// The provider waits for the transactions that run on it, so that this may take long; the caller must not have an
/// xid by then, or two nodes that subscribe to each other would wait for one another.
///
/// From the moment in which the slot may exist and be this call's, the note in `durable::leftovers` says so. (When
/// the wait is cut short the provider goes on making the slot, so it may be there or come.)
pub(crate) fn create(dsn: &str, slot: &str) -> Answer<u64> {
    let mut peer = Peer::connect(dsn, Purpose::Replication, Patience::Interruptible)?;
    let existing = peer.simple(&format!(
        "SELECT active::text FROM pg_catalog.pg_replication_slots WHERE slot_name = {}",
        connection::literal(slot)
    ))?;
    match existing.into_iter().flatten().flatten().next().as_deref() {
        None => {}
        Some("true") => {
            return Err(Report::new(
                Code::ERRCODE_OBJECT_IN_USE,
                format!("slot \"{slot}\" on the provider is in use"),
            )
            .detail(format!("Somebody reads from it on {}.", peer.name()))
            .hint("Is there another node with this node's id, or a server that was copied from this one?"));
        }
        Some(_) => {
            peer.simple(&format!("DROP_REPLICATION_SLOT \"{slot}\""))?;
        }
    }
    let forerunner = Forerunner::make(dsn)?;
    pending_cleanup::set_slot_made(dsn, slot, true)?;
    let command = format!("CREATE_REPLICATION_SLOT \"{slot}\" LOGICAL pg_ha NOEXPORT_SNAPSHOT");
    let begins = match peer.simple_within(&command, guc::slot_timeout()) {
        Ok(made) => begins_at(made, slot)?,
        Err(error) => {
            if matches!(error, PeerError::Server { .. }) {
                // The provider has made nothing; a slot of that name would be somebody else's.
                pending_cleanup::set_slot_made(dsn, slot, false)?;
            }
            return Err(not_made(error));
        }
    };
    if let Some(forerunner) = forerunner {
        forerunner.read_to(begins)?;
    }
    Ok(begins)
}

fn not_made(error: PeerError) -> Report {
    let PeerError::Timeout { peer, seconds } = error else {
        return error.into();
    };
    Report::new(
        Code::ERRCODE_LOCK_NOT_AVAILABLE,
        format!("the provider did not make the slot within {seconds} s"),
    )
    .detail(format!(
        "A slot is ready once all transactions that run on {peer} have ended."
    ))
    .hint("Look for long transactions there in pg_stat_activity, or allow more time with ha.slot_timeout.")
}

/// A temporary slot that is there before the one that is wanted, so that the latter can always be read.
///
/// Whoever reads a new slot begins where its making began, and finds out anew which transactions changed the catalog.
/// PostgreSQL (seen on 15.20, with all output plugins) then misses some of those that ended before the slot was ready.
/// A transaction that began in the meantime and writes to a table that one of them had emptied or rewritten cannot be
/// decoded, ever: "could not map filenode … to relation OID". With transactions that do nothing else, that met two of
/// three slots. But where another slot has left its snapshot on disk, a reader takes that one, and it is whole. So this
/// slot reads over the place where the wanted one begins.
struct Forerunner {
    peer: Peer,
    slot: String,
}

impl Forerunner {
    /// None where the provider has no room for another slot: most slots are sound without it.
    fn make(dsn: &str) -> Answer<Option<Self>> {
        // SQL, since that takes none of the provider's walsenders.
        let mut peer = Peer::connect(dsn, Purpose::Sql, Patience::Interruptible)?;
        // That of an earlier try which was interrupted may still be there, for as long as transactions run.
        let slot = format!("ha_forerunner_{:x}", pg::now());
        let command = format!(
            "SET lock_timeout = 0; SET statement_timeout = 0; \
             SELECT FROM pg_catalog.pg_create_logical_replication_slot('{slot}', 'pg_ha', temporary => true)"
        );
        match peer.simple_within(&command, guc::slot_timeout()) {
            Ok(_) => Ok(Some(Self { peer, slot })),
            Err(PeerError::Server { error, .. }) if error.sqlstate == NO_ROOM => Ok(None),
            Err(error) => Err(not_made(error)),
        }
    }

    /// Up to the position at which the wanted slot is ready. The slot goes with the connection.
    fn read_to(mut self, position: u64) -> Answer<()> {
        let command = format!(
            "SELECT pg_catalog.pg_replication_slot_advance({}, '{}')",
            connection::literal(&self.slot),
            pg_ha_model::Lsn(position)
        );
        self.peer.simple_within(&command, guc::slot_timeout())?;
        Ok(())
    }
}

/// configuration_limit_exceeded: "all replication slots are in use".
const NO_ROOM: &str = "53400";

/// The position in the answer to CREATE_REPLICATION_SLOT: name, position, and what does not matter here.
fn begins_at(made: Vec<Vec<Option<String>>>, slot: &str) -> Answer<u64> {
    let position = made.into_iter().flatten().flatten().nth(1);
    position
        .as_deref()
        .and_then(|position| position.parse::<pg_ha_model::Lsn>().ok())
        .map(|position| position.0)
        .ok_or_else(|| {
            Report::new(
                Code::ERRCODE_PROTOCOL_VIOLATION,
                format!("the provider did not say where slot \"{slot}\" begins"),
            )
            .detail(format!("It answered {position:?}."))
            .hint("Is it a PostgreSQL server of version 15 or newer?")
        })
}

/// Says which slot is left where, and how to drop it.
pub(crate) fn warn_left(slot: &str, provider: &str, error: PeerError) {
    let reason = Report::from(error);
    let detail = match reason.detail_text() {
        Some(detail) => format!("{}: {detail}", reason.message()),
        None => reason.message().to_owned(),
    };
    Report::new(
        Code::ERRCODE_WARNING,
        format!("slot \"{slot}\" is left on {provider}, where it keeps WAL from being removed"),
    )
    .detail(detail)
    .hint(format!(
        "It is dropped as soon as that node answers. To drop it at once, run there: \
         SELECT pg_drop_replication_slot({});",
        pgrx::spi::quote_literal(slot)
    ))
    .warn();
}
