//! Entry points of the SQL functions for backups; see [`backup`].
#![allow(unsafe_code)]

use pgrx::datum::Interval;
use pgrx::pg_extern;
use serde_json::Value;

use super::{duration, text};
use crate::api::backup::{self, NewConfig};
use crate::backup::status;
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Text};

#[pg_extern(sql = false)]
fn backup_configure(
    driver: Option<Text>,
    location: Option<Text>,
    schedule: Option<Text>,
    retention: Option<Interval>,
    verify_schedule: Option<Text>,
) {
    or_raise(backup::configure(NewConfig {
        driver: text(driver),
        location: text(location),
        schedule: text(schedule),
        retention: retention.map(duration),
        verify_schedule: text(verify_schedule),
    }));
}

#[pg_extern(sql = false)]
fn backup_disable() -> bool {
    or_raise(backup::disable())
}

#[pg_extern(sql = false)]
fn backup_start() -> i64 {
    or_raise(backup::start())
}

#[pg_extern(sql = false)]
fn backup_verify(backup_id: Option<i64>) -> i64 {
    or_raise(backup::verify(backup_id))
}

#[pg_extern(sql = false)]
fn backup_wait(backup_id: Option<i64>, timeout: Option<Interval>) -> bool {
    or_raise(backup::wait(backup_id, timeout.map(duration)))
}

#[pg_extern(sql = false)]
fn backups_read() -> Json {
    Json(Value::Array(status::backups()))
}

#[pg_extern(sql = false)]
fn archive_read() -> Json {
    Json(or_raise(status::archive()).into_iter().collect())
}
