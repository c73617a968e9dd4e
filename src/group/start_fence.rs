//! The start fence: a line in a member's `postgresql.auto.conf` with which the server starts only if it loads pg_ha. A
//! former primary without the library would otherwise commit beside its successor, and a standby would serve stale rows.

use std::ffi::{CStr, CString};

use pg_ha_model::auto_conf;
use pg_ha_model::preload::{START_FENCE, START_FENCE_SETTING, with_start_fence};

use super::{rejoin, settings};
use crate::node::release;
use crate::pg::error::SqlResult;
use crate::pg::{config, encoding, parameter, server};

/// Lets this server accept the line. Called once, in `_PG_init`.
pub(crate) fn lift() {
    config::adapt_check(c"wal_consistency_checking", without_fence);
}

fn without_fence(list: &CStr) -> Option<CString> {
    let list = list.to_str().ok().filter(|list| list.contains(START_FENCE))?;
    CString::new(with_start_fence(list, false)).ok()
}

/// Gives the file the line if this server is a member beside others, and takes it out of any other's, such as a copy's.
pub(crate) fn write() -> SqlResult<()> {
    // The library of `Release::PREVIOUS` would not start with the line, which a new standby copies.
    let is_wanted = settings::member_name()?.is_some() && release::is_group_updated();
    let text = encoding::read_file(server::data_directory().join("postgresql.auto.conf")).unwrap_or_default();
    let list = auto_conf::value(&text, START_FENCE_SETTING).unwrap_or_default();
    if list.contains(START_FENCE) == is_wanted {
        return Ok(());
    }
    let list = with_start_fence(&list, is_wanted);
    rejoin::change_settings(&[(START_FENCE_SETTING, Some(&*list).filter(|list| !list.is_empty()))])
}

/// [`write()`] in a running server. It does nothing while `ALTER SYSTEM` writes the file.
pub(super) fn maintain() -> SqlResult<()> {
    parameter::with_auto_conf_lock(write).unwrap_or(Ok(()))
}
