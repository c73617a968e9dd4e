//! Who changed what. The session that changes the group records an event on its own member.

use std::collections::BTreeSet;

use pg_ha_config::access::Rule;
use pg_ha_config::document::{Document, Key};
use pg_ha_model::marker::OS_USER_SETTING;
use serde_json::{Value, json};

use super::{document, parameters};
use crate::node::events::{self, Severity};
use crate::pg::error::SqlResult;
use crate::pg::{spi, subxact};

/// `$1` is a setting in which the client names its user, so it is only the client's word.
const AUTHOR: &str = "SELECT session_user::text, pg_catalog.host(pg_catalog.inet_client_addr()), \
                             nullif(pg_catalog.left(pg_catalog.current_setting($1, true), 63), '')";

/// `deed` continues a sentence about the session's role.
fn note(deed: &str, mut details: Value) {
    let author = spi::read_one(
        AUTHOR,
        &[OS_USER_SETTING.into()],
        columns!(String, Option<String>, Option<String>),
    );
    let (role, address, os_user) = author.ok().flatten().unwrap_or_default();
    let place = address.as_deref().unwrap_or("the Unix socket");
    let user = os_user.as_ref().map(|name| format!(", user \"{name}\""));
    let message = format!(
        "role \"{role}\" (from {place}{}) {deed}",
        user.unwrap_or_default()
    );
    for (key, value) in [("role", Some(role)), ("address", address), ("os_user", os_user)] {
        details[key] = json!(value);
    }
    events::record("change", Severity::Info, &message, details);
}

/// Records a request before it is made, since it may end this session.
pub(crate) fn request(what: &str, node: Option<&str>) {
    let subject = node.map(|name| format!(" for node \"{name}\""));
    let deed = format!("asked for {what}{}", subject.unwrap_or_default());
    note(&deed, json!({"request": what, "node_name": node}));
}

fn note_value(key: &Key, values: [Option<&str>; 2]) {
    let [old, new] = values.map(|value| value.map(|value| key.shown(value)));
    let [from, to] = [&old, &new].map(|value| value.as_deref().unwrap_or("(not set)"));
    // All TOML that a document shows is JSON too, except a string in single quotes.
    let plain =
        |shown: &String| serde_json::from_str(shown).unwrap_or_else(|_| json!(shown.trim_matches('\'')));
    let details =
        json!({"name": key.to_string(), "old": old.as_ref().map(plain), "new": new.as_ref().map(plain)});
    note(&format!("changed {key} from {from} to {to}"), details);
}

fn note_rules(before: &[Rule], after: &[Rule]) {
    let only_in = |rules: &[Rule], others: &[Rule]| {
        let own = rules.iter().filter(|rule| !others.contains(rule));
        Vec::from_iter(own.map(|rule| rule.masked().to_string()))
    };
    let (old, new) = (only_in(before, after), only_in(after, before));
    let signed =
        |sign: char, rules: &[String]| Vec::from_iter(rules.iter().map(|rule| format!("{sign} {rule}")));
    let deed = match [signed('-', &old), signed('+', &new)].concat().join("; ") {
        list if list.is_empty() => "changed the order of the access rules".to_owned(),
        list => format!("changed the access rules: {list}"),
    };
    note(&deed, json!({"name": "access", "old": old, "new": new}));
}

/// The group's document, and true. Only its parameters if this server has none, or this role may not read it.
fn present() -> (Document, bool) {
    if let Ok(Ok(document)) = subxact::catch_permanent(document::read) {
        return (document, true);
    }
    let values = parameters::all()
        .into_iter()
        .map(|(name, value)| (Key::Parameter(name), value));
    let document = Document {
        values: values.collect(),
        ..Document::default()
    };
    (document, false)
}

/// Makes a change, and records what has become different in the group's document, also if the change has failed halfway.
pub(crate) fn record<T>(change: impl FnOnce() -> SqlResult<T>) -> SqlResult<T> {
    let ((before, was_whole), outcome, (after, is_whole)) = (present(), change(), present());
    if was_whole != is_whole {
        return outcome;
    }
    for key in BTreeSet::from_iter(before.values.keys().chain(after.values.keys())) {
        if before.get(key) != after.get(key) {
            note_value(key, [before.get(key), after.get(key)]);
        }
    }
    if before.rules != after.rules {
        note_rules(&before.rules, &after.rules);
    }
    outcome
}
