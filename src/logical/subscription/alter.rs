//! `ha.sub_drop`, `ha.sub_enable`, `ha.sub_disable`, `ha.sub_add_repset`, `ha.sub_remove_repset`, `ha.sub_skip_lsn`.
//!
//! The catalog changes in the transaction; workers and the provider's slot follow after its commit, in bounded time.

use pg_ha_model::Lsn;
use pg_ha_model::text::count;
use serde_json::json;

use super::{slots, tablesync};
use crate::logical::apply::two_phase::commit;
use crate::logical::catalog::subscriptions::{self, Subscription};
use crate::logical::catalog::{
    exceptions, pending_cleanup, prepared, strict_checks, subscription_names, worker_config,
};
use crate::logical::repset::sequences;
use crate::logical::subscription as creation;
use crate::logical::supervisor::remote_cleanup;
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::local::{local_node, reject_in_recovery};
use crate::node::peer::connection::{Peer, Purpose};
use crate::pg::error::{Report, SqlResult, quoted_list};
use crate::pg::libpq::InterruptMode;
use crate::pg::xact;
use crate::{guc, shmem};

fn missing(name: &str) -> Report {
    report!(ERRCODE_UNDEFINED_OBJECT, "subscription \"{name}\" does not exist")
        .detail("This node has no subscription of that name.")
}

pub(crate) fn require(name: &str) -> SqlResult<Subscription> {
    reject_in_recovery("change a subscription")?;
    subscriptions::by_name(name)?
        .ok_or_else(|| missing(name).hint("See ha.subscriptions for the existing subscriptions."))
}

/// Drops a subscription.
pub(crate) fn sub_drop(name: &str, if_exists: bool) -> SqlResult<bool> {
    if if_exists && subscriptions::by_name(name)?.is_none() {
        missing(name).notice();
        return Ok(false);
    }
    let subscription = require(name)?;
    check_pending_exceptions(&subscription)?;
    warn_of_deferred(&subscription)?;
    subscriptions::delete(subscription.id)?;
    warn_of_prepared(&subscription)?;
    if local_node()?.is_none() {
        warn_slot_not_dropped(&subscription);
        return Ok(true);
    }
    let provider = catalog::by_id(subscription.provider_node_id)?.map(|node| node.node_uid);
    let members = catalog::group_of(|node| node.node_id == subscription.provider_node_id)?;
    xact::after_commit(move || after_drop(&subscription, provider.as_deref(), &members));
    Ok(true)
}

/// Warns that the provider's prepared transactions that were deferred here are discarded with the subscription.
fn warn_of_deferred(subscription: &Subscription) -> SqlResult<()> {
    let lost = prepared::deferred_gids(subscription.id)?;
    if lost.is_empty() {
        return Ok(());
    }
    let quoted: Vec<String> = lost.iter().map(pgrx::spi::quote_literal).collect();
    report!(ERRCODE_WARNING, "discarding {} of subscription \"{}\"", count(lost.len(), "prepared transaction", "prepared transactions"), subscription.name)
    .detail(format!(
        "Their changes were stored here to be applied at commit. Their identifiers on the provider are {}.",
        quoted.join(", ")
    ))
    .hint(
        "If one of them commits on the provider, its changes will be missing here. In that case, create a new \
         subscription and resynchronize its tables with ha.sub_resync_table().",
    )
    .warn();
    Ok(())
}

/// Warns that pending quarantined transactions can no longer be applied and will not be sent again. Fails instead if an
/// overlapping subscription may have skipped them as duplicates, because it would continue without them.
fn check_pending_exceptions(subscription: &Subscription) -> SqlResult<()> {
    let pending = exceptions::count_pending(subscription.id)?;
    if pending > 0
        && !worker_config::overlapping(
            subscription.id,
            &worker_config::subscriptions(None)?,
            &worker_config::nodes()?,
        )
        .is_empty()
    {
        return Err(report!(
            ERRCODE_OBJECT_IN_USE,
            "subscription \"{}\" has {} in quarantine",
            subscription.name,
            count(pending, "transaction", "transactions")
        )
        .detail(
            "Other subscriptions deliver the same changes, but will not deliver the quarantined ones again.",
        )
        .hint("Retry them first with ha.exception_retry(), or discard them with ha.exception_discard()."));
    }
    if pending > 0 {
        report!(
            ERRCODE_WARNING,
            "{} of subscription \"{}\" will never be applied",
            count(pending, "quarantined transaction", "quarantined transactions"),
            subscription.name
        )
        .detail("They remain visible in ha.exceptions. A new subscription does not deliver them again.")
        .hint(
            "Roll back and retry them first with ha.exception_retry(). Or resynchronize their tables with \
             ha.sub_resync_table() on the next subscription, and discard them with ha.exception_discard().",
        )
        .warn();
    }
    Ok(())
}

/// Warns that transactions prepared here for the provider remain, with their locks. The administrator must finish them
/// according to their outcome on the provider.
fn warn_of_prepared(subscription: &Subscription) -> SqlResult<()> {
    let left = prepared::local_gids(&commit::gid_prefix(subscription.id))?;
    if left.is_empty() {
        return Ok(());
    }
    let quoted: Vec<String> = left.iter().map(pgrx::spi::quote_literal).collect();
    report!(
        ERRCODE_WARNING,
        "leaving {} of subscription \"{}\" unfinished",
        count(left.len(), "prepared transaction", "prepared transactions"),
        subscription.name
    )
    .detail(format!("Their identifiers are {}.", quoted.join(", ")))
    .hint(
        "They still hold their locks. Run COMMIT PREPARED or ROLLBACK PREPARED for each, according to its \
         outcome on the provider.",
    )
    .warn();
    Ok(())
}

/// Warns that the slot is not dropped. This database is a copy of a node or has lost its identity, so the slot may
/// belong to another database.
fn warn_slot_not_dropped(subscription: &Subscription) {
    report!(
        ERRCODE_WARNING,
        "replication slot \"{}\" on the provider was not dropped",
        subscription.slot_name
    )
    .detail("This database is not a node. The slot may belong to the database that it was copied from.")
    .hint(format!(
        "If it does not, run on the provider: SELECT pg_drop_replication_slot({});",
        pgrx::spi::quote_literal(&subscription.slot_name)
    ))
    .warn();
}

fn after_drop(subscription: &Subscription, provider_uid: Option<&str>, members: &[Node]) {
    subscription_names::remove(&subscription.name);
    shmem::catalog_changed();
    let stopped = stop(subscription);
    let slot = &subscription.slot_name;
    let provider = format!("\"{}\"", pg_ha_model::conninfo::mask(&subscription.provider_dsn));
    let dropped = remote_cleanup::drop_slot(&subscription.provider_dsn, members, slot);
    let severity = if stopped && dropped.is_ok() {
        Severity::Info
    } else {
        Severity::Warning
    };
    events::record(
        "subscription_dropped",
        severity,
        &format!("subscription \"{}\" was dropped", subscription.name),
        json!({"subscription_id": subscription.id, "slot": slot, "slot_dropped": dropped.is_ok()}),
    );
    if let Err(error) = dropped {
        pending_cleanup::try_slot_later(&subscription.provider_dsn, slot, provider_uid);
        slots::warn_not_dropped(slot, &provider, error);
    }
}

fn stop(subscription: &Subscription) -> bool {
    let stopped = shmem::stop_subscription(subscription.id, guc::connect_timeout());
    if !stopped {
        report!(
            ERRCODE_WARNING,
            "workers of subscription \"{}\" are still stopping",
            subscription.name
        )
        .detail(format!(
            "They did not end within {} s.",
            guc::connect_timeout().as_secs_f64()
        ))
        .hint("They exit when their current wait ends. See pg_stat_activity.")
        .warn();
    }
    stopped
}

/// Enables a subscription.
pub(crate) fn sub_enable(name: &str) -> SqlResult<bool> {
    set_enabled(require(name)?, true)
}

/// Disables a subscription.
pub(crate) fn sub_disable(name: &str) -> SqlResult<bool> {
    set_enabled(require(name)?, false)
}

fn set_enabled(subscription: Subscription, enabled: bool) -> SqlResult<bool> {
    if subscription.enabled == enabled {
        return Ok(false);
    }
    subscriptions::set_enabled(subscription.id, enabled)?;
    xact::after_commit(move || {
        shmem::catalog_changed();
        if !enabled {
            stop(&subscription);
        }
        let (kind, done) = if enabled {
            ("subscription_enabled", "enabled")
        } else {
            ("subscription_disabled", "disabled")
        };
        events::record(
            kind,
            Severity::Info,
            &format!("subscription \"{}\" was {done}", subscription.name),
            json!({"subscription_id": subscription.id}),
        );
    });
    Ok(true)
}

/// Adds one of the provider's sets to a subscription, and requests copies of the new tables if `synchronize_data` is
/// set. `None` means the value that the subscription was created with.
pub(crate) fn sub_add_repset(name: &str, set: String, synchronize_data: Option<bool>) -> SqlResult<bool> {
    let subscription = require(name)?;
    if subscription.replication_sets.contains(&set) {
        return Ok(false);
    }
    let mut peer = Peer::connect(
        &subscription.provider_dsn,
        Purpose::Sql,
        InterruptMode::Interruptible,
    )?;
    creation::require_sets(&mut peer, std::slice::from_ref(&set))?;
    let mut sets = subscription.replication_sets.clone();
    sets.push(set.clone());
    let copy = match synchronize_data {
        Some(copy) => copy,
        None => subscriptions::synchronizes_data(subscription.id)?,
    };
    let to_copy = if copy {
        let known = tablesync::published(&mut peer, &subscription.replication_sets, None)?;
        let mut found = tablesync::published(&mut peer, &sets, None)?;
        // Tables that the subscription already receives are not copied.
        found.retain(|table| {
            !known
                .iter()
                .any(|known| known.schema == table.schema && known.name == table.name)
        });
        found
    } else {
        Vec::new()
    };
    let values = sequences::fetch(&mut peer, std::slice::from_ref(&set), false)?;
    drop(peer);
    set_sets(&subscription, sets)?;
    sequences::set_all(&values)?;
    tablesync::request_copies(subscription.id, &to_copy)?;
    Ok(true)
}

/// Removes a set from a subscription.
pub(crate) fn sub_remove_repset(name: &str, set: &str) -> SqlResult<bool> {
    let subscription = require(name)?;
    let mut sets = subscription.replication_sets.clone();
    sets.retain(|known| known != set);
    if sets.len() == subscription.replication_sets.len() {
        return Ok(false);
    }
    if sets.is_empty() {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot remove the last replication set \"{set}\" from subscription \"{}\"",
            subscription.name
        )
        .detail("A subscription without replication sets receives nothing.")
        .hint("Drop or disable the subscription instead."));
    }
    strict_checks::require_eventual_set(set, "stop receiving")?;
    set_sets(&subscription, sets)?;
    Ok(true)
}

fn set_sets(subscription: &Subscription, sets: Vec<String>) -> SqlResult<()> {
    subscriptions::set_replication_sets(subscription.id, &sets)?;
    let (id, name) = (subscription.id, subscription.name.clone());
    xact::after_commit(move || {
        shmem::catalog_changed();
        events::record(
            "subscription_changed",
            Severity::Info,
            &format!(
                "subscription \"{name}\" now has the replication sets {}",
                quoted_list(sets.iter().map(String::as_str))
            ),
            json!({"subscription_id": id, "replication_sets": sets}),
        );
    });
    Ok(())
}

/// Requests that the transaction ending at this provider LSN be skipped. `None` cancels the request.
pub(crate) fn sub_skip_lsn(name: &str, lsn: Option<u64>) -> SqlResult<bool> {
    let subscription = require(name)?;
    if let Some(lsn) = lsn.map(Lsn) {
        let progress = Lsn(subscriptions::progress(subscription.id)?);
        let reject = |detail: String| {
            report!(
                ERRCODE_INVALID_PARAMETER_VALUE,
                "cannot skip transaction ending at LSN {lsn}"
            )
            .detail(detail)
            .hint("Use the LSN shown in ha.status_subscriptions.last_error.")
        };
        if !lsn.is_valid() {
            return Err(reject("The LSN is not valid.".to_owned()));
        }
        if lsn <= progress {
            return Err(reject(format!(
                "Subscription \"{}\" has applied everything up to {progress}.",
                subscription.name
            )));
        }
    }
    if !subscriptions::set_skip(subscription.id, lsn)? {
        return Ok(false);
    }
    xact::after_commit(move || {
        shmem::catalog_changed();
        let what = match lsn {
            Some(lsn) => format!("will skip the transaction ending at LSN {}", Lsn(lsn)),
            None => "will not skip any transaction".to_owned(),
        };
        events::record(
            "subscription_changed",
            Severity::Info,
            &format!("subscription \"{}\" {what}", subscription.name),
            json!({"subscription_id": subscription.id, "skip_lsn": lsn.map(|lsn| Lsn(lsn).to_string())}),
        );
    });
    Ok(true)
}
