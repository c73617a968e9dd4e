//! Changes of residency rules, merge rules and resolvers, which are logged like DDL.

use pg_ha_model::Release;
use pg_ha_model::sql::quote_literal;
use pgrx::pg_sys::Oid;

use super::{entries, freeze, lock};
use crate::logical::catalog::ddl_log::{Action, DEFAULT_SET, Entry, Run};
use crate::logical::catalog::dormancy::{self, State, UNCAPTURED_DDL};
use crate::logical::catalog::membership;
use crate::logical::catalog::rule_change::{ConflictRule, RuleChange};
use crate::logical::ddl::protocol::Request;
use crate::logical::ddl::{context, links, private, privileged, requirements, transaction};
use crate::pg::error::SqlResult;
use crate::shmem;

/// Begins a change of a rule. Returns the other groups, under the DDL lock, or None if the change is not logged.
pub(crate) fn begin_change() -> SqlResult<Option<Vec<String>>> {
    if dormancy::state() == State::Dormant {
        UNCAPTURED_DDL.share(false);
        if dormancy::state() != State::Dormant {
            UNCAPTURED_DDL.unshare(false);
        }
    }
    if !context::is_users() || context::is_uncaptured() {
        return Ok(None);
    }
    if !context::is_automatic_for_session() {
        return private::note_own_choice().map(|()| None);
    }
    lock::acquire(None)?;
    // A rule must hold in every group from the start.
    let ask = |link: &mut links::Link| link.ask(&Request::Residency).map(|_| link.group.clone());
    privileged(|| links::with(|links| links.iter_mut().map(ask).collect())).map(Some)
}

/// Stops the table's writers in all groups, so that no write meets two rules, and returns the change's entry. It follows
/// [`begin_change`], and needs a superuser.
pub(crate) fn prepare_entry(table: Oid, change: RuleChange) -> SqlResult<Entry> {
    let mut entry = entries::new(change.tag(), change.call(), Action::Run(Box::default()))?;
    // Without replication sets, no subscriber takes it for a statement.
    let mut run = Run::default();
    let is_mixed = membership::of(table).is_some() && has_previous_release();
    if is_mixed && matches!(change.rule, ConflictRule::Resolver { .. }) {
        // Its applier would remove the old resolver, and lose the new one.
        report!(
            ERRCODE_WARNING,
            "groups with pg_ha {} do not get this resolver",
            Release::PREVIOUS
        )
        .hint("Make the same call in each of them.")
        .warn();
    } else if is_mixed {
        let block = format!("BEGIN PERFORM {}; END", entry.command);
        entry.command = format!("DO {}", quote_literal(&block));
        run = entries::run_of(&entry.tag, &entry.command, vec![DEFAULT_SET.to_owned()]);
        if let Some(held) = transaction::held() {
            requirements::check(&held, &entry.tag, requirements::of_statement(&entry, &run)?, &[])?;
        }
    }
    run.needs_freeze = freeze::freeze_writers(&[table])?;
    run.conflict_rule = Some(change);
    entry.action = Action::Run(Box::new(run));
    Ok(entry)
}

/// Whether a node runs a release that can only replay the call itself.
fn has_previous_release() -> bool {
    let mut nodes = shmem::nodes().into_iter();
    nodes.any(|node| Release::of(node.extension_version.as_str()) == Some(Release::PREVIOUS))
}
