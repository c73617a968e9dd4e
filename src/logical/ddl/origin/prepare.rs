//! What happens under the DDL lock before a captured statement runs: its requirements are checked, and its tables frozen.
//! All of it may be rolled back and repeated.
#![allow(unsafe_code)]

use pg_ha_replication::ddl::give_way::TurnTimeout;
use pg_ha_replication::ddl::text;
use pgrx::pg_sys;

use super::deferred::{Deferred, Kind};
use super::freeze;
use super::{entries, locked, repeated};
use crate::logical::catalog::ddl_log::{Action, Entry, Run};
use crate::logical::ddl::protocol::Requirement;
use crate::logical::ddl::replay::jobs;
use crate::logical::ddl::statement::{self, Facts};
use crate::logical::ddl::targets::Target;
use crate::logical::ddl::{private, privileged, refusal, requirements, roles, transaction};
use crate::pg::error::SqlResult;
use crate::pg::utility::Statement;
use crate::pg::{server, snapshot};
use crate::shmem;

/// A statement that is ready to run.
pub(super) struct Prepared {
    pub(super) facts: Facts,
    pub(super) entry: Entry,
    pub(super) run: Run,
    pub(super) is_automatic: bool,
    /// It adds columns while a group is down, and therefore needs no freeze. It is not deferred then.
    pub(super) is_late: bool,
    pub(super) deferred: Option<Deferred>,
    pub(super) locked: locked::Before,
}

pub(super) fn examine(statement: &Statement) -> SqlResult<Facts> {
    // SAFETY: the statement is about to run.
    unsafe { statement::examine(statement.tree()) }
}

/// How a statement that fills a relation from a query is deferred.
pub(super) fn query_kind(statement: &Statement) -> Option<Kind> {
    if statement.is_tentative {
        return Some(Kind::Refresh);
    }
    let create = statement.node::<pg_sys::CreateTableAsStmt>()?;
    // SAFETY: the statement always has its target.
    let is_empty = unsafe { (*create.into).skipData };
    // A transaction's snapshot cannot log an entry after one that it does not see.
    let keeps_lock =
        create.objtype == pg_sys::ObjectType::OBJECT_MATVIEW && (is_empty || snapshot::is_per_transaction());
    (!keeps_lock).then_some(Kind::Query)
}

/// None if the statement has nothing to do, on any node. `commits`: it is a transaction of its own.
pub(super) fn prepare(
    statement: &mut Statement,
    tag: &str,
    command: &mut String,
    sets: &[String],
    automatic: bool,
    commits: bool,
    turn_timeout: &mut TurnTimeout,
) -> SqlResult<Option<Prepared>> {
    // The lock may have waited for DDL of other nodes.
    let facts = examine(statement)?;
    if let Some(table) = facts.table.filter(|_| automatic)
        && repeated::skip(statement, table)?
    {
        return Ok(None);
    }
    let kind = if automatic {
        privileged(|| Kind::of(tag, &facts, commits))?.or(query_kind(statement))
    } else {
        None
    };
    if facts.concurrently && commits {
        *command = text::without_concurrently(command);
    }
    if facts.concurrently && commits && kind.is_none() {
        // It needs the freeze, which ends with its first commit.
        statement.make_writable();
        // SAFETY: our own copy.
        unsafe { statement::clear_concurrently(statement.tree()) };
    }
    let mut prepared = Prepared {
        run: entries::run_of(tag, command, sets.to_vec()),
        entry: entries::new(tag, command.clone(), Action::Run(Box::default()))?,
        facts,
        is_automatic: automatic,
        is_late: false,
        deferred: None,
        locked: locked::Before::default(),
    };
    if automatic {
        privileged(|| match kind {
            Some(kind) => prepared.defer(kind),
            None if prepared.facts.concurrently && !commits => Ok(()),
            None => prepared.freeze(turn_timeout),
        })?;
    } else {
        require_no_session_user(&prepared.entry)?;
    }
    Ok(Some(prepared))
}

impl Prepared {
    /// Whether the statement commits by itself.
    pub(super) fn is_concurrent(&self) -> bool {
        self.deferred.as_ref().is_some_and(|it| it.kind.is_concurrent())
    }

    fn defer(&mut self, kind: Kind) -> SqlResult<()> {
        check_requirements(&self.entry, &self.run, &self.facts, &[])?;
        self.facts.scope.needs_freeze = false;
        self.run.is_validated = kind == Kind::Validation;
        self.run.trusts_foreign_keys = self.run.is_validated;
        if kind == Kind::Validation {
            private::plan_validation(&self.facts, &mut self.run)?;
        }
        if kind.runs_query() {
            self.locked = locked::Before::note(&self.entry.tag, &self.facts)?;
        }
        self.deferred = Some(Deferred::new(kind, &self.facts)?);
        Ok(())
    }

    fn freeze(&mut self, turn_timeout: &mut TurnTimeout) -> SqlResult<()> {
        self.facts.scope.complete()?;
        let unsent = private::plan_checks(&self.entry.tag, &mut self.facts, &mut self.run);
        self.facts.only_adds_columns &= unsent.is_empty();
        let mut targets = self.facts.scope.targets(statement::is_new)?;
        targets.extend(unsent);
        check_requirements(&self.entry, &self.run, &self.facts, &targets)?;
        // Late rows can be given the new columns, but a freeze keeps them from existing.
        self.is_late = self.facts.only_adds_columns && freeze::misses_a_group(&targets);
        self.facts.scope.needs_freeze &= !self.is_late;
        self.run.meets_private_rows &= !self.is_late;
        freeze::freeze(&targets, self.facts.scope.needs_freeze, turn_timeout)?;
        self.run.needs_freeze = self.facts.scope.needs_freeze && !targets.is_empty();
        self.locked = locked::Before::note(&self.entry.tag, &self.facts)?;
        self.locked.freeze_views(&self.facts.views, turn_timeout)?;
        jobs::complete_for(&self.entry.tag, &self.entry.command, &self.facts)
    }
}

/// `targets` may be frozen in the same round trip.
pub(super) fn check_requirements(
    entry: &Entry,
    run: &Run,
    facts: &Facts,
    targets: &[Target],
) -> SqlResult<()> {
    let Some(held) = transaction::held().filter(|held| held.groups > 0) else {
        return Ok(());
    };
    let mut after = Vec::new();
    if shmem::databases::are_several() {
        let classes = roles::of(entry, run)?;
        roles::lock(&classes)?;
        after = roles::dependencies(&classes);
    }
    let mut needed = requirements::of_statement(entry, run)?;
    needed.extend(
        facts
            .made_logged
            .filter(|table| !private::is_private(*table))
            .and_then(server::relation_name)
            .map(Requirement::NoOwnRows),
    );
    freeze::optimistic::try_freeze(targets, &needed)?;
    requirements::check(&held, &entry.tag, needed, &after)
}

/// In mode manual nobody checks that a subscriber has the login role. One that lacks it would take another.
fn require_no_session_user(entry: &Entry) -> SqlResult<()> {
    if !text::possible_roles(&entry.tag, &entry.command)
        .iter()
        .any(|role| role == "session_user")
    {
        return Ok(());
    }
    Err(refusal(
        "SESSION_USER as a role name",
        "Other nodes may run the statement in a session of another user.",
        "Name the role, or use CURRENT_USER.",
    ))
}
