//! The local group: members, settings and changes of primary.
#![allow(unsafe_code)]

use pgrx::datum::TimestampWithTimeZone;
use pgrx::iter::TableIterator;
use pgrx::{name, pg_extern};

use super::arguments::{connection_string, new_node_name, optional, region_name, required, text};
use crate::doctor;
use crate::group::changes;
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
    let (node_name, force) = (optional(node_name), required("force", force));
    let what = if force {
        "a forced promotion"
    } else {
        "a promotion"
    };
    changes::request(what, node_name.as_deref());
    Text(or_raise(commands::promote(node_name, force)))
}

#[pg_extern(sql = false)]
fn switchover(target: Option<Name>, at: Option<TimestampWithTimeZone>) -> Text {
    let target = optional(target);
    changes::request(
        at.map_or("a switchover", |_| "a new time for a switchover"),
        target.as_deref(),
    );
    Text(or_raise(commands::switchover(target, at)))
}

#[pg_extern(sql = false)]
fn pause() -> bool {
    changes::request("a pause of automatic failover", None);
    or_raise(commands::set_paused(true))
}

#[pg_extern(sql = false)]
fn resume() -> bool {
    changes::request("automatic failover again", None);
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

/// `ha.rejoin` in the catalog of `Release::PREVIOUS`.
#[pg_extern(sql = false)]
fn rejoin(node_name: Option<Name>) -> Text {
    rejoin_with_consent(node_name, Some(true))
}

#[pg_extern(sql = false)]
fn rejoin_with_consent(node_name: Option<Name>, discard: Option<bool>) -> Text {
    let (node_name, discard) = (optional(node_name), required("discard", discard));
    if discard {
        changes::request("a rejoin that may discard commits", node_name.as_deref());
    }
    Text(or_raise(commands::rejoin(node_name, discard)))
}

#[pg_extern(sql = false)]
fn explain_switchover(
    target: Option<Name>,
) -> TableIterator<'static, (name!(successor, Option<Name>), name!(obstacle, Option<Text>))> {
    TableIterator::once(match or_raise(commands::explain_switchover(optional(target))) {
        Ok(successor) => (Some(Name(successor)), None),
        Err(obstacle) => (None, Some(Text(obstacle))),
    })
}

#[pg_extern(sql = false)]
fn config_set(option: Option<Text>, value: Option<Text>) {
    let (option, value) = (text("option", option), text("value", value));
    or_raise(changes::record(|| commands::config_set(option, value)));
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
    let name = text("name", name);
    or_raise(changes::record(|| parameters::set(&name, optional(value))));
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
    let node_name = optional(node_name);
    changes::request("a restart", node_name.as_deref());
    Text(or_raise(restart::restart(node_name)))
}

#[pg_extern(sql = false)]
fn reinit(node_name: Option<Name>) -> Text {
    let node_name = text("node_name", node_name);
    changes::request("a new copy of the data", Some(&node_name));
    Text(or_raise(restart::reinit(node_name)))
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
