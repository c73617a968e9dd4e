//! Subscriptions, and what a subscriber asks of its provider.
#![allow(unsafe_code)]

use pgrx::datum::{Interval, TimestampWithTimeZone};
use pgrx::pg_extern;
use pgrx::pg_sys::Oid;

use super::arguments::{connection_string, duration, interval_length, names, nonempty, required, text};
use crate::logical::output::origin_progress;
use crate::logical::subscription::{self, NewSubscription, alter, fetch_row, options, tablesync};
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Name, Text, TextArray};

#[pg_extern(sql = false)]
#[allow(clippy::too_many_arguments, reason = "the SQL function has them")]
fn sub_create(
    subscription_name: Option<Name>,
    provider_dsn: Option<Text>,
    replication_sets: Option<TextArray>,
    synchronize_structure: Option<bool>,
    synchronize_data: Option<bool>,
    forward_origins: Option<TextArray>,
    apply_delay: Option<Interval>,
    enabled: Option<bool>,
) -> i32 {
    or_raise(crate::group::sharded::reject("a subscription"));
    let delay = |delay: Interval| {
        or_raise(options::checked_delay(
            interval_length(&delay),
            &delay.to_string(),
        ))
    };
    or_raise(subscription::sub_create(NewSubscription {
        schema: None,
        name: nonempty("subscription_name", subscription_name),
        dsn: connection_string("provider_dsn", provider_dsn),
        sets: names("replication_sets", replication_sets),
        synchronize_structure: required("synchronize_structure", synchronize_structure),
        synchronize_data: required("synchronize_data", synchronize_data),
        forwarded: names("forward_origins", forward_origins),
        apply_delay: delay(required("apply_delay", apply_delay)),
        enabled: required("enabled", enabled),
    }))
}

#[pg_extern(sql = false)]
fn sub_drop(subscription_name: Option<Name>, if_exists: Option<bool>) -> bool {
    or_raise(alter::sub_drop(
        &text("subscription_name", subscription_name),
        required("if_exists", if_exists),
    ))
}

#[pg_extern(sql = false)]
fn sub_enable(subscription_name: Option<Name>) -> bool {
    or_raise(alter::sub_enable(&text("subscription_name", subscription_name)))
}

#[pg_extern(sql = false)]
fn sub_disable(subscription_name: Option<Name>) -> bool {
    or_raise(alter::sub_disable(&text("subscription_name", subscription_name)))
}

#[pg_extern(sql = false)]
fn sub_add_repset(
    subscription_name: Option<Name>,
    replication_set: Option<Name>,
    synchronize_data: Option<bool>,
) -> bool {
    or_raise(alter::sub_add_repset(
        &text("subscription_name", subscription_name),
        nonempty("replication_set", replication_set),
        synchronize_data,
    ))
}

#[pg_extern(sql = false)]
fn sub_remove_repset(subscription_name: Option<Name>, replication_set: Option<Name>) -> bool {
    or_raise(alter::sub_remove_repset(
        &text("subscription_name", subscription_name),
        &nonempty("replication_set", replication_set),
    ))
}

#[pg_extern(sql = false)]
fn sub_alter_options(subscription_name: Option<Name>, options: Option<Json>) -> bool {
    or_raise(options::sub_alter_options(
        &text("subscription_name", subscription_name),
        required("options", options).0,
    ))
}

#[pg_extern(sql = false)]
fn sub_skip_lsn(subscription_name: Option<Name>, lsn: Option<i64>) -> bool {
    or_raise(alter::sub_skip_lsn(
        &text("subscription_name", subscription_name),
        lsn.map(i64::cast_unsigned),
    ))
}

#[pg_extern(sql = false)]
fn sub_resync_table(subscription_name: Option<Name>, relation: Option<Oid>, truncate: Option<bool>) -> bool {
    or_raise(tablesync::sub_resync_table(
        &text("subscription_name", subscription_name),
        required("relation", relation),
        required("truncate", truncate),
    ))
}

#[pg_extern(sql = false)]
fn sub_cancel_copy(subscription_name: Option<Name>, table_name: Option<Text>) -> bool {
    or_raise(tablesync::sub_cancel_copy(
        &text("subscription_name", subscription_name),
        &text("table_name", table_name),
    ))
}

#[pg_extern(sql = false)]
fn sub_wait_for_sync(subscription_name: Option<Name>, timeout: Option<Interval>) -> bool {
    or_raise(tablesync::sub_wait_for_sync(
        &text("subscription_name", subscription_name),
        timeout.map(duration),
    ))
}

table_function! {
    fn asked_row(relation: Text, column_names: TextArray, key_names: TextArray, key_values: TextArray) {
        let (columns, keys, values) = (column_names.present(), key_names.present(), key_values.present());
        for (row, root) in [or_raise(fetch_row::asked_row(&relation.0, &columns, keys, values))];
        yield {
            values: Vec<Option<Vec<u8>>> = row.values,
            writer: Option<Text> = row.writer.map(Text),
            root: Oid = root,
            committed_at: Option<TimestampWithTimeZone> = row.committed_at,
            origin: Option<Oid> = row.origin,
        }
    }
}

#[pg_extern(sql = false)]
fn clock_floor() -> i64 {
    crate::logical::clock::built_floor()
}

table_function! {
    fn applied_after(start: i64) {
        let found = or_raise(origin_progress::all(start.cast_unsigned()));
        for (origin, lsn) in found;
        yield {
            roident: i32 = i32::from(origin),
            lsn: i64 = lsn.cast_signed(),
        }
    }
}
