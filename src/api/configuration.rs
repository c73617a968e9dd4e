//! The group's access rules, and its configuration as one document.

use pg_ha_config::access::Rule;
use pg_ha_config::access::rules::{self, Selection};
use pgrx::pg_extern;
use serde_json::json;

use super::arguments::{longest_duration, optional, required, text};
use crate::configuration;
use crate::group::{access, changes, document};
use crate::node::peer::handshake::invalid;
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Text};

#[pg_extern(sql = false)]
fn access_add(
    address: Option<Text>,
    database: Option<Text>,
    role: Option<Text>,
    method: Option<Text>,
    options: Option<Text>,
    kind: Option<Text>,
    rule_number: Option<i32>,
) -> bool {
    let rule = Rule {
        address: text("address", address),
        kind: optional(kind).unwrap_or_default(),
        databases: optional(database).unwrap_or_default(),
        roles: text("role", role),
        method: text("method", method),
        options: optional(options).unwrap_or_default(),
    };
    or_raise(changes::record(|| access::add(rule, rule_number)))
}

#[pg_extern(sql = false)]
fn access_drop(address: Option<Text>, database: Option<Text>, role: Option<Text>, kind: Option<Text>) -> i32 {
    let selection = Selection {
        kind: optional(kind),
        databases: optional(database),
        roles: optional(role),
    };
    let address = text("address", address);
    or_raise(changes::record(|| access::remove(&address, &selection))) as i32
}

#[pg_extern(sql = false)]
fn access_read() -> Json {
    let rules = access::shared().unwrap_or_default();
    Json(json!(Vec::from_iter(rules.iter().map(Rule::masked))))
}

#[pg_extern(sql = false)]
fn access_lines() -> Option<Text> {
    access::shared().map(|shared| Text(rules::text(&shared)))
}

#[pg_extern(sql = false)]
fn access_replace(expected: Option<Text>, lines: Option<Text>) -> Option<Text> {
    let (expected, lines) = (optional(expected), text("lines", lines));
    let lacking = or_raise(changes::record(|| access::replace(expected.as_deref(), &lines)));
    lacking.map(|names| Text(names.join(", ")))
}

#[pg_extern(sql = false)]
fn config_document() -> Text {
    Text(or_raise(document::text()))
}

#[pg_extern(sql = false)]
fn config_in_effect() -> Text {
    crate::backup::awaited::await_beginning();
    Text(or_raise(document::complete_text()))
}

#[pg_extern(sql = false)]
fn config_step(step: Option<Json>) {
    let step = serde_json::from_value(required("step", step).0).map_err(|error| invalid("request", &error));
    let step = or_raise(step);
    or_raise(changes::record(|| configuration::take_step(step)));
}

#[pg_extern(sql = false)]
fn config_plan(wanted: Option<Json>) -> Json {
    let wanted =
        serde_json::from_value(required("wanted", wanted).0).map_err(|error| invalid("request", &error));
    Json(json!(or_raise(configuration::plan(
        or_raise(wanted),
        longest_duration
    ))))
}
