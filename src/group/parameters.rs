//! PostgreSQL parameters for the whole group. Each is an [entry](super::entries). The controller of every member with
//! data writes them to its own `postgresql.auto.conf`, after a [check]. A member leaves those alone
//! that its `ha.local_parameters` lists. The group may have another value for one member.

pub(crate) mod alter_system;
pub(super) mod check;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pg_ha_config::scope;
use pg_ha_model::group::Entries;
use pg_ha_model::parameter::{self, Excluded};
use pg_ha_model::{NodeId, auto_conf};

use self::check::ChangeCheck;
use super::{membership, rejoin, restart};
use crate::guc;
use crate::node::entries;
use crate::node::state_dir::{read_json, write_json};
use crate::node::{output_plugin, state_dir};
use crate::pg::error::{SqlResult, sentence};
use crate::pg::{config, encoding, latch, parameter as pg_parameter, server};
use crate::shmem::mailbox::request;

/// What the keys of their entries begin with.
pub(super) const PREFIX: &str = parameter::ENTRY_PREFIX;
/// With a name, the key of an entry that says that the group has this parameter from `ALTER SYSTEM`.
const ALTERED_PREFIX: &str = "altered.";
/// How long a session waits for the local controller to write a parameter.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Changes to `postgresql.auto.conf`; `None` removes a line.
pub(super) type Changes = BTreeMap<String, Option<String>>;

fn with_prefix(prefix: &str) -> BTreeMap<String, String> {
    let parameter = |(key, value): (String, String)| Some((key.strip_prefix(prefix)?.to_owned(), value));
    entries::all().into_iter().filter_map(parameter).collect()
}

/// The group's parameters.
pub(crate) fn all() -> BTreeMap<String, String> {
    with_prefix(PREFIX)
}

/// The names of those that it has from `ALTER SYSTEM`.
pub(crate) fn altered() -> impl Iterator<Item = String> {
    with_prefix(ALTERED_PREFIX).into_keys()
}

/// The values that the group has for one member.
pub(crate) fn of_member(node: NodeId) -> BTreeMap<String, String> {
    with_prefix(&Entries::member_key(node, PREFIX))
}

/// Validates a member's parameter and sets it; `None` resets it. The member tries it before it writes it.
pub(crate) fn set_for_member(node: NodeId, name: &str, value: Option<&str>) -> SqlResult<()> {
    if let Some(value) = value {
        validate_for_member(name, value)?;
    }
    entries::set(&Entries::member_key(node, &format!("{PREFIX}{name}")), value)
}

pub(crate) fn validate_for_member(name: &str, value: &str) -> SqlResult<()> {
    match scope::objection_for_member(name) {
        Some(why) => {
            let message = format!("cannot set parameter \"{name}\" for one member");
            Err(report!(ERRCODE_CANT_CHANGE_RUNTIME_PARAM, message).detail(sentence(why)))
        }
        None => pg_parameter::validate(name, Some(value)),
    }
}

/// The values that this member is to have from the group.
fn assigned() -> BTreeMap<String, String> {
    let mut values = all();
    if let Some(me) = membership::load().ok().flatten().and_then(|member| member.me()) {
        values.extend(of_member(me.node));
    }
    values
}

/// The parameters whose lines in this member's file are the group's.
pub(super) fn managed_names() -> BTreeSet<String> {
    let local = local_names(&auto_conf_text());
    let names = assigned().into_keys().chain(written());
    names.filter(|name| !local.contains(name)).collect()
}

/// The group's value of a parameter.
pub(crate) fn get(name: &str) -> Option<String> {
    entries::get(&format!("{PREFIX}{name}"))
}

/// Validates a parameter and sets it for the group; `None` resets it. Returns when this member has reloaded it.
pub(crate) fn set(name: &str, value: Option<&str>) -> SqlResult<()> {
    store(name, value)?;
    let mark = format!("{ALTERED_PREFIX}{}", name.to_ascii_lowercase());
    entries::get(&mark).map_or(Ok(()), |_| entries::set(&mark, None))
}

fn store(name: &str, value: Option<&str>) -> SqlResult<()> {
    let name = name.to_ascii_lowercase();
    if value.is_none() && get(&name).is_none() {
        return pg_parameter::validate(&name, None);
    }
    entries::await_controller();
    let members = request::members()?;
    if members.iter().any(|member| member.is_local && member.is_witness) {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot set a parameter on a witness"
        )
        .detail("The group's parameters apply to the members with data, and are validated on one of them.")
        .hint("Run it on the primary."));
    }
    if let Some(value) = value {
        validate(&name, value)?;
    }
    try_changes(&[(name.as_str(), value)])?;
    entries::set(&format!("{PREFIX}{name}"), value)?;
    let start = Instant::now();
    while unapplied().contains_key(&name) {
        if start.elapsed() > APPLY_TIMEOUT {
            let message = format!("parameter \"{name}\" was set for the group, but not yet on this member");
            report!(ERRCODE_WARNING, message)
                .hint("See ha.doctor() and the server log.")
                .warn();
            break;
        }
        latch::wait(Duration::from_millis(10));
    }
    if overridden().contains(&name) {
        report!(
            ERRCODE_WARNING,
            "this member keeps its own value of parameter \"{name}\""
        )
        .hint("Take the name out of its ha.local_parameters.")
        .warn();
    }
    Ok(())
}

/// Checks a value by itself. The name is in lower case.
pub(crate) fn validate(name: &str, value: &str) -> SqlResult<()> {
    reject_excluded(name, value)?;
    pg_parameter::validate(name, Some(value))
}

fn reject_excluded(name: &str, value: &str) -> SqlResult<()> {
    let (detail, hint) = match parameter::excluded_value(name, value) {
        None if CString::new(name).is_ok_and(|name| config::comes_from_command_line(&name)) => (
            "This server takes it from its command line, which outranks the configuration files.",
            "Remove it from the command line of every member first.",
        ),
        None => return Ok(()),
        Some(Excluded::Owned) => (
            "pg_ha manages this parameter itself.",
            "Use ha.config_set() to choose what commits wait for, and ha.node_set() for connection strings.",
        ),
        Some(Excluded::PerMember) if scope::objection_for_member(name).is_none() => (
            "Its value depends on the member or its machine.",
            "Put it below [members.NAME.parameters] in the group's file, or use ALTER SYSTEM on each member.",
        ),
        Some(Excluded::PerMember) => (
            "Its value depends on the member or its machine.",
            "Use ALTER SYSTEM on each member.",
        ),
        Some(Excluded::Unverifiable) => (
            "A library that is missing on a member would make it reject every connection.",
            "Use ALTER SYSTEM on each member, or ALTER ROLE ... SET.",
        ),
    };
    let message = format!("cannot set parameter \"{name}\" for the group");
    Err(report!(ERRCODE_CANT_CHANGE_RUNTIME_PARAM, message)
        .detail(detail)
        .hint(hint))
}

/// Checks that this server would start, and still be a member, after the changes.
pub(crate) fn try_changes(changes: &[(&str, Option<&str>)]) -> SqlResult<()> {
    let what = match changes {
        [] => return Ok(()),
        [(name, Some(_))] => format!("set parameter \"{name}\""),
        [(name, None)] => format!("reset parameter \"{name}\""),
        _ => "make these changes of parameters".to_owned(),
    };
    let names = Vec::from_iter(changes.iter().map(|(name, _)| *name));
    let check = ChangeCheck::new(changes, check::needs(&names, &request::members()?)?);
    check.run().map_err(|why| {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "cannot {what} for the group")
        .detail(sentence(&why))
        .hint(
            "Nothing was changed. Choose another value, or first change what it depends on. To try a value on one \
             member, use ALTER SYSTEM there; if the group sets the parameter, list it in ha.local_parameters first.",
        )
    })
}

/// The file with the names that this member has written, so that it can remove those that the group resets.
fn written_path() -> PathBuf {
    state_dir::directory().join("parameters")
}

fn written() -> BTreeSet<String> {
    read_json(&written_path()).ok().flatten().unwrap_or_default()
}

pub(super) fn auto_conf_text() -> String {
    encoding::read_file(server::data_directory().join("postgresql.auto.conf")).unwrap_or_default()
}

/// The parameters that this member does not take from the group. `ALTER SYSTEM` changes the list without a reload, or
/// the controller would undo the `ALTER SYSTEM` that follows it.
pub(super) fn local_names(text: &str) -> BTreeSet<String> {
    let list = auto_conf::value(text, parameter::LOCAL_LIST).or_else(guc::local_parameters);
    parameter::listed_names(&list.unwrap_or_default()).collect()
}

/// Each member has its own path for the TLS key that pg_ha keeps.
fn has_value(text: &str, name: &str, value: Option<&str>) -> bool {
    let present = auto_conf::value(text, name);
    let is_managed_key = |value: Option<&str>| value.is_some_and(pg_ha_tls::is_managed_key);
    present.as_deref() == value
        || name == "ssl_key_file" && is_managed_key(value) && is_managed_key(present.as_deref())
}

/// Where this member's `postgresql.auto.conf` differs from the group: in its local parameters, and in the others.
fn differences() -> (Changes, Changes) {
    let mut changes: Changes = written().into_iter().map(|name| (name, None)).collect();
    changes.extend(assigned().into_iter().map(|(name, value)| (name, Some(value))));
    // It would keep all other changes from this member, which gets it after its minor upgrade.
    changes.retain(|name, _| !output_plugin::is_unknown_list(name));
    if changes.is_empty() {
        return Default::default();
    }
    let text = auto_conf_text();
    let local = local_names(&text);
    changes.retain(|name, value| !has_value(&text, name, value.as_deref()));
    changes.into_iter().partition(|(name, _)| local.contains(name))
}

/// The changes that this member has yet to make in order to agree with the group.
pub(crate) fn unapplied() -> Changes {
    differences().1
}

/// The parameters in which this member differs from the group by its administrator's choice.
pub(crate) fn overridden() -> Vec<String> {
    differences().0.into_keys().collect()
}

/// The changes in the form that the file's editor takes.
pub(super) fn borrowed(changes: &Changes) -> Vec<(&str, Option<&str>)> {
    changes
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_deref()))
        .collect()
}

/// Records that the group's parameters, and `also` these, are the group's lines of the file.
pub(super) fn record_written(also: &Changes) -> Result<(), state_dir::Error> {
    let mut names: BTreeSet<String> = assigned().into_keys().chain(also.keys().cloned()).collect();
    // The line of an override goes when the override ends, also if the group has reset the parameter meanwhile.
    names.extend(overridden());
    if names == written() {
        return Ok(());
    }
    write_json(&written_path(), &names)
}

/// Writes changes. False: `ALTER SYSTEM` is writing the file now, or they are no longer current.
fn write_if(changes: &Changes, are_current: impl FnOnce() -> bool) -> SqlResult<bool> {
    let write = || are_current().then(|| rejoin::change_settings(&borrowed(changes)));
    let written = pg_parameter::with_auto_conf_lock(write).flatten();
    written.transpose().map(|written| written.is_some())
}

/// Changes lines that are not the group's, as `ALTER SYSTEM` would. False: that is writing the file now, or
/// `ha.local_parameters` lists one of them.
pub(super) fn write_own(changes: &Changes) -> SqlResult<bool> {
    write_if(changes, || {
        local_names(&auto_conf_text())
            .iter()
            .all(|name| !changes.contains_key(name))
    })
}

/// Writes the group's changes and reloads the configuration. False: `ALTER SYSTEM` is writing the file now, or has made one
/// of the parameters local or given the group another value since the changes were found.
pub(super) fn apply(changes: &Changes) -> SqlResult<bool> {
    record_written(changes)?;
    let are_current = || {
        let (local, assigned) = (local_names(&auto_conf_text()), assigned());
        changes
            .iter()
            .all(|(name, value)| !local.contains(name) && assigned.get(name) == value.as_ref())
    };
    let is_written = write_if(changes, are_current)?;
    if is_written {
        restart::reload();
    }
    Ok(is_written)
}

/// Leaves the lines to the administrator, when this server leaves its group.
pub(super) fn release() -> Result<(), state_dir::Error> {
    state_dir::remove(&written_path())
}
