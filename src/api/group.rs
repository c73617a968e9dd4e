//! The local group: members, settings and changes of primary.
#![allow(unsafe_code)]

use pgrx::datum::TimestampWithTimeZone;
use pgrx::pg_extern;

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

table_function! {
    fn explain_switchover(target: Option<Name>) {
        for decision in [or_raise(commands::explain_switchover(optional(target)))];
        yield {
            successor: Option<Name> = decision.clone().ok().map(Name),
            obstacle: Option<Text> = decision.err().map(Text),
        }
    }
}

#[pg_extern(sql = false)]
fn config_set(option: Option<Text>, value: Option<Text>) {
    let (option, value) = (text("option", option), text("value", value));
    or_raise(changes::record(|| commands::config_set(option, value)));
}

table_function! {
    fn config_read() {
        for (option, value, default, description) in or_raise(commands::config_read());
        yield {
            option: Text = Text(option),
            value: Option<Text> = value.map(Text),
            default_value: Text = Text(default),
            description: Text = Text(description),
        }
    }
}

table_function! {
    fn history_read() {
        for row in or_raise(commands::history_read());
        yield {
            epoch: i64 = row.epoch,
            node_name: Name = Name(row.node_name),
            timeline: i32 = row.timeline,
            start_lsn: i64 = row.start_lsn.cast_signed(),
            started_at: Option<TimestampWithTimeZone> = TimestampWithTimeZone::try_from(row.started_at).ok(),
            reason: Text = Text(row.reason),
            generation: i32 = row.generation,
        }
    }
}

table_function! {
    fn explain_failover() {
        for row in or_raise(doctor::group::explain_failover());
        yield {
            node_name: Name = Name(row.node_name),
            eligible: bool = row.eligible,
            reason: Text = Text(row.reason),
            timeline: Option<i32> = row.timeline,
            flush_lsn: Option<i64> = row.flush_lsn.map(u64::cast_signed),
            bytes_behind: Option<i64> = row.bytes_behind,
            priority: i32 = row.priority,
        }
    }
}

table_function! {
    fn explain_standbys() {
        for row in or_raise(doctor::group::explain_failover());
        yield {
            node_name: Name = Name(row.node_name),
            eligible: bool = row.eligible,
            reason: Text = Text(row.reason),
            bytes_behind: Option<i64> = row.bytes_behind,
            priority: i32 = row.priority,
            lacks: Option<Text> = row.lacks.map(Text),
        }
    }
}

#[pg_extern(sql = false)]
fn parameter_set(name: Option<Text>, value: Option<Text>) {
    let name = text("name", name);
    or_raise(changes::record(|| parameters::set(&name, optional(value))));
}

table_function! {
    fn parameters_read() {
        for (name, value, requires_restart) in parameters::rows();
        yield {
            name: Text = Text(name),
            value: Text = Text(value),
            requires_restart: bool = requires_restart,
        }
    }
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

table_function! {
    fn restart_states() {
        for (position, row) in (1..).zip(restart::rows());
        yield {
            position: i32 = position,
            node_name: Option<Name> = row.node_name.map(Name),
            state: Text = Text(row.state.to_owned()),
            detail: Option<Text> = row.detail.map(Text),
            requested_at: Option<TimestampWithTimeZone> =
                TimestampWithTimeZone::try_from(row.requested_at).ok(),
        }
    }
}
