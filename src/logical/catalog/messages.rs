//! The logical messages that pg_ha writes to the WAL, and other names that both ends of a stream must know.

use std::collections::BTreeMap;

use pg_ha_model::{NodeId, slot_name};
use serde::{Deserialize, Serialize};

use crate::pg::origin;
use crate::pg::slot::view;
use crate::pg::spi::Error;

/// The logical message by which a subscriber learns whether the provider's commits wait for it; `on` or `off`.
pub(crate) const SYNCHRONOUS_MESSAGE: &str = "pg_ha.synchronous";

/// The logical message that begins a forwarded transaction which was quarantined upstream. It holds the true position,
/// in eight little-endian bytes.
pub(crate) const RETRIED_MESSAGE: &str = "pg_ha.retried";

/// The prefix of relay messages. Only the output plugin of this server reads them.
pub(crate) const RELAY_MESSAGE: &core::ffi::CStr = c"pg_ha.relay";

/// The most bytes of rows in one of them. PostgreSQL can neither replay nor decode a WAL record of 1 GB.
pub(crate) const MAX_RELAYED_BYTES: usize = 1000 << 20;

/// The prefix of pre-image messages. Only the output plugin of this server reads them.
pub(crate) const PRE_IMAGE_MESSAGE: &core::ffi::CStr = c"pg_ha.note";

/// The prefix of the GIDs of transactions that are prepared here on behalf of a provider.
pub(crate) const GID_PREFIX: &str = "pg_ha_";

/// The prefix of the watermark message, which carries [`WatermarkMessage`].
pub(crate) const WATERMARK_MESSAGE: &str = "pg_ha.settled";

/// The prefix of the message by which a node reports that its later writes may depend on a fetched row. The text is
/// that row's commit time (microseconds since 2000).
pub(crate) const AHEAD_MESSAGE: &str = "pg_ha.ahead";

/// Writes that message, before the fetched row becomes visible. It is not transactional.
pub(crate) fn emit_ahead(time: i64) {
    origin::log_message(AHEAD_MESSAGE, &time.to_string(), false);
}

/// The prefix of the message by which a node reports that it has quarantined a transaction and applies later ones. The
/// text is that transaction's commit time.
pub(crate) const GAP_MESSAGE: &str = "pg_ha.gap";

/// Writes that message, as [`emit_ahead`] does.
pub(crate) fn emit_gap(time: i64) {
    origin::log_message(GAP_MESSAGE, &time.to_string(), false);
}

/// The contents of [`WATERMARK_MESSAGE`]. Times are microseconds since 2000.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct WatermarkMessage {
    /// When it was written: `applied` was true then.
    pub(crate) at: i64,
    /// All commits of the node up to this time come before the message.
    pub(crate) floor: i64,
    /// The node's applied watermark.
    pub(crate) settled: i64,
    /// How far it has applied each origin, by node id; without a time: not known yet.
    pub(crate) applied: BTreeMap<u16, Option<i64>>,
    /// No transaction in its quarantine is newer; 0: it is empty. Old messages in unsent WAL do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gap_end: Option<i64>,
    /// While it has such transactions: up to when each origin's are applied or quarantined, by node id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) received: BTreeMap<u16, i64>,
}

/// A [`WatermarkMessage`] as it is sent.
#[derive(Serialize)]
struct SentWatermark<'m> {
    #[serde(flatten)]
    message: &'m WatermarkMessage,
    /// The ids of the nodes that have a slot here after the floor was taken; 0 stands for an unknown one.
    subscribers: Vec<u16>,
}

/// The subscribers that the content of a watermark message names. Old messages do not say.
pub(crate) fn subscribers_in_watermark(content: &[u8]) -> Option<Vec<u16>> {
    #[derive(Deserialize)]
    struct Received {
        subscribers: Vec<u16>,
    }
    let received: Received = serde_json::from_slice(content).ok()?;
    Some(received.subscribers)
}

/// Writes the watermark message. It is not transactional, and the caller does not wait for it to be durable.
pub(crate) fn emit_watermark(message: &WatermarkMessage) -> Result<(), Error> {
    let subscribers = view::confirmed(None)?
        .iter()
        .map(|slot| slot_name::subscriber_of(&slot.slot_name).map_or(0, NodeId::get))
        .collect();
    let content =
        serde_json::to_string(&SentWatermark { message, subscribers }).map_err(|error| Error::Content {
            table: "the watermark message",
            reason: error.to_string(),
        })?;
    origin::log_message(WATERMARK_MESSAGE, &content, false);
    Ok(())
}
