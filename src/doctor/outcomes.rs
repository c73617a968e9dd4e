//! The check that says whether a router can learn the outcome of a commit after a failover. A set-up in which it cannot is
//! sound, so the check always passes.

use pg_ha_model::preload;
use pg_ha_replication::consistency::confirmation::CommitGroups;

use crate::guc;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{server, spi};
use crate::status::{self, NodeRow};

/// The command prints the check if it has found anything else.
const KNOWN: &str = "known after a failover";

/// On a primary.
pub(super) fn check() -> SqlResult<Check> {
    let nodes = status::nodes();
    let own = nodes
        .iter()
        .find(|node| node.is_local)
        .map(|node| &node.group_name);
    let (members, others): (Vec<&NodeRow>, Vec<&NodeRow>) =
        nodes.iter().partition(|node| Some(&node.group_name) == own);

    let mut reasons = Vec::from_iter(without_standby(&members)?);
    if !others.is_empty() && guc::commit_groups() != CommitGroups::Local {
        reasons.push("commits wait for other groups".to_owned());
    }
    for library in preload::with_later_callbacks(&server::preload_list()) {
        reasons.push(format!(
            "library \"{library}\" precedes pg_ha in shared_preload_libraries"
        ));
    }
    reasons.extend(ways_to_other_servers()?);
    let found = if reasons.is_empty() {
        KNOWN.to_owned()
    } else {
        format!("unknown after a failover: {}", reasons.join("; "))
    };
    Ok(Check::new("commit outcomes", true, found, KNOWN, ""))
}

/// The old primary needs a synchronous standby, and so does the new one.
fn without_standby(members: &[&NodeRow]) -> SqlResult<Option<String>> {
    let is_synchronous =
        |member: &&&NodeRow| member.sync_state.as_deref().is_some_and(|state| state != "async");
    let count = members.iter().filter(is_synchronous).count();
    if count > 1 {
        return Ok(None);
    }
    let is_async = "SELECT FROM ha.config WHERE option = 'sync_policy' AND value = 'async'";
    let reason = if spi::read_one(is_async, &[], |_| Ok(()))?.is_some() {
        "sync_policy is async, so the group has no synchronous standby"
    } else if count == 0 {
        "the group has no synchronous standby"
    } else {
        "the new primary would have no synchronous standby"
    };
    let has_witness = members.iter().any(|member| member.role == "witness");
    let witness = if has_witness {
        ", and a witness has no data"
    } else {
        ""
    };
    Ok(Some(format!("{reason}{witness}")))
}

/// The objects for which the router's backends write no tags.
fn ways_to_other_servers() -> SqlResult<Vec<String>> {
    let sql = "SELECT format('database \"%s\" has %s \"%s\"', current_database(), kind, name) \
                 FROM (SELECT 'foreign server', srvname FROM pg_foreign_server \
                       UNION ALL SELECT 'extension', extname FROM pg_extension WHERE extname = 'dblink' \
                       UNION ALL SELECT 'untrusted language', lanname FROM pg_language WHERE lanispl AND NOT lanpltrusted) \
                      AS found (kind, name) \
                ORDER BY 1";
    Ok(spi::read(sql, &[], |row| row.get(1))?)
}
