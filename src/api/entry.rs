//! Entry points of the SQL functions. Each converts its arguments, calls safe code and raises any error. The SQL
//! declarations, with argument names, comments and grants, are written by hand in `sql/`. Text arguments and results
//! use the types of [`crate::pg::text`].
#![allow(unsafe_code)]
#![allow(
    clippy::type_complexity,
    reason = "pg_extern reads the columns from the signature itself"
)]

mod backup;
mod cluster;
mod compare;
mod group;
mod join;
mod large_object;
mod router;
mod schema;
mod status;

use std::time::Duration;

use pgrx::datum::{Interval, TimestampWithTimeZone};
use pgrx::iter::TableIterator;
use pgrx::pg_sys::Oid;
use pgrx::{JsonB, name, pg_extern};

use super::arguments::required;
use super::conflict::{quarantine, rules, table_rewrite};
use super::doctor as doctor_api;
use super::node::{self, handshake};
use super::repset::tables::{self as set_tables, NewSetTable};
use super::repset::{self, sequences};
use super::status::events;
use super::subscription::{self, NewSubscription, alter, options, tablesync};
use super::wait::{slot_confirm, sync_event as sync_event_api};
use crate::pg::error::or_raise;
use crate::pg::server;
use crate::pg::text::{Json, Name, Text, TextArray};

/// An interval's length. A negative interval counts as zero.
pub(super) fn duration(interval: Interval) -> Duration {
    let micros = i128::from(interval.months()) * 30 * 86_400_000_000
        + i128::from(interval.days()) * 86_400_000_000
        + i128::from(interval.micros());
    Duration::from_micros(u64::try_from(micros.max(0)).unwrap_or(u64::MAX))
}

fn text(argument: Option<impl Into<String>>) -> Option<String> {
    argument.map(Into::into)
}

// Nodes

#[pg_extern(sql = false)]
fn mask_dsn(dsn: Text) -> Text {
    Text(pg_ha_model::conninfo::mask(&dsn.0))
}

#[pg_extern(sql = false)]
fn node_create(
    node_name: Option<Name>,
    dsn: Option<Text>,
    group_name: Option<Name>,
    node_id: Option<i32>,
    region: Option<Text>,
    info: Option<Json>,
) -> i32 {
    or_raise(node::node_create(node::NewNode {
        node_name: text(node_name),
        dsn: text(dsn),
        group_name: text(group_name),
        node_id,
        region: text(region),
        info: info.map(|Json(value)| JsonB(value)),
    }))
}

#[pg_extern(sql = false)]
fn node_drop(node_name: Option<Name>, if_exists: Option<bool>) -> bool {
    or_raise(node::node_drop(text(node_name), if_exists))
}

#[pg_extern(sql = false)]
fn node_set(node_name: Option<Name>, option: Option<Text>, value: Option<Text>) {
    or_raise(node::node_set(text(node_name), text(option), text(value)));
}

#[pg_extern(sql = false)]
fn node_info() -> TableIterator<
    'static,
    (
        name!(node_id, i32),
        name!(node_name, Name),
        name!(group_name, Name),
        name!(system_identifier, Text),
        name!(dbname, Name),
        name!(extension_version, Text),
        name!(protocol_version, i32),
    ),
> {
    let info = or_raise(node::node_info());
    TableIterator::once((
        info.node.node_id,
        Name(info.node.node_name),
        Name(info.node.group_name),
        Text(info.node.system_identifier),
        Name(info.dbname),
        Text(info.extension_version),
        info.protocol_version,
    ))
}

#[pg_extern(sql = false)]
fn node_exchange(nodes: Option<Json>) -> Json {
    let nodes = required("nodes", nodes.map(|Json(value)| JsonB(value)));
    Json(or_raise(nodes.and_then(handshake::node_exchange)).0)
}

// Replication sets

#[pg_extern(sql = false)]
fn repset_create(
    set_name: Option<Name>,
    replicate_insert: Option<bool>,
    replicate_update: Option<bool>,
    replicate_delete: Option<bool>,
    replicate_truncate: Option<bool>,
) -> i32 {
    or_raise(repset::repset_create(
        text(set_name),
        [
            replicate_insert,
            replicate_update,
            replicate_delete,
            replicate_truncate,
        ],
    ))
}

#[pg_extern(sql = false)]
fn repset_alter(
    set_name: Option<Name>,
    replicate_insert: Option<bool>,
    replicate_update: Option<bool>,
    replicate_delete: Option<bool>,
    replicate_truncate: Option<bool>,
) -> i32 {
    or_raise(repset::repset_alter(
        text(set_name),
        [
            replicate_insert,
            replicate_update,
            replicate_delete,
            replicate_truncate,
        ],
    ))
}

#[pg_extern(sql = false)]
fn repset_drop(set_name: Option<Name>, if_exists: Option<bool>) -> bool {
    or_raise(repset::repset_drop(text(set_name), if_exists))
}

#[pg_extern(sql = false)]
fn repset_add_table(
    set_name: Option<Name>,
    relation: Option<Oid>,
    synchronize_data: Option<bool>,
    columns: Option<TextArray>,
    row_filter: Option<Text>,
    include_partitions: Option<bool>,
) -> bool {
    or_raise(set_tables::repset_add_table(NewSetTable {
        set_name: text(set_name),
        relation,
        synchronize_data,
        columns: columns.map(|TextArray(elements)| elements),
        row_filter: text(row_filter),
        include_partitions,
    }))
}

#[pg_extern(sql = false)]
fn repset_add_tables(
    set_name: Option<Name>,
    pattern: Option<Text>,
) -> TableIterator<
    'static,
    (
        name!(relation, Oid),
        name!(set_name, Option<Name>),
        name!(reason, Text),
    ),
> {
    let path = server::search_path();
    let outcomes = or_raise(server::with_fixed_search_path(|| {
        set_tables::repset_add_tables(text(set_name), text(pattern), &path)
    }));
    TableIterator::new(
        outcomes
            .into_iter()
            .map(|outcome| (outcome.relation, outcome.set_name.map(Name), Text(outcome.reason))),
    )
}

#[pg_extern(sql = false)]
fn repset_add_all_tables(
    set_name: Option<Name>,
    schema_names: Option<TextArray>,
    synchronize_data: Option<bool>,
) -> bool {
    or_raise(set_tables::repset_add_all_tables(
        text(set_name),
        schema_names.map(|TextArray(elements)| elements),
        synchronize_data,
    ))
}

#[pg_extern(sql = false)]
fn repset_remove_table(set_name: Option<Name>, relation: Option<Oid>) -> bool {
    or_raise(set_tables::repset_remove_table(text(set_name), relation))
}

#[pg_extern(sql = false)]
fn repset_add_seq(set_name: Option<Name>, relation: Option<Oid>, synchronize_data: Option<bool>) -> bool {
    or_raise(sequences::repset_add_seq(
        text(set_name),
        relation,
        synchronize_data,
    ))
}

#[pg_extern(sql = false)]
fn repset_remove_seq(set_name: Option<Name>, relation: Option<Oid>) -> bool {
    or_raise(sequences::repset_remove_seq(text(set_name), relation))
}

#[pg_extern(sql = false)]
fn sync_seq(relation: Option<Oid>) -> bool {
    or_raise(sequences::sync_seq(relation))
}

#[pg_extern(sql = false)]
fn column_set_merge(relation: Option<Oid>, column_name: Option<Name>, rule: Option<Text>) {
    or_raise(rules::column_set_merge(relation, text(column_name), text(rule)));
}

#[pg_extern(sql = false)]
fn table_set_conflict(relation: Option<Oid>, conflict_type: Option<Text>, resolver: Option<Text>) {
    or_raise(rules::table_set_conflict(
        relation,
        text(conflict_type),
        text(resolver),
    ));
}

#[pg_extern(sql = false)]
fn check_merge_rules(relation: Option<Oid>) {
    or_raise(rules::check_merge_rules(relation));
}

#[pg_extern(sql = false)]
fn attaches_partition() -> bool {
    crate::pg::utility::attaches_partition() && !crate::logical::ddl::capture::attaches_replicated_table()
}

#[pg_extern(sql = false)]
fn note_rewrite(relation: Oid) -> bool {
    table_rewrite::note(relation)
}

#[pg_extern(sql = false)]
fn repset_check_table(set_id: Option<i32>, relation: Option<Oid>) {
    or_raise(set_tables::repset_check_table(set_id, relation))
}

#[pg_extern(sql = false)]
fn assign_keyless_tables() {
    or_raise(crate::logical::ddl::sets::assign_keyless_tables())
}

// Subscriptions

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
    or_raise(subscription::sub_create(NewSubscription {
        subscription_name: text(subscription_name),
        provider_dsn: text(provider_dsn),
        replication_sets: replication_sets.map(|TextArray(elements)| elements),
        synchronize_structure,
        synchronize_data,
        forward_origins: forward_origins.map(|TextArray(elements)| elements),
        apply_delay,
        enabled,
    }))
}

#[pg_extern(sql = false)]
fn sub_drop(subscription_name: Option<Name>, if_exists: Option<bool>) -> bool {
    or_raise(alter::sub_drop(text(subscription_name), if_exists))
}

#[pg_extern(sql = false)]
fn sub_enable(subscription_name: Option<Name>) -> bool {
    or_raise(alter::sub_enable(text(subscription_name)))
}

#[pg_extern(sql = false)]
fn sub_disable(subscription_name: Option<Name>) -> bool {
    or_raise(alter::sub_disable(text(subscription_name)))
}

#[pg_extern(sql = false)]
fn sub_add_repset(
    subscription_name: Option<Name>,
    replication_set: Option<Name>,
    synchronize_data: Option<bool>,
) -> bool {
    or_raise(alter::sub_add_repset(
        text(subscription_name),
        text(replication_set),
        synchronize_data,
    ))
}

#[pg_extern(sql = false)]
fn sub_remove_repset(subscription_name: Option<Name>, replication_set: Option<Name>) -> bool {
    or_raise(alter::sub_remove_repset(
        text(subscription_name),
        text(replication_set),
    ))
}

#[pg_extern(sql = false)]
fn sub_alter_options(subscription_name: Option<Name>, options: Option<Json>) -> bool {
    or_raise(options::sub_alter_options(
        text(subscription_name),
        options.map(|Json(value)| value),
    ))
}

#[pg_extern(sql = false)]
fn sub_skip_lsn(subscription_name: Option<Name>, lsn: Option<i64>) -> bool {
    or_raise(alter::sub_skip_lsn(
        text(subscription_name),
        lsn.map(i64::cast_unsigned),
    ))
}

#[pg_extern(sql = false)]
fn sync_event() -> i64 {
    or_raise(sync_event_api::sync_event())
}

#[pg_extern(sql = false)]
fn wait_slot_confirm_lsn(slot_name: Option<Name>, target: Option<i64>, timeout: Option<Interval>) -> bool {
    or_raise(slot_confirm::wait_slot_confirm_lsn(
        text(slot_name),
        target.map(i64::cast_unsigned),
        timeout.map(duration),
    ))
}

#[pg_extern(sql = false)]
fn sub_resync_table(subscription_name: Option<Name>, relation: Option<Oid>, truncate: Option<bool>) -> bool {
    or_raise(tablesync::sub_resync_table(
        text(subscription_name),
        relation,
        truncate,
    ))
}

#[pg_extern(sql = false)]
fn sub_cancel_copy(subscription_name: Option<Name>, table_name: Option<Text>) -> bool {
    or_raise(tablesync::sub_cancel_copy(
        text(subscription_name),
        text(table_name),
    ))
}

#[pg_extern(sql = false)]
fn sub_wait_for_sync(subscription_name: Option<Name>, timeout: Option<Interval>) -> bool {
    or_raise(tablesync::sub_wait_for_sync(
        text(subscription_name),
        timeout.map(duration),
    ))
}

// Quarantine

#[pg_extern(sql = false)]
fn exception_retry(
    exception_id: Option<i64>,
) -> TableIterator<'static, (name!(exception_id, i64), name!(ok, bool), name!(message, Text))> {
    TableIterator::new(
        or_raise(quarantine::exception_retry(exception_id))
            .into_iter()
            .map(|retried| (retried.exception_id, retried.ok, Text(retried.message))),
    )
}

#[pg_extern(sql = false)]
fn exception_discard(exception_id: Option<i64>) -> bool {
    or_raise(quarantine::exception_discard(exception_id))
}

// Monitoring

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
    TableIterator::new(or_raise(doctor_api::doctor()).into_iter().map(|check| {
        let hint = (!check.hint.is_empty()).then_some(check.hint);
        (
            Text(check.name),
            check.ok,
            Text(check.found),
            Text(check.wanted),
            hint.map(Text),
        )
    }))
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
