//! The functions behind the `ha.status*` views, the events and the doctor.
#![allow(unsafe_code)]

use pgrx::datum::{Interval, TimestampWithTimeZone};
use pgrx::pg_extern;
use pgrx::pg_sys::Oid;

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

table_function! {
    fn doctor() {
        for check in or_raise(reads::for_diagnosis(doctor::doctor));
        let hint = (!check.hint.is_empty()).then_some(check.hint);
        yield {
            check_name: Text = Text(check.name),
            ok: bool = check.ok,
            found: Text = Text(check.found),
            wanted: Text = Text(check.wanted),
            hint: Option<Text> = hint.map(Text),
        }
    }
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

table_function! {
    fn events_read() {
        for event in or_raise(events::events_read());
        yield {
            at: Option<TimestampWithTimeZone> = event.at,
            node_name: Option<Name> = event.node_name.map(Name),
            kind: Text = Text(event.kind),
            severity: Text = Text(event.severity),
            message: Text = Text(event.message),
            details: Json = Json(event.details),
        }
    }
}

table_function! {
    fn node_states() {
        let interval = |micros: i64| Interval::new(0, 0, micros).ok();
        for row in status::nodes();
        yield {
            node_name: Text = Text(row.node_name),
            group_name: Text = Text(row.group_name),
            region: Option<Text> = row.region.map(Text),
            role: Text = Text(row.role),
            state: Text = Text(row.state.to_owned()),
            is_local: bool = row.is_local,
            epoch: Option<i64> = row.epoch,
            timeline: Option<i32> = row.timeline,
            lsn: Option<i64> = row.lsn.map(|lsn| lsn as i64),
            lag_bytes: Option<i64> = row.lag_bytes,
            last_seen: Option<TimestampWithTimeZone> =
                row.last_seen.and_then(|seen| TimestampWithTimeZone::try_from(seen).ok()),
            version_num: Option<i32> = row.version_num.map(|version| version as i32),
            extension_version: Option<Text> = row.extension_version.map(Text),
            replay_lag: Option<Interval> = row.replay_lag.and_then(interval),
            sync_state: Option<Text> = row.sync_state.map(Text),
            lease_remaining: Option<Interval> = row.lease_remaining.and_then(interval),
            clock_skew: Option<Interval> = row.clock_skew.and_then(interval),
        }
    }
}

table_function! {
    fn member_progress(node_name: Option<Text>) {
        let mut nodes = status::nodes().into_iter();
        let row = node_name.and_then(|Text(name)| nodes.find(|row| row.node_name == name));
        for row in row;
        let progress = status::rejoin_progress(&row.node_name);
        let (done, total) = progress.as_ref().and_then(|progress| progress.bytes).unzip();
        let description = progress.map(|progress| progress.description);
        yield {
            progress: Option<Text> = description.or_else(|| status::stop_progress(&row.node_name)).map(Text),
            bytes_done: Option<i64> = done.map(u64::cast_signed),
            bytes_total: Option<i64> = total.map(u64::cast_signed),
            last_error: Option<Text> = row.last_error.map(Text),
        }
    }
}

table_function! {
    fn member_place(node_name: Option<Text>) {
        let place = node_name.and_then(|Text(name)| regions::place(&name));
        for (upstream, votes) in place;
        yield {
            upstream: Option<Text> = upstream.map(Text),
            votes: bool = votes,
        }
    }
}

table_function! {
    fn region_states() {
        for row in regions::all();
        yield {
            region: Text = Text(row.region),
            votes: bool = row.votes,
            relay: Option<Text> = row.relay.map(Text),
            bytes_behind: Option<i64> = row.bytes_behind,
            time_behind: Option<Interval> =
                row.time_behind.and_then(|micros| Interval::new(0, 0, micros).ok()),
            reason: Option<Text> = row.obstacle.map(Text),
            is_remote: bool = row.is_remote,
        }
    }
}

table_function! {
    fn subscription_states() {
        for row in status::subscriptions();
        let [transactions, inserted, updated, deleted, conflicts, skipped, retries] = row.counts;
        let [spool_transactions, spool_memory, spool_disk] = row.spool;
        yield {
            subscription_id: i32 = row.id,
            status: Text = Text(row.status.to_owned()),
            received_lsn: Option<i64> = row.received_lsn.map(|lsn| lsn as i64),
            applied_lsn: Option<i64> = row.applied_lsn.map(|lsn| lsn as i64),
            lag_bytes: i64 = row.lag_bytes,
            lag: Option<Interval> = row.lag.and_then(|lag| Interval::new(0, 0, lag).ok()),
            transactions: i64 = transactions,
            rows_inserted: i64 = inserted,
            rows_updated: i64 = updated,
            rows_deleted: i64 = deleted,
            conflicts: i64 = conflicts,
            rows_skipped: i64 = skipped,
            retries: i64 = retries,
            workers: i32 = row.workers,
            current_action: Option<Text> = row.action.map(Text),
            last_error: Option<Text> = row.last_error.map(|error| Text(redaction::error(error))),
            receiver_pid: Option<i32> = row.receiver_pid,
            applier_pid: Option<i32> = row.applier_pid,
            spool_transactions: i64 = spool_transactions,
            spool_memory_bytes: i64 = spool_memory,
            spool_disk_bytes: i64 = spool_disk,
        }
    }
}

table_function! {
    fn table_states() {
        for (id, relation, [inserted, updated, deleted, conflicts]) in status::tables();
        yield {
            subscription_id: i32 = id,
            relation: Oid = Oid::from(relation),
            rows_inserted: i64 = inserted,
            rows_updated: i64 = updated,
            rows_deleted: i64 = deleted,
            conflicts: i64 = conflicts,
        }
    }
}

table_function! {
    fn copy_states() {
        for row in status::copies();
        yield {
            subscription_id: i32 = row.subscription_id,
            table_id: i32 = row.table_id,
            phase: Text = Text(row.phase.to_owned()),
            copy_rows: i64 = row.rows,
            copy_bytes: i64 = row.bytes,
            started_at: Option<TimestampWithTimeZone> = TimestampWithTimeZone::try_from(row.started_at).ok(),
            pid: Option<i32> = row.pid,
        }
    }
}

table_function! {
    fn slot_states() {
        for row in status::slots();
        yield {
            slot_name: Name = Name(row.slot_name),
            copied: bool = row.copied,
            copied_to: TextArray = row.copied_to.into(),
            waits_for: TextArray = row.waits_for.into(),
        }
    }
}

#[pg_extern(sql = false)]
fn slot_subscriber(slot_name: Name) -> Option<Name> {
    lost_slot::subscriber_of(&slot_name.0).map(|node| Name(node.node_name.as_str().to_owned()))
}

table_function! {
    fn database_states() {
        for row in or_raise(databases::replicated());
        yield {
            database_oid: Oid = Oid::from(row.oid),
            is_first: bool = row.is_first,
            supervisor_pid: Option<i32> = row.supervisor_pid,
            subscriptions: i32 = row.subscriptions,
            stopped_subscriptions: i32 = row.stopped,
        }
    }
}

table_function! {
    fn import_subscriptions() {
        for import in or_raise(doctor::import::all());
        let retained = import.retained_bytes();
        yield {
            database: Name = Name(import.database),
            running: bool = import.is_running,
            errors: i64 = import.errors,
            retained_bytes: Option<i64> = retained,
        }
    }
}

table_function! {
    fn slot_outlooks() {
        for outlook in wal_space::outlooks();
        let micros = outlook.time_left.and_then(|time| i64::try_from(time.as_micros()).ok());
        yield {
            slot_name: Name = Name(outlook.slot.name),
            behind: bool = outlook.is_behind,
            bytes_left: i64 = i64::try_from(outlook.bytes_left).unwrap_or(i64::MAX),
            time_left: Option<Interval> = micros.and_then(|micros| Interval::new(0, 0, micros).ok()),
            limited_by: Text = Text(outlook.limited_by.to_owned()),
        }
    }
}

table_function! {
    fn apply_states() {
        for row in status::parallel_apply();
        yield {
            subscription_id: i32 = row.id,
            writers: i32 = row.writers,
            parallel_transactions: i64 = row.in_parallel,
            handed_back: i64 = row.handed_back,
            limited_by: Option<Text> = row.limited_by.map(Text),
        }
    }
}
