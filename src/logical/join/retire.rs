//! The removal of another group from this node, request by request: retire, detach, resync, forget.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_join::request::Group;
use pg_ha_join::step::Step;
use pg_ha_model::Lsn;
use pg_ha_model::text::count;
use pgrx::PgSqlErrorCode as Code;
use serde_json::json;

use super::serve::subscription_to;
use crate::guc;
use crate::logical::catalog::subscription_tables::{self, ExistingRows};
use crate::logical::catalog::subscriptions::{self, Subscription};
use crate::logical::catalog::{exceptions, join_state, joins, pending_cleanup};
use crate::logical::subscription::{alter, slots, tablesync};
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::peer::connection::{Peer, Purpose};
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::{latch, spi, subxact, xact};
use crate::shmem::{self, subscription};

/// The node that created a retired group, if it is still known.
fn retired(uid: &str) -> SqlResult<Option<Node>> {
    let is_retired = catalog::parted()?.iter().any(|parted| parted == uid);
    Ok(catalog::all()?
        .into_iter()
        .find(|node| is_retired && node.node_uid == uid))
}

/// The subscription to a retired group. Fails if it has changes in quarantine, which would be lost with it.
fn subscription_to_retired(uid: &str) -> SqlResult<Option<Subscription>> {
    let Some(node) = retired(uid)? else {
        return Ok(None);
    };
    let Some(subscription) = subscription_to(&node.group_name)? else {
        return Ok(None);
    };
    match exceptions::count_pending(subscription.id)? {
        0 => Ok(Some(subscription)),
        pending => Err(report!(ERRCODE_OBJECT_IN_USE, "subscription \"{}\" has {} in quarantine", subscription.name, count(pending, "transaction", "transactions"))
        .detail(format!("They could no longer be applied once node \"{}\" has parted.", node.node_name))
        .hint("Resolve them there with ha.exception_retry() or ha.exception_discard(), and call ha.node_part() again.")),
    }
}

pub(super) fn retire(group: &Group, local: &Node) -> SqlResult<()> {
    if group.node_uid == local.node_uid {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "a group cannot retire itself"
        ));
    }
    catalog::lock()?;
    spi::execute(
        "INSERT INTO ha.parted_nodes (node_uid, node_id, node_name, group_name) \
         VALUES ($1::uuid, $2, $3::name, $4::name) ON CONFLICT DO NOTHING",
        &[
            group.node_uid.as_str().into(),
            group.node_id.into(),
            group.node_name.as_str().into(),
            group.group_name.as_str().into(),
        ],
    )?;
    // A request of its join may still be running.
    if joins::find(&group.node_name)?.is_some_and(|join| join.id == group.node_id) {
        joins::set_turn(&group.node_name, false)?;
    }
    if let Some(subscription) = subscription_to_retired(&group.node_uid)? {
        alter::sub_disable(&subscription.name)?;
    }
    Ok(())
}

pub(super) fn detach(uid: &str) -> SqlResult<()> {
    let Some(found) = subscription_to_retired(uid)? else {
        return Ok(());
    };
    if !shmem::stop_subscription(found.id, guc::connect_timeout()) {
        return Err(report!(
            ERRCODE_OBJECT_IN_USE,
            "workers of subscription \"{}\" are still stopping",
            found.name
        )
        .hint("Call ha.node_part() again."));
    }
    let shared = subscription::find(found.id);
    let (applied, last_commit) = shared.map_or((0, 0), |shared| {
        (
            shared.applied_lsn.load(Acquire),
            shared.last_commit_lsn.load(Acquire),
        )
    });
    // Without a stream since the server started, any position up to the origin's progress may be the last commit.
    spi::execute(
        "UPDATE ha.parted_nodes \
            SET applied_lsn = greatest(known.lsn, $3::pg_lsn), \
                last_commit_lsn = coalesce(nullif($4::pg_lsn, '0/0'), known.lsn) \
           FROM (SELECT greatest(slot_lsn, (SELECT lsn FROM ha.applied_progress() WHERE node_uid = $1::uuid)) AS lsn \
                   FROM ha.subscription_catalog WHERE subscription_id = $2) known \
          WHERE node_uid = $1::uuid",
        &[
            uid.into(),
            found.id.into(),
            Lsn(applied).to_string().into(),
            Lsn(last_commit).to_string().into(),
        ],
    )?;
    drop_subscription(found.name, uid)
}

fn drop_subscription(name: String, provider_uid: &str) -> SqlResult<()> {
    alter::sub_drop(&name, false)?;
    // A provider that was not reached drops its slots itself when it learns of the part.
    let uid = provider_uid.to_owned();
    xact::after_commit(move || pending_cleanup::abandon(&uid));
    Ok(())
}

pub(super) fn resync(uid: &str, source: &str, lsn: u64, tables: &[String]) -> SqlResult<()> {
    if let Some(subscription) = subscription_to(source)? {
        let mut peer = Peer::connect(
            &subscription.provider_dsn,
            Purpose::Sql,
            InterruptMode::Interruptible,
        )?;
        for table in tablesync::published(&mut peer, &subscription.replication_sets, None)? {
            if tables.contains(&pgrx::spi::quote_qualified_identifier(&table.schema, &table.name)) {
                subscription_tables::request_copy(subscription.id, &table, ExistingRows::Truncate, None)?;
            }
        }
    }
    spi::execute(
        "UPDATE ha.parted_nodes SET applied_lsn = $2::pg_lsn WHERE node_uid = $1::uuid",
        &[uid.into(), Lsn(lsn).to_string().into()],
    )?;
    xact::after_commit(shmem::catalog_changed);
    Ok(())
}

pub(super) fn hasty_copies(uid: &str) -> SqlResult<Vec<String>> {
    Ok(spi::read(
        "SELECT DISTINCT jsonb_array_elements_text(e.details -> 'tables') \
           FROM ha.events e JOIN ha.parted_nodes p ON e.at >= p.parted_at \
          WHERE p.node_uid = $1::uuid AND e.kind = 'table_resync' AND e.severity = 'warning' \
            AND e.details ->> 'database' IS NOT DISTINCT FROM $2 ORDER BY 1",
        &[
            uid.into(),
            shmem::databases::own_registration()
                .map(|further| further.name)
                .into(),
        ],
        |row| row.get(1),
    )?)
}

pub(super) fn forget(uid: &str) -> SqlResult<()> {
    catalog::lock()?;
    let Some(node) = retired(uid)? else {
        return Ok(());
    };
    // A joining node's request for it may have been under way at the time of the detach.
    if let Some(subscription) = subscription_to_retired(uid)? {
        drop_subscription(subscription.name, uid)?;
    }
    remove_group(&node)?;
    spi::execute("DELETE FROM ha.joins WHERE node_id = $1", &[node.node_id.into()])?;
    xact::after_commit(move || {
        let message = format!("node \"{}\" was removed from the cluster", node.node_name);
        events::record(
            "node_parted",
            Severity::Info,
            &message,
            json!({"node_name": node.node_name}),
        );
    });
    Ok(())
}

/// Drops the slots that a group reads from, and the rows of its members.
fn remove_group(founder: &Node) -> SqlResult<()> {
    let prefix = slots::prefix(founder.node_id);
    let deadline = Instant::now() + guc::connect_timeout();
    while let Some((slot, active)) = catalog::provider_slots()?
        .into_iter()
        .find(|(slot, _)| slot.starts_with(&prefix))
    {
        if active && Instant::now() < deadline {
            let terminate = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1::name";
            spi::execute(terminate, &[slot.into()])?;
            latch::pause(Duration::from_millis(20));
        } else {
            crate::pg::injection::point!("part_found_slot");
            // The parting node drops its slots too, and may come first.
            match drop_slot(slot) {
                Err(error) if error.code() == Code::ERRCODE_UNDEFINED_OBJECT => {}
                Err(error) if error.code() == Code::ERRCODE_OBJECT_IN_USE && Instant::now() < deadline => {}
                dropped => dropped?,
            }
        }
    }
    spi::execute(
        "DELETE FROM ha.node_catalog WHERE group_name = $1::name",
        &[founder.group_name.as_str().into()],
    )?;
    xact::after_commit(shmem::catalog_changed);
    Ok(())
}

fn drop_slot(name: String) -> SqlResult<()> {
    subxact::run(|| spi::execute("SELECT pg_drop_replication_slot($1::name)", &[name.into()]))??;
    Ok(())
}

pub(super) fn isolate(local: &Node) -> SqlResult<()> {
    catalog::lock()?;
    let Some(step) = join_state::lock()?.filter(|step| !step.accepts_writes()) else {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "node \"{}\" is not parting",
            local.node_name
        ));
    };
    let existing = subscriptions::all()?;
    for other in catalog::all()? {
        if other.is_origin() && other.group_name != local.group_name {
            if let Some(subscription) = existing
                .iter()
                .find(|known| known.provider_node_id == other.node_id)
            {
                drop_subscription(subscription.name.clone(), &other.node_uid)?;
            }
            remove_group(&other)?;
            spi::execute(
                "SELECT ha.ddl_forget($1::name)",
                &[other.group_name.as_str().into()],
            )?;
        }
    }
    spi::execute("DELETE FROM ha.joins", &[])?;
    // A join fails instead, and can still be canceled.
    if !step.is_canceling() && !step.is_joining() && step != Step::Parted {
        join_state::set_step(local.node_id, Step::Parted)?;
        let name = local.node_name.clone();
        xact::after_commit(move || {
            let message = format!("node \"{name}\" was parted from its cluster, and refuses writes");
            events::record(
                "node_parted",
                Severity::Warning,
                &message,
                json!({"node_name": name}),
            );
        });
    }
    Ok(())
}
