//! Table sync functions: `ha.sub_resync_table`, `ha.sub_cancel_copy`, `ha.sub_wait_for_sync`, and the initial copy of a
//! new subscription.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::Lsn;
use pg_ha_replication::dump_script::Extension;
use pgrx::pg_sys::Oid;
use serde_json::json;

use super::alter;
use crate::logical::catalog::subscription_tables::{self as tables, ExistingRows, NewTable};
use crate::logical::catalog::subscriptions::{self, Subscription};
use crate::logical::tablesync::{schema_dump, schema_restore};
use crate::node::events::{self, Severity};
use crate::node::local::reject_in_recovery;
use crate::node::peer::connection::{Peer, Purpose};
use crate::pg::error::{Report, SqlResult, catch_as_report, quoted_list};
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::pg::{bgworker, latch, relation, xact};
use crate::shmem::{self, Status, subscription, tablesync};

/// The tables that the provider publishes in these sets, under their published names, with size estimates. `only`
/// limits the result to one table.
pub(crate) fn published(
    peer: &mut Peer,
    sets: &[String],
    only: Option<(&str, &str)>,
) -> SqlResult<Vec<NewTable>> {
    let (schema, name) = only.unwrap_or_default();
    let rows = peer.query(
        &format!(
            "WITH {} \
             SELECT n.nspname::text, c.relname::text, \
                    (CASE WHEN c.reltuples > 0 THEN c.reltuples::bigint ELSE 0 END)::text, \
                    (CASE WHEN c.relkind = 'p' \
                     THEN (SELECT pg_catalog.sum(pg_catalog.pg_relation_size(p.relid)) \
                             FROM pg_catalog.pg_partition_tree(c.oid) p WHERE p.isleaf) \
                     ELSE pg_catalog.pg_relation_size(c.oid) END)::text \
               FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
              WHERE ($1 = '' AND $2 = '' OR n.nspname = $1 AND c.relname = $2) \
                AND EXISTS (SELECT FROM wanted w WHERE w.relid = c.oid AND w.replicate_insert \
                               AND (w.include_partitions OR c.relkind <> 'p')) \
                AND NOT (c.relispartition AND EXISTS (SELECT FROM pg_catalog.pg_partition_ancestors(c.oid) a \
                                                        JOIN wanted w ON w.relid = a.relid \
                                                       WHERE a.relid <> c.oid AND w.include_partitions)) \
              ORDER BY 1, 2",
            tables::wanted(sets)
        ),
        &[schema, name],
    )?;
    Ok(rows
        .into_iter()
        .map(|row| {
            let mut columns = row.into_iter().map(Option::unwrap_or_default);
            let mut next = || columns.next().unwrap_or_default();
            NewTable {
                schema: next(),
                name: next(),
                expected_rows: next().parse().unwrap_or(0),
                expected_bytes: next().parse().unwrap_or(0),
            }
        })
        .collect())
}

/// Requests the initial copy of these tables.
pub(super) fn request_copies(subscription_id: i32, found: &[NewTable]) -> SqlResult<()> {
    tables::request_copies(subscription_id, found, ExistingRows::Refuse, None)?;
    Ok(tables::replace_rows_of_new_extensions(subscription_id)?)
}

/// Dumps the schema of the provider's database.
pub(crate) fn dump_schema(dsn: &str, is_other_version: bool) -> SqlResult<String> {
    schema_dump::dump(dsn, is_other_version).map_err(|error| {
        report!(
            ERRCODE_EXTERNAL_ROUTINE_EXCEPTION,
            "could not dump the schema of the provider's database"
        )
        .detail(format!("{error}."))
        .hint(
            "The pg_dump in this server's binary directory must not be older than the provider. It connects \
             as the DSN's role, which needs SELECT on all tables.",
        )
    })
}

/// Restores the provider's schema. This is atomic, because it runs in the caller's transaction.
pub(super) fn restore_schema(script: &str, extensions: Vec<Extension>) -> SqlResult<()> {
    catch_as_report(
        |code, words| {
            Report::new(code, "could not restore the schema of the provider's database")
                .detail(words)
                .hint(
                    "Nothing was created. Remove conflicting objects and provide missing tablespaces and \
                 extensions, or create the schema manually.",
                )
        },
        || schema_restore::restore(script, extensions),
    )?
}

/// Requests a new copy of a table.
pub(crate) fn sub_resync_table(name: &str, relation: Oid, truncate: bool) -> SqlResult<bool> {
    let subscription = alter::require(name)?;
    let table = relation::by_oid(relation)?.ok_or_else(|| {
        report!(
            ERRCODE_UNDEFINED_TABLE,
            "relation with OID {} does not exist",
            relation.to_u32()
        )
        .detail("It may have been dropped concurrently.")
        .hint("Name a table that exists.")
    })?;
    let shown = table.quoted();
    if !matches!(table.kind, 'r' | 'p') || table.persistence != 'p' || table.is_system {
        return Err(report!(ERRCODE_WRONG_OBJECT_TYPE, "cannot copy relation {shown}")
            .detail("It is not a permanent user table.")
            .hint("Name an ordinary or a partitioned table."));
    }
    require_idle(&subscription, &table.schema, &table.name, &shown)?;
    let mut peer = Peer::connect(
        &subscription.provider_dsn,
        Purpose::Sql,
        InterruptMode::Interruptible,
    )?;
    let found = published(
        &mut peer,
        &subscription.replication_sets,
        Some((&table.schema, &table.name)),
    )?;
    let Some(found) = found.into_iter().next() else {
        return Err(report!(
            ERRCODE_UNDEFINED_OBJECT,
            "provider does not publish table {shown} to this subscription"
        )
        .detail(format!(
            "On {}, no table is published under that name by the subscription's replication sets: {}.",
            peer.name(),
            quoted_list(subscription.replication_sets.iter().map(String::as_str))
        ))
        .hint(
            "Add the table on the provider with ha.repset_add_table(), or add its set here with \
         ha.sub_add_repset(). To copy a partition, specify the ancestor that is in the set.",
        ));
    };
    drop(peer);
    let existing = if truncate {
        ExistingRows::Truncate
    } else {
        ExistingRows::Keep
    };
    tables::request_copy(subscription.id, &found, existing, None)?;
    xact::after_commit(move || {
        events::record(
            "table_resync",
            Severity::Info,
            &format!(
                "table {shown} of subscription \"{}\" will be resynchronized",
                subscription.name
            ),
            json!({"subscription_id": subscription.id, "table": shown, "truncate": truncate}),
        );
        shmem::catalog_changed();
    });
    Ok(true)
}

/// Fails while the table is being copied, because the end of that copy would also complete the new request.
fn require_idle(subscription: &Subscription, schema: &str, name: &str, shown: &str) -> SqlResult<()> {
    let running = tables::id_of(subscription.id, schema, name)?
        .is_some_and(|table_id| tablesync::find(subscription.id, table_id).is_some());
    if !running {
        return Ok(());
    }
    Err(
        report!(ERRCODE_OBJECT_IN_USE, "table {shown} is already being copied")
            .detail(format!("Subscription \"{}\" is copying it.", subscription.name))
            .hint("Wait for the copy with ha.sub_wait_for_sync(), or stop it with ha.sub_disable()."),
    )
}

/// Cancels the copy of a table. The table need not exist on either node.
pub(crate) fn sub_cancel_copy(name: &str, table: &str) -> SqlResult<bool> {
    let subscription = alter::require(name)?;
    let mut found = tables::named(subscription.id, table)?;
    let Some((table_id, shown, due)) = found.pop() else {
        return Err(report!(
            ERRCODE_UNDEFINED_OBJECT,
            "subscription \"{}\" has no copy of table \"{table}\"",
            subscription.name
        )
        .detail("No copy was requested for a table of that name.")
        .hint("See ha.copied_tables for current and past copies."));
    };
    if let Some((_, other, _)) = found.pop() {
        return Err(
            report!(ERRCODE_AMBIGUOUS_PARAMETER, "table name \"{table}\" is ambiguous")
                .detail(format!("It could refer to {shown} or {other}."))
                .hint("Qualify the name with its schema."),
        );
    }
    if !due {
        return Ok(false);
    }
    let Some(replaces) = tables::cancel_copy(table_id, provider_wal_end(&subscription))? else {
        return Ok(false);
    };
    if replaces || tables::oid_of(&shown)?.is_some() && tables::holds_rows(&shown)? {
        report!(ERRCODE_WARNING, "table {shown} may lack changes of its provider")
        .detail("Changes made on the provider since the copy was requested were skipped and will not be sent again.")
        .hint("Resynchronize the table with ha.sub_resync_table(), or compare its rows with the provider's.")
        .warn();
    }
    xact::after_commit(move || {
        // The worker could otherwise continue the cancelled copy for hours.
        if let Some(copy) = tablesync::find(subscription.id, table_id) {
            latch::terminate(copy.pid.load(Acquire));
        }
        events::record(
            "table_resync",
            Severity::Info,
            &format!(
                "copy of table {shown} of subscription \"{}\" was canceled",
                subscription.name
            ),
            json!({"subscription_id": subscription.id, "table": shown}),
        );
        shmem::catalog_changed();
    });
    Ok(true)
}

/// The end of the provider's WAL, or its last reported position if the provider is unreachable.
fn provider_wal_end(subscription: &Subscription) -> u64 {
    let last_reported =
        subscription::find(subscription.id).map_or(0, |entry| entry.provider_lsn.load(Acquire));
    let now = Peer::connect(
        &subscription.provider_dsn,
        Purpose::Sql,
        InterruptMode::Interruptible,
    )
    .and_then(|mut peer| peer.query("SELECT pg_catalog.pg_current_wal_insert_lsn()::text", &[]));
    let now = now.ok().and_then(|rows| rows.value());
    now.and_then(|lsn| lsn.parse::<Lsn>().ok())
        .map_or(last_reported, |lsn| lsn.0)
}

/// Waits until the stream runs and every table that the subscription copies is copied.
pub(crate) fn sub_wait_for_sync(name: &str, timeout: Option<Duration>) -> SqlResult<bool> {
    reject_in_recovery("wait for a subscription")?;
    let subscription = alter::require(name)?;
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let mut pause = Duration::from_millis(2);
    let mut last_warning = None;
    loop {
        let (now, unready, error) = bgworker::with_latest_snapshot(|| -> SqlResult<_> {
            let now = subscriptions::by_name(&subscription.name)?.filter(|now| now.id == subscription.id);
            let (unready, error) = tables::unready(subscription.id)?;
            Ok((now, unready, error))
        })?;
        match now {
            Some(now) if now.enabled => {}
            Some(_) => {
                return Err(report!(
                    ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                    "subscription \"{}\" is disabled",
                    subscription.name
                )
                .detail("A disabled subscription does not copy or apply anything.")
                .hint("Enable it with ha.sub_enable()."));
            }
            None => {
                return Err(report!(
                    ERRCODE_UNDEFINED_OBJECT,
                    "subscription \"{}\" was dropped",
                    subscription.name
                )
                .detail("It was dropped while this session waited for it.")
                .hint("See ha.subscriptions for the existing subscriptions."));
            }
        }
        let streams =
            subscription::find(subscription.id).is_some_and(|entry| entry.status() == Status::Replicating);
        if streams && unready == 0 {
            return Ok(true);
        }
        if let Some(error) = error
            && last_warning.as_ref() != Some(&error)
        {
            report!(ERRCODE_WARNING, error.clone())
                .detail("The copy is retried automatically, and this session continues to wait.")
                .hint("Fix the cause of the error. See ha.status_tables for the state of each table.")
                .warn();
            last_warning = Some(error);
        }
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if left.is_some_and(|left| left.is_zero()) {
            return Ok(false);
        }
        // Each poll reads all pending tables, and thousands of them take a while anyway.
        pause = pause.max(Duration::from_micros(100 * unready.unsigned_abs()).min(Duration::from_secs(1)));
        latch::pause(left.map_or(pause, |left| pause.min(left)));
        pause = (pause * 2).min(Duration::from_millis(100));
    }
}
