//! `ALTER SYSTEM` on the primary, for a setting on which results depend. It changes the group's value too, or a failover
//! would change the results.

use std::ffi::CString;
use std::time::Duration;

use pg_ha_config::plan::Stray;
use pg_ha_config::scope;
use pg_ha_model::auto_conf;

use super::{ALTERED_PREFIX, Changes, auto_conf_text, get, local_names, store, write_own};
use crate::group::document::survey;
use crate::group::{changes, membership};
use crate::node::entries;
use crate::pg::error::SqlResult;
use crate::pg::{config, latch, server, subxact};
use crate::shmem::mailbox::request;

const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// What is to follow a statement that sets or resets this parameter.
pub(crate) fn sequel(name: &str) -> Option<impl FnOnce() + use<>> {
    let name = name.to_ascii_lowercase();
    if !scope::follows_alter_system(&name) || server::in_recovery() {
        return None;
    }
    let text = auto_conf_text();
    let has_data = matches!(membership::load(), Ok(Some(member)) if member.witness.is_none());
    let is_local = local_names(&text).contains(&name)
        || CString::new(name.as_str()).is_ok_and(|name| config::comes_from_command_line(&name));
    let old = auto_conf::value(&text, &name);
    (has_data && !is_local).then_some(move || finish(&name, old))
}

fn share(name: &str, value: Option<&str>) -> SqlResult<()> {
    if value.is_none() && get(name).is_none() {
        // A standby has a copy of the line that the primary had when it was added.
        let members = request::members()?;
        for member in members
            .iter()
            .filter(|member| !member.is_local && !member.is_witness)
        {
            let strays = vec![Stray::Value(name.to_owned(), String::new())];
            if !member.responds || survey::prune(member, strays).is_err() {
                let message = format!(
                    "member \"{}\" keeps its own value of \"{name}\", if it has one",
                    member.name
                );
                report!(ERRCODE_WARNING, message).hint("See ha.doctor().").warn();
            }
        }
        return Ok(());
    }
    store(name, value)?;
    entries::set(&format!("{ALTERED_PREFIX}{name}"), value.map(|_| "on"))
}

fn finish(name: &str, old: Option<String>) {
    let new = auto_conf::value(&auto_conf_text(), name);
    let shared = subxact::run(|| changes::record(|| share(name, new.as_deref())))
        .unwrap_or_else(|caught| Err(caught.into()));
    if let Err(report) = shared {
        let former = Changes::from([(name.to_owned(), old)]);
        if let Err(failure) = latch::try_poll(LOCK_TIMEOUT, || write_own(&former)) {
            failure.warn();
        }
        report
            .more_hint("On the primary, ALTER SYSTEM changes this parameter for the group, unless ha.local_parameters lists it.")
            .raise();
    }
    let verb = if new.is_some() { "set" } else { "reset" };
    let message = format!("parameter \"{name}\" was {verb} for all members of the group");
    report!(ERRCODE_SUCCESSFUL_COMPLETION, message)
        .detail("Results depend on it, so it must be the same after a failover.")
        .notice();
}
