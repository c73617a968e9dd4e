//! `ha.seen_origins`: what a subscription's provider had applied of other origins, as its stream told.
//!
//! The provider learns it from the WAL as it goes and does not tell twice, so that a stream that starts again would
//! begin knowing nothing, and changes made in turn would be reported as conflicts. In a table, so that standbys have it.
//! Older knowledge is still true, so it may be seconds behind; it decides what is reported, never which row wins. Beside
//! it stands up to when the provider had everything, which it tells every few seconds. That decides, in tables with merge
//! columns, whether a writer knew a delete, so it is written before anything that follows it is applied.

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

/// What was known last, and up to when the provider had everything.
pub(crate) fn load(subscription_id: i32) -> Result<(Vec<(NodeId, PgTimestamp)>, PgTimestamp), Error> {
    let known: Option<(JsonB, i64)> = read_one(
        "SELECT known, settled FROM ha.seen_origins WHERE subscription_id = $1",
        &[subscription_id.into()],
        |row| Ok((row.get(1)?, row.get(2)?)),
    )?;
    let Some((JsonB(known), settled)) = known else {
        return Ok((Vec::new(), PgTimestamp::BEGIN));
    };
    let known: BTreeMap<u32, i64> = serde_json::from_value(known).map_err(|error| unreadable(&error))?;
    let known = known
        .into_iter()
        .filter_map(|(node, timestamp)| Some((NodeId::new(node).ok()?, PgTimestamp(timestamp))))
        .collect();
    Ok((known, PgTimestamp(settled)))
}

/// Up to when each provider had everything.
pub(crate) fn settled() -> Result<Vec<(NodeId, PgTimestamp)>, Error> {
    let told = read(
        "SELECT s.provider_node_id, o.settled FROM ha.seen_origins o JOIN ha.subscription_catalog s USING (subscription_id)",
        &[],
        |row| {
            Ok(NodeId::new(row.get::<i32>(1)?.cast_unsigned())
                .ok()
                .zip(Some(PgTimestamp(row.get(2)?))))
        },
    )?;
    Ok(told.into_iter().flatten().collect())
}

/// Replaces what is known.
pub(crate) fn save(
    subscription_id: i32,
    known: impl Iterator<Item = (NodeId, PgTimestamp)>,
    settled: PgTimestamp,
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
        &[subscription_id.into(), JsonB(known).into(), settled.0.into()],
    )?;
    Ok(())
}
