//! The logical messages that pg_ha writes to the WAL, and other names that both ends of a stream must know.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::pg::origin;
use crate::pg::spi::Error;

/// The logical message by which a subscriber learns whether the provider's commits wait for it; `on` or `off`.
pub(crate) const SYNCHRONOUS_MESSAGE: &str = "pg_ha.synchronous";

/// The logical message that begins a forwarded transaction which had been set aside on its way; its true position,
/// in eight bytes with the least first.
pub(crate) const RETRIED_MESSAGE: &str = "pg_ha.retried";

/// The prefix of relay messages. Only the output plugin of this server reads them.
pub(crate) const RELAY_MESSAGE: &core::ffi::CStr = c"pg_ha.relay";

/// The prefix of pre-image messages. Only the output plugin of this server reads them.
pub(crate) const NOTE_MESSAGE: &core::ffi::CStr = c"pg_ha.note";

/// How the names of all transactions begin that are prepared here for a provider's.
pub(crate) const GID_PREFIX: &str = "pg_ha_";

/// The prefix of the watermark message, which carries [`Settled`].
pub(crate) const MESSAGE: &str = "pg_ha.settled";

/// The prefix of the message by which a node tells that what it writes from here on may rest on a row that it asked for, as
/// new as the message's text says (microseconds since 2000).
pub(crate) const AHEAD_MESSAGE: &str = "pg_ha.ahead";

/// Writes that message, before what was learned can be seen by anybody. It counts whatever becomes of the transaction.
pub(crate) fn tell_ahead(time: i64) {
    origin::log_message(AHEAD_MESSAGE, &time.to_string(), false);
}

/// The prefix of the message by which a node tells that it has set aside a transaction of the time that the text says, and
/// applies later ones.
pub(crate) const GAP_MESSAGE: &str = "pg_ha.gap";

/// Writes that message, as [`tell_ahead`] does.
pub(crate) fn tell_gap(time: i64) {
    origin::log_message(GAP_MESSAGE, &time.to_string(), false);
}

/// What [`MESSAGE`] says. Times are microseconds since 2000.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) struct Settled {
    /// When it was written: `applied` was true then.
    pub(crate) at: i64,
    /// All commits of the node up to this time come before the message.
    pub(crate) floor: i64,
    /// Up to here the node has everything of everybody whose changes come to it.
    pub(crate) settled: i64,
    /// The same of each of them, by number; without a time: not known yet.
    pub(crate) applied: BTreeMap<u16, Option<i64>>,
}

/// Writes it, beside any transaction. Nobody waits for it to be durable.
pub(crate) fn tell(settled: &Settled) -> Result<(), Error> {
    let content = serde_json::to_string(settled).map_err(|error| Error::Content {
        table: "the message of what is settled",
        reason: error.to_string(),
    })?;
    origin::log_message(MESSAGE, &content, false);
    Ok(())
}
