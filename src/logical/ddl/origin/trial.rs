//! The trial of a transaction's DDL, before it commits, in the groups that differ from its origin.
//!
//! A group differs if it has objects of its own or another major version. Its applier has the frozen tables' locks, so the
//! entries go to it in a message. It replays them for a moment, rolls back, and stores the error, which becomes the origin's.

use pgrx::PgSqlErrorCode as Code;

use super::freeze;
use crate::logical::catalog::ddl_jobs;
use crate::logical::catalog::ddl_log::{Entry, TRIAL_MESSAGE};
use crate::logical::ddl::protocol::{Reply, Request};
use crate::logical::ddl::replay::trial::Trial;
use crate::logical::ddl::transaction::{self, Held};
use crate::logical::ddl::waits::Deadline;
use crate::logical::ddl::{links, privileged};
use crate::pg::error::SqlResult;
use crate::pg::{origin, server};

/// Fails if the transaction's DDL does in a group that differs. One that is down, or applies no changes, is not waited for,
/// unless it must check private rows.
pub(super) fn require_success(held: &Held) -> SqlResult<()> {
    let entries = transaction::take_entries();
    let is_required = entries
        .iter()
        .filter_map(Entry::run)
        .any(|run| run.meets_private_rows);
    if !is_required && (entries.is_empty() || held.differing.is_empty() || !crate::guc::try_ddl()) {
        return Ok(());
    }
    let is_asked = |link: &&mut links::Link| is_required || held.differing.contains(&link.group);
    let groups = links::with(|links| {
        links
            .iter_mut()
            .filter(is_asked)
            .map(|link| link.group.clone())
            .collect()
    });
    if is_required && !held.needs_freeze && held.groups > 1 {
        // A third group's corrections must have reached the others.
        privileged(|| links::with(|links| freeze::catch_up(links, &mut Deadline::configured())))?;
    }
    let attempt = held.attempt.id.clone();
    let request = Request::Tried {
        attempt: attempt.clone(),
        group: held.attempt.group.clone(),
    };
    let trial = serde_json::to_string(&Trial {
        attempt,
        groups,
        entries,
    })
    .unwrap_or_default();
    server::flush_wal(origin::log_message(TRIAL_MESSAGE, &trial, false));
    links::with(|links| {
        for link in links.iter_mut().filter(is_asked) {
            let mut deadline = if is_required {
                Deadline::configured().with_statement_timeout()
            } else {
                Deadline::while_progressing()
            };
            match privileged(|| link.ask_until(&request, &mut deadline)) {
                Ok(Reply::Failed(failure)) if failure.sqlstate == "40001" => {
                    return Err(ddl_jobs::error_in_group(failure, &link.group).hint("Retry the transaction."));
                }
                Ok(Reply::Failed(failure)) if is_required => {
                    return Err(ddl_jobs::error_in_group(failure, &link.group).hint(
                        "Each group checks its own private rows, so nothing was changed. Correct them in that group. \
                         If this transaction corrects shared rows, commit that first.",
));
                }
                Ok(Reply::Failed(failure)) => {
                    return Err(ddl_jobs::error_in_group(failure, &link.group).hint(
                        "The statement would fail in that group, which differs from this one, so nothing was changed. \
                         Remove the cause there; ha.schema_diff() shows the differences.",
                    ));
                }
                Err(error) if is_required || error.code() == Code::ERRCODE_QUERY_CANCELED => {
                    return Err(error);
                }
                _ => {}
            }
        }
        Ok(())
    })
}
