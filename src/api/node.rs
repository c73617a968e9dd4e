//! Nodes.
#![allow(unsafe_code)]

use pgrx::{JsonB, pg_extern};

use super::arguments::{connection_string, new_node_name, optional, region_name, required, text};
use crate::doctor;
use crate::group::changes;
use crate::group::fence::reads;
use crate::group::tablespace;
use crate::logical::dormancy::{self, explain, step};
use crate::node::peer::exchange::{Exchange, Topic};
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Name, Text};
use crate::topology::node::{self, NewNode};
use crate::topology::{exchange, further_database, options};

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
    or_raise(node::node_create(NewNode {
        name: new_node_name("node_name", node_name),
        dsn: connection_string("dsn", dsn),
        group_name: group_name.map(|name| new_node_name("group_name", Some(name))),
        node_id: node_id.map(|id| or_raise(options::node_id(id))),
        region: region_name(region),
        info: info.map(|Json(value)| JsonB(value)),
    }))
}

#[pg_extern(sql = false)]
fn node_drop(node_name: Option<Name>, if_exists: Option<bool>) -> bool {
    let name = text("node_name", node_name);
    let is_dropped = or_raise(node::node_drop(name.clone(), required("if_exists", if_exists)));
    if is_dropped {
        changes::request("a removal", Some(&name));
    }
    is_dropped
}

/// `ha.node_set` in the catalog of `Release::PREVIOUS`.
#[pg_extern(sql = false)]
fn node_set(node_name: Option<Name>, option: Option<Text>, value: Option<Text>) {
    node_set_with_consent(node_name, option, value, Some(true));
}

#[pg_extern(sql = false)]
fn node_set_with_consent(
    node_name: Option<Name>,
    option: Option<Text>,
    value: Option<Text>,
    force: Option<bool>,
) {
    let node_name = text("node_name", node_name);
    let option = text("option", option);
    let value = if option == "dsn" {
        Some(connection_string("value", value))
    } else {
        optional(value)
    };
    let force = required("force", force);
    or_raise(changes::record(|| {
        node::node_set(node_name, option, value, force)
    }));
}

table_function! {
    fn node_info() {
        for info in [or_raise(node::node_info())];
        yield {
            node_id: i32 = info.node.node_id,
            node_name: Name = Name(info.node.node_name),
            group_name: Name = Name(info.node.group_name),
            system_identifier: Text = Text(info.node.system_identifier),
            dbname: Name = Name(info.dbname),
            extension_version: Text = Text(info.extension_version),
            protocol_version: i32 = info.protocol_version,
        }
    }
}

#[pg_extern(sql = false)]
fn node_exchange(nodes: Option<Json>) -> Json {
    let Json(request) = required("nodes", nodes);
    Json(or_raise(match Exchange::of(request) {
        Exchange::Handshake(request) => exchange::node_exchange(request),
        Exchange::Question(topic, question) => match topic {
            Topic::Configuration => crate::group::document::survey::respond(question),
            Topic::Findings => reads::for_diagnosis(|| doctor::group::respond(&question)),
            Topic::Profile => doctor::takeover::respond(),
            Topic::Tablespace => tablespace::respond(&question),
            Topic::Memory => crate::group::warming::respond(question),
            Topic::MissingPages => Ok(crate::group::scrub::successor::missing_here().into()),
            Topic::LostCommits => Ok(crate::group::lost_commits::may_exist().into()),
            Topic::BackupKeys => crate::backup::keys::respond(&question),
        }
        .map(|answer| topic.reply(answer)),
    }))
}

#[pg_extern(sql = false)]
fn database_check(other_groups: Option<i32>) {
    let other_groups = required("other_groups", other_groups).clamp(0, 1023);
    or_raise(further_database::database_check(
        other_groups.unsigned_abs() as usize
    ));
}

#[pg_extern(sql = false)]
fn cluster_create(node_name: Option<Name>, dsn: Option<Text>, region: Option<Text>) -> i32 {
    if node_name.is_none() && dsn.is_none() && region.is_none() {
        return or_raise(node::cluster_wake());
    }
    or_raise(node::cluster_create(
        new_node_name("node_name", node_name),
        connection_string("dsn", dsn),
        region_name(region),
    ))
}

#[pg_extern(sql = false)]
fn cluster_dissolve() {
    or_raise(dormancy::dissolve());
}

#[pg_extern(sql = false)]
fn dormancy_step(request: Option<Text>) -> Text {
    Text(or_raise(step::respond(&text("request", request))))
}

table_function! {
    fn explain_join() {
        for row in or_raise(explain::join());
        yield {
            effect: Text = Text(row.effect),
            description: Text = Text(row.description),
            object: Option<Text> = row.object.map(Text),
        }
    }
}
