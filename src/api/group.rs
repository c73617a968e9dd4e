//! The local group: members, settings and changes of primary.
#![allow(unsafe_code)]

use pgrx::datum::TimestampWithTimeZone;
use pgrx::iter::TableIterator;
use pgrx::{name, pg_extern};

use super::arguments::{connection_string, new_node_name, optional, region_name, required, text};
use crate::doctor;
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Name, Text};
use crate::topology::commands::{self, parameters, restart};
use crate::topology::members::{self, NewStandby};
use crate::topology::options;

#[pg_extern(sql = false)]
fn control(message: Option<&[u8]>) -> Vec<u8> {
    or_raise(commands::control(required("message", message)))
}

#[pg_extern(sql = false)]
fn standby_create(
    node_name: Option<Name>,
    dsn: Option<Text>,
    priority: Option<i32>,
    region: Option<Text>,
) -> i32 {
    or_raise(members::standby_create(NewStandby {
        name: new_node_name("node_name", node_name),
        dsn: connection_string("dsn", dsn),
        priority: or_raise(options::priority(required("priority", priority))),
        region: region_name(region),
    }))
}

#[pg_extern(sql = false)]
fn witness_create(node_name: Option<Name>, dsn: Option<Text>, region: Option<Text>) -> i32 {
    or_raise(members::witness_create(
        new_node_name("node_name", node_name),
        connection_string("dsn", dsn),
        region_name(region),
    ))
}

#[pg_extern(sql = false)]
fn promote(node_name: Option<Name>, force: Option<bool>) -> Text {
    Text(or_raise(commands::promote(
        optional(node_name),
        required("force", force),
    )))
}

#[pg_extern(sql = false)]
fn switchover(target: Option<Name>, at: Option<TimestampWithTimeZone>) -> Text {
    Text(or_raise(commands::switchover(optional(target), at)))
}

#[pg_extern(sql = false)]
fn pause() -> bool {
    or_raise(commands::set_paused(true))
}

#[pg_extern(sql = false)]
fn resume() -> bool {
    or_raise(commands::set_paused(false))
}

#[pg_extern(sql = false)]
fn retirement() -> Option<Text> {
    crate::group::retirement::reason().map(Text)
}

#[pg_extern(sql = false)]
fn set_retirement(reason: Option<Text>) {
    or_raise(commands::set_retirement(
        reason.map(|Text(reason)| reason).as_deref(),
    ));
}

#[pg_extern(sql = false)]
fn restore_step(step: Option<Json>) -> Json {
    Json(or_raise(crate::backup::group_restore::take(
        step.map(|Json(step)| step),
    )))
}

#[pg_extern(sql = false)]
fn rejoin(node_name: Option<Name>) -> Text {
    Text(or_raise(commands::rejoin(optional(node_name))))
}

#[pg_extern(sql = false)]
fn config_set(option: Option<Text>, value: Option<Text>) {
    or_raise(commands::config_set(text("option", option), text("value", value)));
}

#[pg_extern(sql = false)]
fn config_read() -> TableIterator<
    'static,
    (
        name!(option, Text),
        name!(value, Option<Text>),
        name!(default_value, Text),
        name!(description, Text),
    ),
> {
    TableIterator::new(or_raise(commands::config_read()).into_iter().map(
        |(option, value, default, description)| {
            (Text(option), value.map(Text), Text(default), Text(description))
        },
    ))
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
        name!(reason, Text),
        name!(generation, i32),
    ),
> {
    TableIterator::new(or_raise(commands::history_read()).into_iter().map(|row| {
        (
            row.epoch,
            Name(row.node_name),
            row.timeline,
            row.start_lsn.cast_signed(),
            TimestampWithTimeZone::try_from(row.started_at).ok(),
            Text(row.reason),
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
        name!(reason, Text),
        name!(timeline, Option<i32>),
        name!(flush_lsn, Option<i64>),
        name!(bytes_behind, Option<i64>),
        name!(priority, i32),
    ),
> {
    TableIterator::new(
        or_raise(doctor::group::explain_failover())
            .into_iter()
            .map(|row| {
                (
                    Name(row.node_name),
                    row.eligible,
                    Text(row.reason),
                    row.timeline,
                    row.flush_lsn.map(u64::cast_signed),
                    row.bytes_behind,
                    row.priority,
                )
            }),
    )
}

#[pg_extern(sql = false)]
fn parameter_set(name: Option<Text>, value: Option<Text>) {
    or_raise(parameters::set(&text("name", name), optional(value)));
}

#[pg_extern(sql = false)]
fn parameters_read() -> TableIterator<
    'static,
    (
        name!(name, Text),
        name!(value, Text),
        name!(requires_restart, bool),
    ),
> {
    let rows = parameters::rows().into_iter();
    TableIterator::new(
        rows.map(|(name, value, requires_restart)| (Text(name), Text(value), requires_restart)),
    )
}

#[pg_extern(sql = false)]
fn is_restart_pending(node_name: Option<Text>) -> Option<bool> {
    commands::is_restart_pending(&optional(node_name)?)
}

#[pg_extern(sql = false)]
fn restart(node_name: Option<Name>) -> Text {
    Text(or_raise(restart::restart(optional(node_name))))
}

#[pg_extern(sql = false)]
fn reinit(node_name: Option<Name>) -> Text {
    Text(or_raise(restart::reinit(text("node_name", node_name))))
}

#[pg_extern(sql = false)]
fn restart_cancel() -> bool {
    or_raise(restart::cancel())
}

#[pg_extern(sql = false)]
fn restart_states() -> TableIterator<
    'static,
    (
        name!(position, i32),
        name!(node_name, Option<Name>),
        name!(state, Text),
        name!(detail, Option<Text>),
        name!(requested_at, Option<TimestampWithTimeZone>),
    ),
> {
    TableIterator::new((1..).zip(restart::rows()).map(|(position, row)| {
        (
            position,
            row.node_name.map(Name),
            Text(row.state.to_owned()),
            row.detail.map(Text),
            TimestampWithTimeZone::try_from(row.requested_at).ok(),
        )
    }))
}
