//! PostgreSQL parameters for the whole group. Each is an [entry](super::entries). The controller of every member with
//! data writes them to its own `postgresql.auto.conf`, after a [trial start](super::trial).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pg_ha_model::auto_conf;
use pg_ha_model::parameter::{self, Excluded, Requirement};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::rejoin::journal::{read_json, write_json};
use super::trial::Trial;
use super::{entries, rejoin, restart};
use crate::node::state_dir;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{config, encoding, latch, parameter as pg_parameter, server, spi};
use crate::shmem::mailbox::request;

/// What the keys of their entries begin with.
pub(super) const PREFIX: &str = "parameter.";
/// How long a session waits for the local controller to write a parameter.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Changes to `postgresql.auto.conf`; `None` removes a line.
pub(super) type Changes = BTreeMap<String, Option<String>>;

/// The group's parameters.
pub(crate) fn all() -> BTreeMap<String, String> {
    let parameter = |(key, value): (String, String)| Some((key.strip_prefix(PREFIX)?.to_owned(), value));
    entries::all().into_iter().filter_map(parameter).collect()
}

/// The group's value of a parameter.
pub(crate) fn get(name: &str) -> Option<String> {
    entries::get(&format!("{PREFIX}{name}"))
}

/// Validates a parameter and sets it for the group; `None` resets it. Returns when this member has reloaded it.
pub(crate) fn set(name: &str, value: Option<&str>) -> SqlResult<()> {
    let name = name.to_ascii_lowercase();
    if value.is_none() && get(&name).is_none() {
        return pg_parameter::validate(&name, None);
    }
    entries::await_controller();
    let members = request::members()?;
    if members.iter().any(|member| member.is_local && member.is_witness) {
        return Err(Report::new(
            Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot set a parameter on a witness",
        )
        .detail("The group's parameters apply to the members with data, and are validated on one of them.")
        .hint("Run it on the primary."));
    }
    if value.is_some() {
        reject_excluded(&name)?;
        pg_parameter::validate(&name, value)?;
    }
    try_change(&name, value, members.len())?;
    entries::set(&format!("{PREFIX}{name}"), value)?;
    let start = Instant::now();
    while unapplied().contains_key(&name) {
        if start.elapsed() > APPLY_TIMEOUT {
            let message = format!("parameter \"{name}\" was set for the group, but not yet on this member");
            Report::new(Code::ERRCODE_WARNING, message)
                .hint("See ha.doctor() and the server log.")
                .warn();
            break;
        }
        latch::wait(Duration::from_millis(10));
    }
    Ok(())
}

fn reject_excluded(name: &str) -> SqlResult<()> {
    let (detail, hint) = match parameter::excluded(name) {
        None if CString::new(name).is_ok_and(|name| config::comes_from_command_line(&name)) => (
            "This server takes it from its command line, which outranks the configuration files.",
            "Remove it from the command line of every member first.",
        ),
        None => return Ok(()),
        Some(Excluded::Owned) => (
            "pg_ha manages this parameter itself.",
            "Use ha.config_set() to choose what commits wait for, and ha.node_set() for connection strings.",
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
    Err(Report::new(Code::ERRCODE_CANT_CHANGE_RUNTIME_PARAM, message)
        .detail(detail)
        .hint(hint))
}

/// Checks that this server would start, and still be a member, after the change.
fn try_change(name: &str, value: Option<&str>, members: usize) -> SqlResult<()> {
    let rejected = |detail: String| {
        let verb = if value.is_some() { "set" } else { "reset" };
        Report::new(
            Code::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("cannot {verb} parameter \"{name}\" for the group"),
        )
        .detail(sentence(&detail))
        .hint("Nothing was changed. Choose another value, or first change the parameters that it depends on.")
    };
    let fails = |error| rejected(format!("The server would not start: {error}"));
    let trial = Trial::new(&[(name, value)]);
    let slots = std::fs::read_dir(server::data_directory().join("pg_replslot")).map_or(0, Iterator::count);
    let prepared = spi::read("SELECT FROM pg_catalog.pg_prepared_xacts", &[], |_| Ok(()))?.len();
    if let Some(requirement) = Requirement::of(name, members, slots, prepared) {
        let current = server::setting(name).unwrap_or_default();
        requirement
            .check(&current, &trial.show(name).map_err(fails)?)
            .map_err(|must| rejected(format!("For pg_ha the parameter must {must}")))?;
    }
    trial.run().map_err(fails)
}

/// The file with the names that this member has written, so that it can remove those that the group resets.
fn written_path() -> PathBuf {
    state_dir::directory().join("parameters")
}

fn written() -> BTreeSet<String> {
    read_json(&written_path()).ok().flatten().unwrap_or_default()
}

/// The changes that would make this member's `postgresql.auto.conf` agree with the group.
pub(crate) fn unapplied() -> Changes {
    let mut changes: Changes = written().into_iter().map(|name| (name, None)).collect();
    changes.extend(all().into_iter().map(|(name, value)| (name, Some(value))));
    if !changes.is_empty() {
        let text =
            encoding::read_file(server::data_directory().join("postgresql.auto.conf")).unwrap_or_default();
        changes.retain(|name, value| auto_conf::value(&text, name) != *value);
    }
    changes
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
    let names: BTreeSet<String> = all().into_keys().chain(also.keys().cloned()).collect();
    if names == written() {
        return Ok(());
    }
    write_json(&written_path(), &names)
}

/// Writes changes and reloads the configuration. False: `ALTER SYSTEM` is writing the file now.
pub(super) fn apply(changes: &Changes) -> SqlResult<bool> {
    record_written(changes)?;
    let Some(written) = pg_parameter::with_auto_conf_lock(|| rejoin::change_settings(&borrowed(changes)))
    else {
        return Ok(false);
    };
    written?;
    restart::reload();
    Ok(true)
}

/// Leaves the lines to the administrator, when this server leaves its group.
pub(super) fn release() -> Result<(), state_dir::Error> {
    state_dir::remove(&written_path())
}
