//! `ha.copied_progress`: how far a provider had applied third nodes when a table was copied from it.

use pg_ha_model::{Lsn, NodeId};
use pg_ha_replication::origin::sync_progress::SyncProgress;

use crate::pg::spi::{Error, execute, read, read_one};

/// Everything that a node committed before this position of its own WAL has been applied somewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeProgress {
    pub(crate) node_id: i32,
    pub(crate) node_uid: String,
    pub(crate) lsn: u64,
    /// Which of that node's sets are received from it, as text.
    pub(crate) replication_sets: String,
}

/// For queries anywhere: node, its uid, the position and the sets, as text.
pub(crate) const QUERY: &str = "SELECT p.node_id::text, p.node_uid::text, p.lsn::text, coalesce(s.replication_sets::text, '{}') \
      FROM ha.applied_progress() p JOIN ha.nodes n USING (node_id) \
      LEFT JOIN ha.subscriptions s ON s.provider_node = n.node_name";

/// This node's progress for each node that it subscribes to.
pub(crate) fn here() -> Result<Vec<NodeProgress>, Error> {
    read(
        "SELECT p.node_id, p.node_uid::text, (p.lsn - '0/0'::pg_lsn)::bigint, s.replication_sets::text \
           FROM ha.applied_progress() p \
           JOIN ha.subscription_catalog s ON s.provider_node_id = p.node_id",
        &[],
        |row| {
            Ok(NodeProgress {
                node_id: row.get(1)?,
                node_uid: row.get(2)?,
                lsn: row.get::<i64>(3)?.cast_unsigned(),
                replication_sets: row.get(4)?,
            })
        },
    )
}

/// Records, in the transaction that copies these tables, how far the copy includes other nodes' changes.
pub(crate) fn record(table_ids: &[i32], progress: &[NodeProgress]) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.copied_progress WHERE table_id = ANY ($1)",
        &[table_ids.to_vec().into()],
    )?;
    execute(
        "DELETE FROM ha.subscription_tables old USING ha.subscription_tables new \
          WHERE new.table_id = ANY ($1) AND old.subscription_id IS NULL \
            AND (old.nspname, old.relname) = (new.nspname, new.relname)",
        &[table_ids.to_vec().into()],
    )?;
    for known in progress {
        execute(
            "INSERT INTO ha.copied_progress (table_id, node_id, node_uid, lsn, replication_sets) \
             SELECT pg_catalog.unnest($1), $2, $3::uuid, '0/0'::pg_lsn + $4::numeric, $5::text[]",
            &[
                table_ids.to_vec().into(),
                known.node_id.into(),
                known.node_uid.as_str().into(),
                known.lsn.cast_signed().into(),
                known.replication_sets.as_str().into(),
            ],
        )?;
    }
    Ok(())
}

/// Before a subscription is dropped: keeps the progress of its copies for the remaining subscriptions.
pub(crate) fn detach_from_subscription(subscription_id: i32) -> Result<(), Error> {
    execute(
        "WITH kept AS ( \
             UPDATE ha.subscription_tables \
                SET subscription_id = NULL, state = 'ready', sync_lsn = least(copied_lsn, sync_lsn) \
              WHERE subscription_id = $1 AND copied_lsn IS NOT NULL RETURNING table_id, sync_lsn) \
         INSERT INTO ha.copied_progress (table_id, node_id, node_uid, lsn) \
         SELECT kept.table_id, n.node_id, n.node_uid, kept.sync_lsn \
           FROM kept, ha.subscription_catalog s JOIN ha.node_catalog n ON n.node_id = s.provider_node_id \
          WHERE s.subscription_id = $1 ON CONFLICT DO NOTHING",
        &[subscription_id.into()],
    )?;
    execute(
        "DELETE FROM ha.subscription_tables \
          WHERE subscription_id IS NULL AND NOT EXISTS (SELECT FROM ha.subscription_catalog WHERE subscription_id <> $1)",
        &[subscription_id.into()],
    )?;
    Ok(())
}

/// How far a table's last copy, made by another subscription, covers the changes that this one may deliver. That
/// includes the copy's provider, and third nodes if the provider received all the sets that this subscription does.
/// Empty if this subscription's slot is younger than the copy and delivers only its provider's own writes.
pub(crate) fn sync_progress(subscription_id: i32, schema: &str, name: &str) -> Result<SyncProgress, Error> {
    let found = read(
        "SELECT held.node_id, (held.lsn - '0/0'::pg_lsn)::bigint \
           FROM (SELECT table_id, subscription_id, copied_at, least(copied_lsn, sync_lsn) AS lsn FROM ha.subscription_tables \
                  WHERE nspname = $2::text::name AND relname = $3::text::name AND copied_at IS NOT NULL \
                  ORDER BY copied_at DESC LIMIT 1) copy \
           JOIN ha.subscription_catalog s ON s.subscription_id = $1, \
           LATERAL (SELECT p.node_id, p.lsn FROM ha.copied_progress p JOIN ha.node_catalog n USING (node_id, node_uid) \
                     WHERE p.table_id = copy.table_id AND coalesce(s.replication_sets <@ p.replication_sets, true) \
                    UNION ALL \
                    SELECT c.provider_node_id, copy.lsn FROM ha.subscription_catalog c \
                     WHERE c.subscription_id = copy.subscription_id AND c.provider_node_id <> s.provider_node_id) held \
          WHERE copy.subscription_id IS DISTINCT FROM $1 AND held.lsn IS NOT NULL \
            AND (s.created_at < copy.copied_at OR held.node_id <> s.provider_node_id)",
        &[subscription_id.into(), schema.into(), name.into()],
        |row| {
            let (node, position) = (
                row.get::<i32>(1)?.cast_unsigned(),
                row.get::<i64>(2)?.cast_unsigned(),
            );
            Ok(NodeId::new(node).ok().map(|node| (node, Lsn(position))))
        },
    )?;
    Ok(SyncProgress(found.into_iter().flatten().collect()))
}

/// How many tables were copied when their provider had not applied a node as far as this position, and one of them.
pub(crate) fn tables_behind(node_uid: &str, lsn: u64) -> Result<(i64, Option<String>), Error> {
    read_one(
        "SELECT pg_catalog.count(*), pg_catalog.min(pg_catalog.quote_ident(t.nspname) || '.' || pg_catalog.quote_ident(t.relname)) \
           FROM ha.copied_progress p JOIN ha.subscription_tables t USING (table_id) \
          WHERE p.node_uid = $1::uuid AND p.lsn < '0/0'::pg_lsn + $2::numeric AND t.state <> 'init' \
            AND t.subscription_id IS NOT NULL",
        &[node_uid.into(), lsn.cast_signed().into()],
        columns!(_, Option<_>),
    )?
    .ok_or(Error::Null { column: 1 })
}
