//! The group's configuration as one document, read from the stores that have its parts.

pub(crate) mod survey;

use pg_ha_backup_policy::config::{self, Config};
use pg_ha_config::access::nodes::Nodes;
use pg_ha_config::document::{BACKUP_OPTIONS, Document, Key, MEMBER_OPTIONS, NO_SCHEDULE, REGION};
use pg_ha_config::layout::{self, Given, Layout, Place};
use pg_ha_config::plan::location_key;
use pg_ha_config::value;
use pg_ha_model::{Conninfo, NodeId};
use serde_json::Value;

use super::{access, backup_launcher, parameters};
use crate::node::catalog::{self, Node};
use crate::node::entries;
use crate::node::local::require_local_node;
use crate::pg::error::SqlResult;
use crate::pg::wal::files::archiver;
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

fn member_parameters(node: &Node) -> impl Iterator<Item = (Key, String)> {
    let values = NodeId::new(node.node_id.unsigned_abs()).map(parameters::of_member);
    values.unwrap_or_default().into_iter().map(|(name, value)| {
        let member = node.node_name.clone();
        (Key::MemberParameter { member, name }, value)
    })
}

/// Backups that wait for `archive_mode` are the group's already.
fn add_awaited_backups(document: &mut Document) {
    let Some(options) = backup_launcher::awaited().filter(|_| !archiver::is_enabled()) else {
        return;
    };
    for (name, default) in BACKUP_OPTIONS {
        let key = Key::Backup(name.to_owned());
        let present = document.values.remove(&key).or(default.map(str::to_owned));
        let value = options.get(name).cloned().unwrap_or(present);
        document.values.extend(value.map(|value| (key, value)));
    }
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
            document
                .values
                .extend(member_values(&node).chain(member_parameters(&node)));
        }
    }
    add_awaited_backups(&mut document);
    document.altered = parameters::altered().map(Key::Parameter).collect();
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

/// Sets the parameters apart that name the certificate which pg_ha keeps.
pub(crate) fn imply_tls(document: &mut Document) {
    let key = |name: &str| Key::Parameter(name.to_owned());
    if document
        .get(&key("ssl_key_file"))
        .is_some_and(pg_ha_tls::is_managed_key)
    {
        for name in ["ssl", "ssl_cert_file", "ssl_key_file"] {
            document.implied.extend(document.values.remove_entry(&key(name)));
        }
    }
}

/// The group's database and members. Its networks follow from the rules.
pub(crate) fn layout() -> SqlResult<Layout> {
    let group = require_local_node()?.group_name;
    let place = |node: Node| {
        let dsn = Conninfo::parse(&node.dsn).unwrap_or_default();
        let host = dsn.get("host").or(dsn.get("hostaddr"));
        let place = Place {
            line: None,
            host: host.filter(|host| layout::is_host(host)).map(str::to_owned),
            port: dsn.get("port").and_then(|port| port.parse().ok()),
            witness: Some(!node.has_data()),
        };
        (node.node_name, place)
    };
    let members = catalog::all()?
        .into_iter()
        .filter(|node| node.group_name == group && node.kind != "former");
    Ok(Layout {
        database: access::databases()?.into_iter().next().map(Given::from),
        networks: None,
        members: members.map(place).collect(),
    })
}

fn stored() -> SqlResult<Document> {
    let mut document = read()?;
    if document.get(&location_key()).is_some() {
        imply_backups(&mut document);
    }
    Ok(document)
}

/// The TOML text of what the group stores. It has no secret, and needs no other member.
pub(crate) fn text() -> SqlResult<String> {
    Ok(stored()?.to_string())
}

/// The same with the layout and all that is in effect, and without pg_ha's own rules.
pub(crate) fn complete_text() -> SqlResult<String> {
    let mut document = stored()?;
    imply_tls(&mut document);
    document.layout = layout()?;
    survey::take()?.complete(&mut document);
    let nodes = access::nodes()?;
    let (networks, owners) = nodes.split(&document.rules);
    if document.shares_rules && nodes.cluster.has_link_role && !networks.is_empty() {
        document.layout.networks = Some(Nodes::named(networks).into());
        document.rules = owners;
    }
    Ok(document.to_string())
}
