//! The functions PostgreSQL calls by name that are about the local group; see [`group`].
#![allow(unsafe_code)]
#![allow(
    clippy::type_complexity,
    reason = "pg_extern reads the columns from the signature itself"
)]

use pgrx::datum::TimestampWithTimeZone;
use pgrx::iter::TableIterator;
use pgrx::{name, pg_extern};

use crate::api::group::{self, NewStandby};
use crate::pg::error::answer;
use crate::pg::name::Name;

fn text(name: Option<Name>) -> Option<String> {
    name.map(|Name(text)| text)
}

#[pg_extern(sql = false)]
fn control(message: Option<&[u8]>) -> Vec<u8> {
    answer(group::control(message))
}

#[pg_extern(sql = false)]
fn standby_create(
    node_name: Option<Name>,
    dsn: Option<String>,
    priority: Option<i32>,
    region: Option<String>,
) -> i32 {
    answer(group::standby_create(NewStandby {
        node_name: text(node_name),
        dsn,
        priority,
        region,
    }))
}

#[pg_extern(sql = false)]
fn witness_create(node_name: Option<Name>, dsn: Option<String>, region: Option<String>) -> i32 {
    answer(group::witness_create(text(node_name), dsn, region))
}

#[pg_extern(sql = false)]
fn promote(node_name: Option<Name>, force: Option<bool>) -> String {
    answer(group::promote(text(node_name), force))
}

#[pg_extern(sql = false)]
fn switchover(target: Option<Name>, at: Option<TimestampWithTimeZone>) -> String {
    answer(group::switchover(text(target), at))
}

#[pg_extern(sql = false)]
fn pause() -> bool {
    answer(group::set_paused(true))
}

#[pg_extern(sql = false)]
fn resume() -> bool {
    answer(group::set_paused(false))
}

#[pg_extern(sql = false)]
fn rejoin(node_name: Option<Name>) -> String {
    answer(group::rejoin(text(node_name)))
}

#[pg_extern(sql = false)]
fn config_set(option: Option<String>, value: Option<String>) {
    answer(group::config_set(option, value));
}

#[pg_extern(sql = false)]
fn config_read() -> TableIterator<
    'static,
    (
        name!(option, String),
        name!(value, Option<String>),
        name!(default_value, String),
        name!(description, String),
    ),
> {
    TableIterator::new(answer(group::config_read()))
}

#[pg_extern(sql = false)]
fn history_read() -> TableIterator<
    'static,
    (
        name!(epoch, i64),
        name!(node_name, Name),
        name!(timeline, i32),
        name!(start_lsn, i64),
        name!(started_at, Option<TimestampWithTimeZone>),
        name!(reason, String),
        name!(generation, i32),
    ),
> {
    TableIterator::new(answer(group::history_read()).into_iter().map(|row| {
        (
            row.epoch,
            Name(row.node_name),
            row.timeline,
            row.start_lsn.cast_signed(),
            TimestampWithTimeZone::try_from(row.started_at).ok(),
            row.reason,
            row.generation,
        )
    }))
}

#[pg_extern(sql = false)]
fn explain_failover() -> TableIterator<
    'static,
    (
        name!(node_name, Name),
        name!(eligible, bool),
        name!(reason, String),
        name!(timeline, Option<i32>),
        name!(flush_lsn, Option<i64>),
        name!(bytes_behind, Option<i64>),
        name!(priority, i32),
    ),
> {
    TableIterator::new(answer(group::explain_failover()).into_iter().map(|row| {
        (
            Name(row.node_name),
            row.eligible,
            row.reason,
            row.timeline,
            row.flush_lsn.map(u64::cast_signed),
            row.bytes_behind,
            row.priority,
        )
    }))
}
