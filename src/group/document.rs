//! The group's configuration as one document, read from the stores that have its parts.

use pg_ha_backup_policy::config::{self, Config};
use pg_ha_config::document::{Document, Key, MEMBER_OPTIONS, NO_SCHEDULE, REGION};
use pg_ha_config::plan::location_key;
use pg_ha_config::value;
use serde_json::Value;

use super::{access, parameters};
use crate::node::catalog::{self, Node};
use crate::node::entries;
use crate::node::local::require_local_node;
use crate::pg::error::SqlResult;
use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, Request, unreadable};

/// The parameters that backups set or need, with those values.
const OF_BACKUPS: [(&str, &str); 2] = [("archive_mode", "on"), ("archive_timeout", "1min")];

fn backup_values(config: Config) -> impl Iterator<Item = (Key, String)> {
    let schedule = |schedule: Option<String>| schedule.unwrap_or_else(|| NO_SCHEDULE.to_owned());
    [
        ("driver", config.repository.driver.name().to_owned()),
        ("location", config.repository.location),
        ("retention", value::interval(config.retention)),
        ("schedule", schedule(config.schedule)),
        ("verify_schedule", schedule(config.verify_schedule)),
    ]
    .into_iter()
    .chain(config.repository.key_file.map(|path| ("key_file", path)))
    .map(|(name, value)| (Key::Backup(name.to_owned()), value))
}

fn member_values(node: &Node) -> impl Iterator<Item = (Key, String)> {
    let options = MEMBER_OPTIONS.into_iter();
    let options = options.filter(|(option, _)| node.has_data() || *option == REGION);
    options.map(|(option, default)| {
        let value = match (option, &node.options[option]) {
            (REGION, _) => node.region.clone().unwrap_or_default(),
            ("priority", _) => node.priority.to_string(),
            (_, Value::Bool(is_on)) => if *is_on { "on" } else { "off" }.to_owned(),
            (_, Value::Number(number)) => number.to_string(),
            _ => default.to_owned(),
        };
        let key = Key::Member {
            member: node.node_name.clone(),
            option: option.to_owned(),
        };
        (key, value)
    })
}

/// The document as if the group had no backups to imply parameters. Needs a transaction on a member with data.
pub(crate) fn read() -> SqlResult<Document> {
    let local = require_local_node()?;
    entries::await_controller();
    let mut document = Document::default();
    let settings = request::call_controller(&Request::Settings, LOCAL_TIMEOUT)?;
    let settings: Vec<(String, Option<String>, String, String)> =
        serde_json::from_value(settings).map_err(unreadable)?;
    for (name, value, default, _) in settings {
        document.values.insert(Key::Group(name), value.unwrap_or(default));
    }
    for (name, value) in parameters::all() {
        if name == "archive_command" && config::is_own_command(&value) {
            document.implied.insert(Key::Parameter(name), value);
        } else {
            document.values.insert(Key::Parameter(name), value);
        }
    }
    let backups = entries::get(config::ENTRY).and_then(|text| serde_json::from_str::<Config>(&text).ok());
    document
        .values
        .extend(backups.into_iter().flat_map(backup_values));
    for node in catalog::all()? {
        if node.group_name == local.group_name && node.kind != "former" {
            document.values.extend(member_values(&node));
        }
    }
    let shared = access::shared();
    document.shares_rules = shared.is_some();
    document.rules = shared.unwrap_or_else(access::own_lines);
    Ok(document)
}

/// Sets the parameters apart that follow from `[backup]`.
pub(crate) fn imply_backups(document: &mut Document) {
    for (name, value) in OF_BACKUPS {
        let key = Key::Parameter(name.to_owned());
        if document.get(&key) == Some(value) {
            document.implied.extend(document.values.remove_entry(&key));
        }
    }
}

/// The TOML text, which has no secret.
pub(crate) fn text() -> SqlResult<String> {
    let mut document = read()?;
    if document.get(&location_key()).is_some() {
        imply_backups(&mut document);
    }
    Ok(document.to_string())
}
