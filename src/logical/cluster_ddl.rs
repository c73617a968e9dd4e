//! `ha.set_schema_mode`, `ha.replicate_ddl`, and the internal functions of replicated DDL.

use crate::logical::catalog::ddl_log::{self, Action, Entry};
use crate::logical::catalog::dormancy::{State, state};
use crate::logical::catalog::{joins, repsets, schema_mode, worker_config, write_sets};
use crate::logical::ddl::protocol::{Reply, Request};
use crate::logical::ddl::{
    bookkeeping, context, entries, jobs, links, lock, privileged, replay, serve, sets,
};
use crate::logical::schema_diff::{self, Aspect};
use crate::logical::{dormancy, sequence};
use crate::node::catalog;
use crate::node::local::{require_local_node, require_updated_primary};
use crate::pg::error::{SqlResult, quoted_list};
use crate::pg::{bgworker, relation, server, session, xact};

/// How many differences an error lists.
const LISTED_DIFFERENCES: usize = 5;

/// Switches all groups, at one position of the DDL log.
pub(crate) fn set_schema_mode(mode: String) -> SqlResult<()> {
    let automatic = mode == "automatic";
    if !automatic && mode != "manual" {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "unrecognized schema mode \"{mode}\""
        )
        .detail("The mode was not changed.")
        .hint("Valid modes are manual and automatic."));
    }
    require_updated_primary("change the schema mode")?;
    let own_group = require_local_node()?.group_name;
    if schema_mode::is_automatic() == automatic {
        return Ok(());
    }
    // Mode manual begins with the sets and sequences that mode automatic has.
    dormancy::wake()?;
    let mut groups = Vec::new();
    if automatic {
        groups = require_mesh(own_group)?;
        require_equal_schemas()?;
    }
    lock::acquire(None)?;
    if !automatic && write_sets::are_in_use()? {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot switch to schema mode manual while there are strict tables"
        )
        .detail("Their tokens need subscriptions between all groups.")
        .hint("Make them eventual first, with ha.set_consistency() and ha.table_set_consistency()."));
    }
    if automatic {
        sequence::interleave_all()?;
        for table in sets::add_all_tables()?.into_iter().filter(|_| groups.len() > 1) {
            warn_of_rows(table)?;
        }
    }
    let position = log("SET SCHEMA MODE", mode, Action::SetMode { automatic, groups })?;
    // Until a group has switched, DDL that runs there stays local.
    xact::after_commit(move || links::await_everywhere(position));
    Ok(())
}

/// Returns the names of all groups, if each subscribes to all others and to no more.
fn require_mesh(own_group: String) -> SqlResult<Vec<String>> {
    links::with_current(|links| {
        let mut groups: Vec<String> = links
            .iter()
            .map(|link| link.group.clone())
            .chain([own_group])
            .collect();
        groups.sort();
        for link in links {
            let Reply::Status { mut providers } = link.ask(&Request::Status)? else {
                return Err(link.unexpected());
            };
            providers.push(link.group.clone());
            providers.sort();
            if providers != groups {
                return Err(report!(
                    ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                    "schema mode automatic needs subscriptions between all groups"
                )
                .detail(format!(
                    "This node receives the changes of {}, and group \"{}\" those of {}.",
                    quoted_list(groups.iter().map(String::as_str)),
                    link.group,
                    quoted_list(providers.iter().map(String::as_str))
                ))
                .hint(
                    "Create the missing subscriptions, or stay in mode manual and use ha.replicate_ddl().",
                ));
            }
        }
        Ok(groups)
    })
}

fn require_equal_schemas() -> SqlResult<()> {
    let differences: Vec<String> = schema_diff::against_nodes(None)?
        .into_iter()
        .filter(|(_, found)| found.aspect != Aspect::Detail)
        .take(LISTED_DIFFERENCES)
        .map(|(node, found)| format!("Node \"{node}\": {} {}.", found.object, found.difference))
        .collect();
    if differences.is_empty() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "the schemas of the nodes differ"
    )
    .detail(differences.join(" "))
    .hint("See ha.schema_diff(), and make the schemas equal."))
}

fn warn_of_rows(table: pgrx::pg_sys::Oid) -> SqlResult<()> {
    let mut leaves: Vec<_> = relation::by_oid(table)?.into_iter().collect();
    leaves.extend(relation::leaf_partitions(table)?);
    let has_rows = |leaf: &relation::Relation| leaf.kind == 'r' && server::holds_rows(leaf.oid);
    if leaves.iter().any(has_rows) {
        let name = relation::label(table);
        report!(
            ERRCODE_WARNING,
            "the existing rows of table \"{name}\" are not copied"
        )
        .detail("The table was in no replication set. Its changes are replicated from now on.")
        .hint("If other nodes lack the rows, run ha.sub_resync_table() there.")
        .warn();
    }
    Ok(())
}

/// Does something on this node, and logs it for the others. Returns the new DDL position.
fn log(tag: &str, command: String, action: Action) -> SqlResult<i64> {
    bookkeeping::perform(&action)?;
    entries::append(entries::new(tag, command, action)?)
}

/// Runs a command as the caller, and sends its DDL through these sets.
pub(crate) fn replicate_ddl(command: &str, sets: Vec<String>) -> SqlResult<bool> {
    require_updated_primary("run DDL")?;
    privileged(|| {
        require_local_node()?;
        for name in &sets {
            if repsets::by_name(name)?.is_none() {
                return Err(report!(
                    ERRCODE_UNDEFINED_OBJECT,
                    "replication set \"{name}\" does not exist"
                )
                .detail("The command was not run.")
                .hint("See ha.replication_sets."));
            }
        }
        Ok(())
    })?;
    context::explicitly(sets, || session::run_sql(command))?;
    Ok(true)
}

/// Suspends DDL for a joining node, and returns the DDL position.
pub(crate) fn ddl_suspend(name: String) -> SqlResult<i64> {
    // The call outlives a joining node that is canceled. Without a reservation, it is an administrator's.
    let is_join = joins::find(&name)?.is_some() || state() != State::Awake;
    let require_turn = || {
        if !is_join || joins::find(&name)?.is_some_and(|join| join.has_turn) {
            Ok(())
        } else {
            Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "node \"{name}\" is not joining"
            )
            .detail("Its join has not begun, or was canceled.")
            .hint("See ha.status_join."))
        }
    };
    dormancy::wake_for_join(&require_turn)?;
    if schema_mode::is_automatic() && ddl_log::suspended_by().as_ref() != Some(&name) {
        lock::acquire(Some(&name))?;
        privileged(jobs::require_built)?;
    }
    // The end of a join takes this lock too, so it either comes first or finds the suspension.
    catalog::lock()?;
    require_turn()?;
    match ddl_log::suspended_by() {
        None => set_suspension("SUSPEND DDL", &name, Some(name.clone()))?,
        Some(other) if other != name => {
            return Err(report!(ERRCODE_LOCK_NOT_AVAILABLE, "node \"{other}\" is joining")
                .detail("Only one node can join at a time.")
                .hint("See ha.status_join."));
        }
        Some(_) => {}
    }
    Ok(ddl_log::position())
}

/// Ends the suspension for a node. False if there is none.
pub(crate) fn ddl_resume(name: String) -> SqlResult<bool> {
    let is_suspended = || ddl_log::suspended_by().as_ref() == Some(&name);
    if schema_mode::is_automatic() && is_suspended() {
        lock::acquire(Some(&name))?;
    }
    if !is_suspended() {
        return Ok(false);
    }
    set_suspension("RESUME DDL", &name, None).map(|()| true)
}

fn set_suspension(tag: &str, name: &str, node: Option<String>) -> SqlResult<()> {
    let action = Action::Suspend { node };
    if schema_mode::is_automatic() {
        log(tag, format!("join of node {name}"), action).map(drop)
    } else {
        bookkeeping::perform(&action)
    }
}

/// Applies the entries of another group's log that this node lacks.
pub(crate) fn ddl_catch_up(group: &str) -> SqlResult<i64> {
    require_updated_primary("run DDL")?;
    if !schema_mode::is_automatic() {
        return Ok(ddl_log::position());
    }
    let entries = links::with_current(|links| {
        let link = links.iter_mut().find(|link| link.group == group).ok_or_else(|| {
            report!(
                ERRCODE_UNDEFINED_OBJECT,
                "this node has no subscription to group \"{group}\""
            )
            .detail("No DDL was applied.")
            .hint("Pass a group_name of ha.nodes.")
        })?;
        match link.ask(&Request::Entries {
            after: ddl_log::position(),
        })? {
            Reply::Entries(entries) => Ok(entries),
            _ => Err(link.unexpected()),
        }
    })?;
    // An entry that a stream is about to bring must come with its rows.
    let subscriptions = worker_config::subscriptions(None)?;
    let mut streamed = Vec::new();
    for subscription in subscriptions.iter().filter(|subscription| subscription.enabled) {
        streamed.extend(catalog::group_of(|node| {
            node.node_id == subscription.provider_node
        })?);
    }
    let is_lost = |entry: &&Entry| streamed.iter().all(|node| node.node_name != entry.origin);
    for entry in entries.iter().take_while(is_lost) {
        replay::replay(entry, true)?;
    }
    bookkeeping::announce_position();
    Ok(ddl_log::position())
}

/// Answers another group's request.
pub(crate) fn ddl_request(request: &str) -> SqlResult<String> {
    let invalid = |error: serde_json::Error| {
        report!(ERRCODE_PROTOCOL_VIOLATION, "invalid DDL request")
            .detail(format!("It could not be parsed: {error}."))
            .hint("Install the same version of pg_ha on all nodes.")
    };
    let request = serde_json::from_str(request).map_err(invalid)?;
    require_updated_primary("serve DDL")?;
    serde_json::to_string(&bgworker::with_latest_snapshot(|| serve(request))?).map_err(invalid)
}
