//! Warnings about `output_plugin_libraries`, the list of allowed output plugins that recent minor releases have.
//!
//! It is a security setting, so only the administrator adds pg_ha to it. Earlier minor releases do not start with that
//! parameter in their files, so a node that was set up on one lacks the line when it is upgraded.

use std::ffi::CStr;

use pg_ha_model::parameter::needs::names_pg_ha;

use super::prerequisites::Check;
use crate::pg::{config, server};

const NAME: &CStr = c"output_plugin_libraries";

/// Whether `name` is that setting, and this minor release lacks it. It then admits every plugin.
pub(crate) fn is_unknown_list(name: &str) -> bool {
    name.as_bytes() == NAME.to_bytes() && server::setting(name).is_none()
}

/// A finding if a reload, a restart or a minor upgrade would bring a list without pg_ha. `replicates`: this node exchanges
/// changes with others.
pub(crate) fn upcoming_list(replicates: bool) -> Option<Check> {
    const WANTED: &str = "a list that includes pg_ha";
    let name = NAME.to_string_lossy();
    let running = server::setting(&name);
    let Some(list) = config::read_files().values.remove(&*name) else {
        return (running.is_none() && replicates).then(|| {
            Check::new(
                format!("{name} after a minor upgrade"),
                false,
                "this release of PostgreSQL lacks the setting, and the default of later ones lacks pg_ha",
                WANTED,
                format!(
                    "After a minor upgrade, replication to other nodes stops until postgresql.conf has {name} = \
                     'pgoutput, test_decoding, pg_ha'. Add that line as part of the upgrade, and not earlier: this \
                     release does not start with it. In a group, upgrade the standbys first, and switch over."
                ),
            )
        });
    };
    let is_pending = running.is_none_or(|running| running != list);
    (is_pending && !names_pg_ha(&list) && !config::comes_from_command_line(NAME)).then(|| {
        Check::new(
            format!("{name} in the configuration files"),
            false,
            format!("'{list}'"),
            WANTED,
            "Add pg_ha to it before you reload or restart the server, or replication to other nodes stops.",
        )
    })
}
