//! `ha.seen_origins`: the version vector and applied watermark that a subscription's provider last reported.
//!
//! The provider learns its vector from the WAL as it decodes and does not resend it. A restarted stream would begin
//! with none, and changes made in turn would be reported as conflicts. It is in a table so that standbys have it. An
//! older vector is still true, so it may be seconds behind; it decides what is reported, never which row wins.
//!
//! The provider reports its applied watermark every few seconds. In tables with merge columns that decides whether a
//! writer knew a delete, so it is stored before any later change is applied.

use std::collections::BTreeMap;

use pg_ha_model::{NodeId, PgTimestamp};
use pgrx::JsonB;

use crate::pg::spi::{Error, execute, read, read_one};

fn unreadable(error: &serde_json::Error) -> Error {
    Error::Content {
        table: "ha.seen_origins",
        reason: error.to_string(),
    }
}

/// The provider's last version vector and applied watermark.
pub(crate) fn load(subscription_id: i32) -> Result<(Vec<(NodeId, PgTimestamp)>, PgTimestamp), Error> {
    let known: Option<(JsonB, i64)> = read_one(
        "SELECT known, settled FROM ha.seen_origins WHERE subscription_id = $1",
        &[subscription_id.into()],
        columns!(_, _),
    )?;
    let Some((JsonB(known), watermark)) = known else {
        return Ok((Vec::new(), PgTimestamp::BEGIN));
    };
    let known: BTreeMap<u32, i64> = serde_json::from_value(known).map_err(|error| unreadable(&error))?;
    let known = known
        .into_iter()
        .filter_map(|(node, timestamp)| Some((NodeId::new(node).ok()?, PgTimestamp(timestamp))))
        .collect();
    Ok((known, PgTimestamp(watermark)))
}

/// The applied watermark that each provider last reported.
pub(crate) fn reported_watermarks() -> Result<Vec<(NodeId, PgTimestamp)>, Error> {
    let reported = read(
        "SELECT s.provider_node_id, o.settled FROM ha.seen_origins o JOIN ha.subscription_catalog s USING (subscription_id)",
        &[],
        |row| {
            Ok(NodeId::new(row.get::<i32>(1)?.cast_unsigned())
                .ok()
                .zip(Some(PgTimestamp(row.get(2)?))))
        },
    )?;
    Ok(reported.into_iter().flatten().collect())
}

/// Replaces the stored vector and watermark.
pub(crate) fn save(
    subscription_id: i32,
    known: impl Iterator<Item = (NodeId, PgTimestamp)>,
    watermark: PgTimestamp,
) -> Result<(), Error> {
    let known: BTreeMap<u32, i64> = known
        .map(|(node, timestamp)| (u32::from(node.get()), timestamp.0))
        .collect();
    let known = serde_json::to_value(known).map_err(|error| unreadable(&error))?;
    // A subscription that is being dropped takes its row along.
    execute(
        "INSERT INTO ha.seen_origins \
         SELECT subscription_id, $2, $3 FROM ha.subscription_catalog WHERE subscription_id = $1 \
         ON CONFLICT (subscription_id) DO UPDATE SET known = excluded.known, settled = excluded.settled",
        &[subscription_id.into(), JsonB(known).into(), watermark.0.into()],
    )?;
    Ok(())
}
