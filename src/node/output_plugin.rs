//! pg_ha's place in `output_plugin_libraries`, the list of allowed output plugins that recent minor releases have.
//!
//! Earlier minor releases do not start with that parameter in their files, so a node that was set up on one cannot have
//! the line when it is upgraded. On a node, pg_ha is therefore part of the parameter's *default*. A list from the
//! administrator is used as it is.

use std::ffi::CStr;

use pg_ha_model::parameter::needs::names_pg_ha;

use super::identity;
use super::prerequisites::Check;
use crate::guc;
use crate::pg::{config, server};

const NAME: &CStr = c"output_plugin_libraries";

/// Adds pg_ha to the default, in this process. Call it at the start and at each reload.
pub(crate) fn allow_by_default() {
    // A new standby has its name before it has its identity.
    let is_node = || guc::node_name().is_some() || matches!(identity::on_disk(), Ok(Some(_)));
    if let Some(list) = config::default_in_use(NAME).filter(|list| !names_pg_ha(list) && is_node()) {
        config::set_default(NAME, &format!("{list}, pg_ha"));
    }
}

/// A finding if the configuration files have a list without pg_ha that is not in force yet.
pub(crate) fn pending_list() -> Option<Check> {
    let name = NAME.to_string_lossy();
    let list = config::read_files().values.remove(&*name)?;
    let is_pending = server::setting(&name).is_none_or(|running| running != list);
    (is_pending && !names_pg_ha(&list) && !config::comes_from_command_line(NAME)).then(|| {
        Check::new(
            format!("{name} in the configuration files"),
            false,
            format!("'{list}'"),
            "a list that includes pg_ha",
            "Add pg_ha to it before you reload or restart the server, or replication to other nodes stops.",
        )
    })
}
