//! The options of a lost group's members. They wait in the restored group for members of the same names.

use pg_ha_backup_policy::group_restore::{AWAITED_ENTRY, MemberOption};
use serde_json::json;

use super::node;
use crate::node::entries;
use crate::pg::error::{Report, SqlResult};
use crate::pg::xact;

/// Gives a new member those of the options that wait for it which its caller has left open.
pub(super) fn apply(name: &str, is_open: impl Fn(&str) -> bool) -> SqlResult<()> {
    let stored = entries::get(AWAITED_ENTRY).and_then(|text| serde_json::from_str(&text).ok());
    let awaited: Vec<MemberOption> = stored.unwrap_or_default();
    let (own, others): (Vec<_>, Vec<_>) = awaited.into_iter().partition(|(member, ..)| member == name);
    if own.is_empty() {
        return Ok(());
    }
    for (member, option, value) in own {
        if is_open(&option) {
            node::node_set(member, option, Some(value), true)?;
        }
    }
    xact::after_commit(move || {
        let rest = (!others.is_empty()).then(|| json!(others).to_string());
        entries::set(AWAITED_ENTRY, rest.as_deref()).unwrap_or_else(Report::warn);
    });
    Ok(())
}
