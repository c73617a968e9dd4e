//! `ha.kept_transactions` and `ha.kept_changes`: deferred transactions, which are prepared on a provider and could not
//! be prepared here. Those that could are found in `pg_prepared_xacts`.

use pgrx::datum::TimestampWithTimeZone;

use crate::pg::spi::{Error, execute, read, read_one};

/// The local state of a transaction that a provider has prepared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PreparedState {
    Nothing,
    /// It is prepared here too.
    Prepared,
    /// Its changes are stored until it commits; these subtransactions of it were rolled back.
    Deferred(Vec<u32>),
}

/// Looks it up by its xid on the provider and by its local GID. Another role's transaction with that GID does not
/// count.
pub(crate) fn find(subscription_id: i32, xid: u32, local_gid: &str) -> Result<PreparedState, Error> {
    let deferred = read_one(
        "SELECT aborted FROM ha.kept_transactions WHERE subscription_id = $1 AND xid = $2",
        &[subscription_id.into(), i64::from(xid).into()],
        |row| row.get::<Vec<i64>>(1),
    )?;
    if let Some(aborted) = deferred {
        return Ok(PreparedState::Deferred(
            aborted.into_iter().map(|subxid| subxid as u32).collect(),
        ));
    }
    let prepared = read_one(
        "SELECT true FROM pg_catalog.pg_prepared_xacts \
          WHERE gid = $1 AND database = pg_catalog.current_database() AND owner = current_user",
        &[local_gid.into()],
        |row| row.get::<bool>(1),
    )?;
    Ok(prepared.map_or(PreparedState::Nothing, |_| PreparedState::Prepared))
}

/// Stores a deferred transaction; its changes follow, by [`store_frame`].
pub(crate) fn defer(
    subscription_id: i32,
    xid: u32,
    gid: &str,
    prepared_at: i64,
    reason: &str,
    aborted: Vec<i64>,
) -> Result<(), Error> {
    let prepared_at = TimestampWithTimeZone::try_from(prepared_at).unwrap_or_else(|_| pgrx::datum::now());
    execute(
        "INSERT INTO ha.kept_transactions (subscription_id, xid, gid, prepared_at, reason, aborted) \
         VALUES ($1, $2, $3, $4, $5, $6)",
        &[
            subscription_id.into(),
            i64::from(xid).into(),
            gid.into(),
            prepared_at.into(),
            reason.into(),
            aborted.into(),
        ],
    )?;
    Ok(())
}

pub(crate) fn store_frame(subscription_id: i32, xid: u32, number: i32, frame: &[u8]) -> Result<(), Error> {
    execute(
        "INSERT INTO ha.kept_changes (subscription_id, xid, number, frame) VALUES ($1, $2, $3, $4)",
        &[
            subscription_id.into(),
            i64::from(xid).into(),
            number.into(),
            frame.into(),
        ],
    )?;
    Ok(())
}

/// One frame; none after the last.
pub(crate) fn frame(subscription_id: i32, xid: u32, number: i32) -> Result<Option<Vec<u8>>, Error> {
    read_one(
        "SELECT frame FROM ha.kept_changes WHERE subscription_id = $1 AND xid = $2 AND number = $3",
        &[subscription_id.into(), i64::from(xid).into(), number.into()],
        |row| row.get::<Vec<u8>>(1),
    )
}

/// Removes a transaction and its changes. Foreign keys do not cascade where changes are applied.
pub(crate) fn remove(subscription_id: i32, xid: u32) -> Result<(), Error> {
    for table in ["ha.kept_changes", "ha.kept_transactions"] {
        execute(
            &format!("DELETE FROM {table} WHERE subscription_id = $1 AND xid = $2"),
            &[subscription_id.into(), i64::from(xid).into()],
        )?;
    }
    Ok(())
}

/// The provider's GIDs of a subscription's deferred transactions.
pub(crate) fn deferred_gids(subscription_id: i32) -> Result<Vec<String>, Error> {
    read(
        "SELECT gid FROM ha.kept_transactions WHERE subscription_id = $1 ORDER BY prepared_at",
        &[subscription_id.into()],
        |row| row.get(1),
    )
}

/// The GIDs of the transactions that are prepared here for a subscription.
pub(crate) fn local_gids(prefix: &str) -> Result<Vec<String>, Error> {
    read(
        "SELECT gid FROM pg_catalog.pg_prepared_xacts \
          WHERE pg_catalog.starts_with(gid, $1) AND database = pg_catalog.current_database() ORDER BY prepared",
        &[prefix.into()],
        |row| row.get(1),
    )
}
