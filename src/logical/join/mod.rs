//! Joining and parting. A join begins in [`start`], and the [`worker`] performs its [`steps`]. The supervisor starts that
//! worker while `ha.join_state` has a step for it. [`serve`] is the other groups' side, and they
//! [`watch`] the joining node. The rules are in `pg_ha_join`.

mod cancel;
pub(crate) mod contents;
pub(crate) mod ddl;
mod extensions;
pub(crate) mod gate;
mod horizon;
mod large_objects;
pub(crate) mod member;
pub(crate) mod move_clients;
pub(crate) mod part;
pub(crate) mod private_rows;
pub(crate) mod rehearsal;
mod retire;
pub(crate) mod serve;
pub(crate) mod start;
mod steps;
pub(crate) mod switch_large_objects;
mod terms;
mod tokens;
mod views;
pub(crate) mod wait;
mod watch;
pub(crate) mod worker;

use pg_ha_join::checks::Finding;
use pg_ha_join::plan;

use self::member::GroupConnection;
use crate::logical::catalog::{schema_mode, subscriptions};
use crate::logical::subscription::{self, NewSubscription};
use crate::pg::error::{Report, SqlResult, code_of_sqlstate};
use crate::pg::utility::as_extension_owner;

impl From<Finding> for Report {
    fn from(finding: Finding) -> Report {
        Report::new(code_of_sqlstate(finding.sqlstate), finding.message)
            .detail(finding.detail)
            .hint(finding.hint)
    }
}

/// Subscribes to a group, in a transaction that has not written yet. `copy` asks for its schema and rows.
pub(crate) fn subscribe(
    provider: &mut GroupConnection,
    sets: &[String],
    copy: bool,
    enabled: bool,
) -> SqlResult<()> {
    let existing = subscriptions::all()?;
    let names: Vec<&str> = existing.iter().map(|known| known.name.as_str()).collect();
    let name = plan::subscription_name(provider.name(), provider.about.group.node_id, &names);
    let new = NewSubscription {
        name,
        dsn: provider.dsn.clone(),
        sets: sets.to_vec(),
        synchronize_structure: copy,
        // Only suspended DDL keeps a dump current until the slot exists.
        schema: (copy && schema_mode::is_automatic())
            .then(|| contents::fetch_schema(provider))
            .flatten(),
        synchronize_data: copy,
        forwarded: Vec::new(),
        apply_delay: 0,
        enabled,
    };
    as_extension_owner(|| subscription::sub_create(new))?;
    Ok(())
}
