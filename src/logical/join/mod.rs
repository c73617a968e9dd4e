//! Joining a cluster: the join worker, its connections to the other groups, and the refusal of local writes meanwhile.
//! The rules are in `pg_ha_join`, and the other groups' side is `ha.join_request`.

mod cancel;
pub(crate) mod contents;
pub(crate) mod ddl;
pub(crate) mod gate;
mod large_objects;
pub(crate) mod member;
pub(crate) mod move_clients;
pub(crate) mod part;
mod retire;
pub(crate) mod serve;
pub(crate) mod start;
mod steps;
pub(crate) mod switch_large_objects;
pub(crate) mod wait;
pub(crate) mod worker;

use pg_ha_join::checks::Finding;
use pg_ha_join::plan;

use self::member::Member;
use crate::logical::catalog::subscriptions;
use crate::pg::error::{Report, SqlResult, code_of_sqlstate};
use crate::pg::spi;

impl From<Finding> for Report {
    fn from(finding: Finding) -> Report {
        Report::new(code_of_sqlstate(finding.sqlstate), finding.message)
            .detail(finding.detail)
            .hint(finding.hint)
    }
}

/// Subscribes to a group, in a transaction that has not written yet. `copy` asks for its schema and rows.
pub(crate) fn subscribe(provider: &Member, sets: &[String], copy: bool, enabled: bool) -> SqlResult<()> {
    let existing = subscriptions::all()?;
    let names: Vec<&str> = existing.iter().map(|known| known.name.as_str()).collect();
    let name = plan::subscription_name(provider.name(), provider.about.group.node_id, &names);
    // Not `execute`, which would assign a transaction id.
    spi::read(
        "SELECT ha.sub_create($1::name, $2, $3, synchronize_structure => $4, synchronize_data => $4, enabled => $5)",
        &[
            name.into(),
            provider.dsn.as_str().into(),
            sets.to_vec().into(),
            copy.into(),
            enabled.into(),
        ],
        |_| Ok(()),
    )?;
    Ok(())
}
