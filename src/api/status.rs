//! The functions behind the `ha.status*` views, the events and the doctor.
#![allow(unsafe_code)]

use pgrx::datum::{Interval, TimestampWithTimeZone};
use pgrx::iter::TableIterator;
use pgrx::pg_sys::Oid;
use pgrx::{name, pg_extern};

use crate::doctor;
use crate::group::fence::reads;
use crate::group::wal_space;
use crate::node::{lost_slot, redaction};
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Name, Text, TextArray};
use crate::shmem;
use crate::status::{self, databases, events, regions};

#[pg_extern(sql = false)]
fn report() -> Json {
    Json(status::report::read())
}

#[pg_extern(sql = false)]
fn recent_findings() -> Option<Json> {
    or_raise(reads::for_diagnosis(doctor::stored::recent)).map(Json)
}

#[pg_extern(sql = false)]
fn failover_is_paused() -> bool {
    shmem::area().is_some_and(|area| area.group.read(|group| group.count > 1 && group.paused))
}

#[pg_extern(sql = false)]
fn doctor() -> TableIterator<
    'static,
    (
        name!(check_name, Text),
        name!(ok, bool),
        name!(found, Text),
        name!(wanted, Text),
        name!(hint, Option<Text>),
    ),
> {
    TableIterator::new(
        or_raise(reads::for_diagnosis(doctor::doctor))
            .into_iter()
            .map(|check| {
                let hint = (!check.hint.is_empty()).then_some(check.hint);
                (
                    Text(check.name),
                    check.ok,
                    Text(check.found),
                    Text(check.wanted),
                    hint.map(Text),
                )
            }),
    )
}

#[pg_extern(sql = false)]
fn visible_error(message: Option<Text>, sqlstate: Option<Text>, _is_marked: Option<bool>) -> Option<Text> {
    let Text(message) = message?;
    Some(Text(match sqlstate {
        Some(Text(sqlstate)) => redaction::message(message, &sqlstate),
        None => redaction::error(message),
    }))
}

#[pg_extern(sql = false)]
fn visible_statement(command: Option<Text>) -> Option<Text> {
    Some(Text(redaction::statement(command?.0)))
}

#[pg_extern(sql = false)]
fn events_read() -> TableIterator<
    'static,
    (
        name!(at, Option<TimestampWithTimeZone>),
        name!(node_name, Option<Name>),
        name!(kind, Text),
        name!(severity, Text),
        name!(message, Text),
        name!(details, Json),
    ),
> {
    TableIterator::new(or_raise(events::events_read()).into_iter().map(|event| {
        (
            event.at,
            event.node_name.map(Name),
            Text(event.kind),
            Text(event.severity),
            Text(event.message),
            Json(event.details),
        )
    }))
}

#[pg_extern(sql = false)]
fn node_states() -> TableIterator<
    'static,
    (
        name!(node_name, Text),
        name!(group_name, Text),
        name!(region, Option<Text>),
        name!(role, Text),
        name!(state, Text),
        name!(is_local, bool),
        name!(epoch, Option<i64>),
        name!(timeline, Option<i32>),
        name!(lsn, Option<i64>),
        name!(lag_bytes, Option<i64>),
        name!(last_seen, Option<TimestampWithTimeZone>),
        name!(version_num, Option<i32>),
        name!(extension_version, Option<Text>),
        name!(replay_lag, Option<Interval>),
        name!(sync_state, Option<Text>),
        name!(lease_remaining, Option<Interval>),
        name!(clock_skew, Option<Interval>),
    ),
> {
    let interval = |micros: i64| Interval::new(0, 0, micros).ok();
    TableIterator::new(status::nodes().into_iter().map(move |row| {
        (
            Text(row.node_name),
            Text(row.group_name),
            row.region.map(Text),
            Text(row.role),
            Text(row.state.to_owned()),
            row.is_local,
            row.epoch,
            row.timeline,
            row.lsn.map(|lsn| lsn as i64),
            row.lag_bytes,
            row.last_seen
                .and_then(|seen| TimestampWithTimeZone::try_from(seen).ok()),
            row.version_num.map(|version| version as i32),
            row.extension_version.map(Text),
            row.replay_lag.and_then(interval),
            row.sync_state.map(Text),
            row.lease_remaining.and_then(interval),
            row.clock_skew.and_then(interval),
        )
    }))
}

#[pg_extern(sql = false)]
fn member_progress(
    node_name: Option<Text>,
) -> TableIterator<
    'static,
    (
        name!(progress, Option<Text>),
        name!(bytes_done, Option<i64>),
        name!(bytes_total, Option<i64>),
        name!(last_error, Option<Text>),
    ),
> {
    let mut nodes = status::nodes().into_iter();
    let row = node_name.and_then(|Text(name)| nodes.find(|row| row.node_name == name));
    TableIterator::new(row.map(|row| {
        let progress = status::rejoin_progress(&row.node_name);
        let (done, total) = progress.as_ref().and_then(|progress| progress.bytes).unzip();
        (
            progress
                .map(|progress| progress.description)
                .or_else(|| status::stop_progress(&row.node_name))
                .map(Text),
            done.map(u64::cast_signed),
            total.map(u64::cast_signed),
            row.last_error.map(Text),
        )
    }))
}

#[pg_extern(sql = false)]
fn member_place(
    node_name: Option<Text>,
) -> TableIterator<'static, (name!(upstream, Option<Text>), name!(votes, bool))> {
    let place = node_name.and_then(|Text(name)| regions::place(&name));
    TableIterator::new(place.map(|(upstream, votes)| (upstream.map(Text), votes)))
}

#[pg_extern(sql = false)]
fn region_states() -> TableIterator<
    'static,
    (
        name!(region, Text),
        name!(votes, bool),
        name!(relay, Option<Text>),
        name!(bytes_behind, Option<i64>),
        name!(time_behind, Option<Interval>),
        name!(reason, Option<Text>),
        name!(is_remote, bool),
    ),
> {
    TableIterator::new(regions::all().into_iter().map(|row| {
        (
            Text(row.region),
            row.votes,
            row.relay.map(Text),
            row.bytes_behind,
            row.time_behind
                .and_then(|micros| Interval::new(0, 0, micros).ok()),
            row.obstacle.map(Text),
            row.is_remote,
        )
    }))
}

#[pg_extern(sql = false)]
fn subscription_states() -> TableIterator<
    'static,
    (
        name!(subscription_id, i32),
        name!(status, Text),
        name!(received_lsn, Option<i64>),
        name!(applied_lsn, Option<i64>),
        name!(lag_bytes, i64),
        name!(lag, Option<Interval>),
        name!(transactions, i64),
        name!(rows_inserted, i64),
        name!(rows_updated, i64),
        name!(rows_deleted, i64),
        name!(conflicts, i64),
        name!(rows_skipped, i64),
        name!(retries, i64),
        name!(workers, i32),
        name!(current_action, Option<Text>),
        name!(last_error, Option<Text>),
        name!(receiver_pid, Option<i32>),
        name!(applier_pid, Option<i32>),
        name!(spool_transactions, i64),
        name!(spool_memory_bytes, i64),
        name!(spool_disk_bytes, i64),
    ),
> {
    TableIterator::new(status::subscriptions().into_iter().map(|row| {
        let [
            transactions,
            inserted,
            updated,
            deleted,
            conflicts,
            skipped,
            retries,
        ] = row.counts;
        let [spool_transactions, spool_memory, spool_disk] = row.spool;
        (
            row.id,
            Text(row.status.to_owned()),
            row.received_lsn.map(|lsn| lsn as i64),
            row.applied_lsn.map(|lsn| lsn as i64),
            row.lag_bytes,
            row.lag.and_then(|lag| Interval::new(0, 0, lag).ok()),
            transactions,
            inserted,
            updated,
            deleted,
            conflicts,
            skipped,
            retries,
            row.workers,
            row.action.map(Text),
            row.last_error.map(|error| Text(redaction::error(error))),
            row.receiver_pid,
            row.applier_pid,
            spool_transactions,
            spool_memory,
            spool_disk,
        )
    }))
}

#[pg_extern(sql = false)]
fn table_states() -> TableIterator<
    'static,
    (
        name!(subscription_id, i32),
        name!(relation, Oid),
        name!(rows_inserted, i64),
        name!(rows_updated, i64),
        name!(rows_deleted, i64),
        name!(conflicts, i64),
    ),
> {
    TableIterator::new(status::tables().into_iter().map(
        |(id, relation, [inserted, updated, deleted, conflicts])| {
            (id, Oid::from(relation), inserted, updated, deleted, conflicts)
        },
    ))
}

#[pg_extern(sql = false)]
fn copy_states() -> TableIterator<
    'static,
    (
        name!(subscription_id, i32),
        name!(table_id, i32),
        name!(phase, Text),
        name!(copy_rows, i64),
        name!(copy_bytes, i64),
        name!(started_at, Option<TimestampWithTimeZone>),
        name!(pid, Option<i32>),
    ),
> {
    TableIterator::new(status::copies().into_iter().map(|row| {
        (
            row.subscription_id,
            row.table_id,
            Text(row.phase.to_owned()),
            row.rows,
            row.bytes,
            TimestampWithTimeZone::try_from(row.started_at).ok(),
            row.pid,
        )
    }))
}

#[pg_extern(sql = false)]
fn slot_states() -> TableIterator<
    'static,
    (
        name!(slot_name, Name),
        name!(copied, bool),
        name!(copied_to, TextArray),
        name!(waits_for, TextArray),
    ),
> {
    TableIterator::new(status::slots().into_iter().map(|row| {
        (
            Name(row.slot_name),
            row.copied,
            row.copied_to.into(),
            row.waits_for.into(),
        )
    }))
}

#[pg_extern(sql = false)]
fn slot_subscriber(slot_name: Name) -> Option<Name> {
    lost_slot::subscriber_of(&slot_name.0).map(|node| Name(node.node_name.as_str().to_owned()))
}

#[pg_extern(sql = false)]
fn database_states() -> TableIterator<
    'static,
    (
        name!(database_oid, Oid),
        name!(is_first, bool),
        name!(supervisor_pid, Option<i32>),
        name!(subscriptions, i32),
        name!(stopped_subscriptions, i32),
    ),
> {
    let rows = or_raise(databases::replicated()).into_iter();
    TableIterator::new(rows.map(|row| {
        (
            Oid::from(row.oid),
            row.is_first,
            row.supervisor_pid,
            row.subscriptions,
            row.stopped,
        )
    }))
}

#[pg_extern(sql = false)]
fn import_subscriptions() -> TableIterator<
    'static,
    (
        name!(database, Name),
        name!(running, bool),
        name!(errors, i64),
        name!(retained_bytes, Option<i64>),
    ),
> {
    TableIterator::new(or_raise(doctor::import::all()).into_iter().map(|import| {
        let retained = import.retained_bytes();
        (Name(import.database), import.is_running, import.errors, retained)
    }))
}

#[pg_extern(sql = false)]
fn slot_outlooks() -> TableIterator<
    'static,
    (
        name!(slot_name, Name),
        name!(behind, bool),
        name!(bytes_left, i64),
        name!(time_left, Option<Interval>),
        name!(limited_by, Text),
    ),
> {
    TableIterator::new(wal_space::outlooks().into_iter().map(|outlook| {
        let micros = outlook
            .time_left
            .and_then(|time| i64::try_from(time.as_micros()).ok());
        (
            Name(outlook.slot.name),
            outlook.is_behind,
            i64::try_from(outlook.bytes_left).unwrap_or(i64::MAX),
            micros.and_then(|micros| Interval::new(0, 0, micros).ok()),
            Text(outlook.limited_by.to_owned()),
        )
    }))
}

#[pg_extern(sql = false)]
fn apply_states() -> TableIterator<
    'static,
    (
        name!(subscription_id, i32),
        name!(writers, i32),
        name!(parallel_transactions, i64),
        name!(handed_back, i64),
        name!(limited_by, Option<Text>),
    ),
> {
    let rows = status::parallel_apply().into_iter();
    TableIterator::new(rows.map(|row| {
        (
            row.id,
            row.writers,
            row.in_parallel,
            row.handed_back,
            row.limited_by.map(Text),
        )
    }))
}
