//! Backups.
#![allow(unsafe_code)]

use pgrx::datum::Interval;
use pgrx::pg_extern;
use serde_json::Value;

use super::arguments::{duration, longest_duration, optional, required};
use crate::backup::commands::{self, NewConfig};
use crate::backup::status;
use crate::group::changes;
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Text};

/// `ha.backup_configure` in the catalog of `Release::PREVIOUS`.
#[pg_extern(sql = false)]
fn backup_configure(
    driver: Option<Text>,
    location: Option<Text>,
    schedule: Option<Text>,
    retention: Option<Interval>,
    verify_schedule: Option<Text>,
) {
    let key_file = Some(Text(commands::UNCHANGED.to_owned()));
    backup_configure_with_key(driver, location, schedule, retention, verify_schedule, key_file);
}

#[pg_extern(sql = false)]
fn backup_configure_with_key(
    driver: Option<Text>,
    location: Option<Text>,
    schedule: Option<Text>,
    retention: Option<Interval>,
    verify_schedule: Option<Text>,
    key_file: Option<Text>,
) {
    let config = NewConfig {
        driver: optional(driver),
        location: optional(location),
        schedule: optional(schedule),
        retention: retention.map(longest_duration),
        verify_schedule: optional(verify_schedule),
        key_file: optional(key_file),
    };
    or_raise(changes::record(|| commands::configure(config)));
}

#[pg_extern(sql = false)]
fn backup_disable() -> bool {
    or_raise(changes::record(commands::disable))
}

#[pg_extern(sql = false)]
fn backup_start() -> i64 {
    or_raise(commands::start(false))
}

#[pg_extern(sql = false)]
fn backup_start_full() -> i64 {
    or_raise(commands::start(true))
}

#[pg_extern(sql = false)]
fn backup_verify(backup_id: Option<i64>) -> i64 {
    or_raise(commands::verify(backup_id))
}

#[pg_extern(sql = false)]
fn backup_wait(backup_id: Option<i64>, timeout: Option<Interval>) -> bool {
    or_raise(commands::wait(
        required("backup_id", backup_id),
        timeout.map(duration),
    ))
}

#[pg_extern(sql = false)]
fn backups_read() -> Json {
    Json(Value::Array(status::backups()))
}

#[pg_extern(sql = false)]
fn archive_read() -> Json {
    Json(or_raise(status::archive()).into_iter().collect())
}
