//! The apply user: the role as which a table's rows are changed and read.
//!
//! A table's triggers, defaults, constraints, index expressions and type functions are its owner's code. They run in a
//! [`Scope`] of the owner, as in native replication from PostgreSQL 16 on. An ordinary role
//! [stands in](owners::acting_for) for a superuser whose table uses that role's expressions.
//!
//! The server queues no deferred trigger in a restricted operation, since it would fire at commit, as the worker.
//! `logical/apply/exec/deferred_triggers.rs` queues those of replicated tables, and [`fire_deferred`] fires them before
//! the commit, as the owner.
//!
//! Row security policies cannot be applied to changes that arrive row by row. If they apply to the table's owner, the
//! change is rejected, as in native replication, and so is one for which it lacks a privilege. That is not so for
//! [mirrored](set_mirrored) tables.

use std::cell::Cell;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_replication::subscription_options::RunAs;
use pgrx::pg_sys;

use super::scope::{self, Author, Entered, NOBODY, SUPERUSER, Scope, Trust, owners};
use super::{bgworker, compat, relation, search_path, server, session};

thread_local! {
    // A worker serves one subscription, in one thread.
    static RUN_AS: Cell<RunAs> = const { Cell::new(RunAs::TableOwner) };
    /// The users for which the open transaction may have queued deferred triggers.
    static DEFERRED: Cell<Deferred> = const { Cell::new(Deferred::Nothing) };
}

// Read for each row, for which a static is faster than a thread-local.
static MIRRORED: AtomicBool = AtomicBool::new(false);
static LIMITS_CALLS: AtomicBool = AtomicBool::new(false);

/// Why a table cannot be changed as its owner.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("table \"{0}\" does not exist on this node")]
    MissingTable(String),
    #[error("cannot replicate table \"{table}\" with row-level security enabled")]
    RowSecurity { table: String, user: String },
    #[error("permission denied for table \"{table}\"")]
    NotAllowed {
        table: String,
        user: String,
        what: &'static str,
    },
    #[error("cannot fire deferred triggers of table \"{table}\" as its owner")]
    DeferredOwners {
        table: String,
        user: String,
        other: String,
    },
}

impl Error {
    /// The SQLSTATE that PostgreSQL gives to the same condition.
    pub(crate) fn sqlstate(&self) -> &'static str {
        match self {
            Error::MissingTable(_) => "42P01",
            Error::RowSecurity { .. } | Error::NotAllowed { .. } => "42501",
            Error::DeferredOwners { .. } => "0A000",
        }
    }

    /// The facts behind the primary message, for DETAIL.
    pub(crate) fn detail(&self) -> Option<String> {
        Some(match self {
            Error::MissingTable(_) => return None,
            Error::RowSecurity { user, .. } => format!(
                "Replication runs as role \"{user}\", which is subject to the table's policies. Policies \
                 cannot be applied to replicated changes."
            ),
            Error::NotAllowed { user, what, .. } => {
                format!("Replication runs as role \"{user}\", which needs {what} on the table.")
            }
            Error::DeferredOwners { user, other, .. } => format!(
                "The transaction changes tables with deferred triggers or constraints that belong to both \
                 \"{user}\" and \"{other}\". This PostgreSQL version can fire them as only one role."
            ),
        })
    }

    /// Advice for the subscriber's operator, for HINT.
    pub(crate) fn hint(&self) -> Option<String> {
        const OPTION: &str = "the subscription option \"run_as\" to \"subscription_owner\"";
        Some(match self {
            Error::MissingTable(_) => return None,
            Error::RowSecurity { .. } => {
                format!("Use ALTER TABLE ... NO FORCE ROW LEVEL SECURITY, or set {OPTION}.")
            }
            Error::NotAllowed { .. } => format!("GRANT the missing privilege, or set {OPTION}."),
            Error::DeferredOwners { .. } => format!("Set {OPTION}."),
        })
    }
}

#[derive(Clone, Copy)]
enum Deferred {
    Nothing,
    Of(ApplyUser),
    /// Of several users, some of them restricted. Only where the server records the role of each deferred trigger.
    Mixed(ApplyUser),
}

/// The role as which a table's changes are applied.
#[derive(Clone, Copy, Eq, Debug)]
pub(crate) struct ApplyUser {
    user: pg_sys::Oid,
    trust: Trust,
    stands_in: bool,
}

/// A role is the same for its own tables and for those where it stands in.
impl PartialEq for ApplyUser {
    fn eq(&self, other: &ApplyUser) -> bool {
        (self.user, self.trust) == (other.user, other.trust)
    }
}

/// An operation on a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    Read,
    Insert,
    Update,
    Delete,
    Truncate,
}

/// The apply user's privileges on a table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TablePrivileges {
    held: pg_sys::AclMode,
    /// Policies apply to it.
    row_security: bool,
}

/// Says whether this database's tables are *mirrored*: they have the same definitions, privileges and policies on all
/// nodes, so the origin of a change has already applied those. Neither forced row security nor a privilege that the owner
/// has revoked from itself then stands in the way, and a worker limits the calls of owners' functions.
pub(crate) fn set_mirrored(is_mirrored: bool) {
    MIRRORED.store(is_mirrored, Relaxed);
    LIMITS_CALLS.store(is_mirrored && bgworker::is_own(), Relaxed);
}

fn is_mirrored() -> bool {
    MIRRORED.load(Relaxed)
}

/// Sets the role as which this worker applies changes.
pub(crate) fn run_as(role: RunAs) {
    RUN_AS.set(role);
    scope::begin_applying();
}

impl ApplyUser {
    pub(crate) const NOBODY: ApplyUser = ApplyUser {
        user: NOBODY,
        trust: Trust::Restricted,
        stands_in: false,
    };

    /// For tables of this owner. In a transaction.
    pub(crate) fn for_owner(owner: pg_sys::Oid) -> ApplyUser {
        let (user, trust) = match RUN_AS.get() {
            RunAs::SubscriptionOwner => (SUPERUSER, Trust::Full),
            RunAs::TableOwner => (owner, Trust::of(owner)),
        };
        ApplyUser {
            user,
            trust,
            stands_in: false,
        }
    }

    /// For work on a table as a whole, which runs the code of its partitions too, even if it only routes a row. In a
    /// transaction.
    pub(crate) fn for_table(table: pg_sys::Oid) -> ApplyUser {
        let role = owners::acting_for(table);
        ApplyUser {
            stands_in: relation::owner(table) != Some(role),
            ..ApplyUser::for_owner(role)
        }
    }

    /// Whether its code must be kept from the worker's rights.
    pub(crate) fn is_restricted(self) -> bool {
        self.trust == Trust::Restricted
    }

    pub(crate) fn role(self) -> pg_sys::Oid {
        self.user
    }

    /// Whether changes are applied as table owners.
    pub(crate) fn switches() -> bool {
        RUN_AS.get() == RunAs::TableOwner
    }

    #[inline]
    pub(crate) fn scope(self) -> Scope {
        Scope::of_table(self.user, self.trust)
            .standing_in(self.stands_in)
            .limiting_calls(LIMITS_CALLS.load(Relaxed))
    }

    /// Switches to this user. None of the user's code may run before.
    #[inline]
    pub(crate) fn enter(self) -> Entered {
        self.scope().enter()
    }

    /// This user's privileges on a relation. In a transaction.
    pub(crate) fn rights(self, relation: pg_sys::Oid) -> TablePrivileges {
        let all = pg_sys::ACL_SELECT
            | pg_sys::ACL_INSERT
            | pg_sys::ACL_UPDATE
            | pg_sys::ACL_DELETE
            | pg_sys::ACL_TRUNCATE;
        // SAFETY: catalog look-ups.
        unsafe {
            TablePrivileges {
                held: pg_sys::pg_class_aclmask(
                    relation,
                    self.user,
                    pg_sys::AclMode::from(all),
                    pg_sys::AclMaskHow::ACLMASK_ALL,
                ),
                row_security: pg_sys::check_enable_rls(relation, self.user, true)
                    == pg_sys::CheckEnableRlsResult::RLS_ENABLED as i32,
            }
        }
    }

    fn name(self) -> String {
        session::role_name(self.user)
    }

    /// A table with deferred triggers that fire is about to change.
    ///
    /// # Errors
    /// The server could not determine later as which user they must fire.
    pub(crate) fn may_defer(self, table: &str) -> Result<(), Error> {
        let now = match DEFERRED.get() {
            Deferred::Nothing => Deferred::Of(self),
            Deferred::Of(other) if other == self && !self.stands_in => return Ok(()),
            Deferred::Of(other) if other == self => Deferred::Of(self),
            Deferred::Of(other) | Deferred::Mixed(other) if other.is_restricted() || self.is_restricted() => {
                if !compat::RECORDS_DEFERRED_TRIGGER_ROLE {
                    return Err(Error::DeferredOwners {
                        table: table.to_owned(),
                        user: self.name(),
                        other: other.name(),
                    });
                }
                Deferred::Mixed(if other.is_restricted() { other } else { self })
            }
            other => other,
        };
        DEFERRED.set(now);
        Ok(())
    }
}

impl TablePrivileges {
    /// Checks that the apply user may perform this operation on the table, and that no policy applies to it.
    pub(crate) fn check(self, apply_user: ApplyUser, table: &str, operation: Operation) -> Result<(), Error> {
        if is_mirrored() {
            return Ok(());
        }
        if let Some(what) = self.lacks(operation) {
            return Err(Error::NotAllowed {
                table: table.to_owned(),
                user: apply_user.name(),
                what,
            });
        }
        if self.row_security {
            return Err(Error::RowSecurity {
                table: table.to_owned(),
                user: apply_user.name(),
            });
        }
        Ok(())
    }

    /// The privileges that the operation needs, unless all are held.
    fn lacks(self, operation: Operation) -> Option<&'static str> {
        let (wanted, what) = match operation {
            Operation::Read => (pg_sys::ACL_SELECT, "SELECT"),
            Operation::Insert => (pg_sys::ACL_INSERT | pg_sys::ACL_SELECT, "INSERT and SELECT"),
            Operation::Update => (pg_sys::ACL_UPDATE | pg_sys::ACL_SELECT, "UPDATE and SELECT"),
            Operation::Delete => (pg_sys::ACL_DELETE | pg_sys::ACL_SELECT, "DELETE and SELECT"),
            Operation::Truncate => (pg_sys::ACL_TRUNCATE, "TRUNCATE"),
        };
        let wanted = pg_sys::AclMode::from(wanted);
        (self.held & wanted != wanted).then_some(what)
    }
}

/// The user as which [`as_owner_of`] runs an operation.
///
/// Only a new row meets all of a table's expressions. Other operations run the rest only in the planner, where they have an
/// [`Author`]. So they seldom need a role that stands in, and is subject to the table's policies.
pub(crate) fn user_for(relation: pg_sys::Oid, operation: Operation) -> ApplyUser {
    let owner = ApplyUser::for_owner(relation::owner(relation).unwrap_or(NOBODY));
    let user = ApplyUser::for_table(relation);
    let is_needed = || match operation {
        Operation::Read => owners::of_lookups(relation).is_some(),
        Operation::Delete | Operation::Truncate => owners::of_lookups(relation)
            .or(owners::of_triggers(relation))
            .is_some(),
        Operation::Insert | Operation::Update => true,
    };
    if user != owner && is_needed() { user } else { owner }
}

/// Runs SQL on a table as its apply user. In a transaction.
pub(crate) fn as_owner_of<T>(
    relation: pg_sys::Oid,
    table: &str,
    operation: Operation,
    work: impl FnOnce() -> T,
) -> Result<T, Error> {
    let owner = relation::owner(relation).ok_or_else(|| Error::MissingTable(table.to_owned()))?;
    let (owner, user) = (ApplyUser::for_owner(owner), user_for(relation, operation));
    let rights = owner.rights(relation);
    rights.check(owner, table, operation)?;
    let mut scope = user.scope();
    if user != owner || rights.lacks(operation).is_some() {
        scope = scope.with_tables_of(owner.user);
    }
    if is_mirrored() {
        scope = scope.unforced();
    }
    // A role that stands in may be subject to the table's policies. That must be an error, and hide no rows.
    let settings = [search_path::PINNED_SETTING, (c"row_security", c"off")];
    let settings = &settings[..if user == owner { 1 } else { 2 }];
    Ok(scope
        .with_users_path()
        .run(|| server::with_settings(settings, work)))
}

/// Runs a query of all rows of one owner's tables, whatever their privileges and policies. It must make no value of a
/// domain, whose checks could be another role's.
pub(crate) fn reading_all_rows<R>(relation: pg_sys::Oid, work: impl FnOnce() -> R) -> R {
    let owner = relation::owner(relation).unwrap_or(NOBODY);
    let scope = Scope::of_role(owner).with_tables_of(owner).unforced();
    scope
        .with_users_path()
        .run(|| server::with_settings(&[search_path::PINNED_SETTING], work))
}

/// Whether [`as_owner_of`] can run TRUNCATE, or refuses it by itself. A privilege can be supplied only to a query.
pub(crate) fn can_truncate(relation: pg_sys::Oid) -> bool {
    let Some(owner) = relation::owner(relation).map(ApplyUser::for_owner) else {
        return true;
    };
    let apply_user = user_for(relation, Operation::Truncate);
    !is_mirrored() && apply_user == owner || apply_user.rights(relation).lacks(Operation::Truncate).is_none()
}

/// Whether the open transaction has changed tables with deferred triggers.
pub(crate) fn defers() -> bool {
    !matches!(DEFERRED.get(), Deferred::Nothing)
}

/// Resets what an abort has left of the deferred triggers. Called for every new transaction.
pub(crate) fn reset_deferred() {
    DEFERRED.set(Deferred::Nothing);
}

/// Fires the deferred triggers: those of restricted owners as the owner, all others as the commit would. An error that
/// they raise aborts the transaction.
///
/// Call it just before every commit or PREPARE of applied changes, and before the origin's position is set. From
/// PostgreSQL 16 on, a subtransaction that a trigger rolls back would otherwise advance the origin to that position,
/// even if the transaction fails.
pub(crate) fn fire_deferred() {
    let entered = match DEFERRED.replace(Deferred::Nothing) {
        // A restricted owner's code cannot queue any, so they are the choice of a role with the worker's rights.
        Deferred::Nothing => Scope::unguarded().enter(),
        Deferred::Of(user) => user.enter(),
        Deferred::Mixed(_) => for_several(None).restricted().enter(),
    };
    // SAFETY: in a transaction, outside of any query, as in the commit that follows.
    unsafe { pg_sys::AfterTriggerFireDeferred() };
    entered.leave();
}

/// For a command on several owners' tables, in which only the triggers of `author` fire. Without one, the server must switch
/// to each table's owner by itself. It leaves the session user as it is.
pub(crate) fn for_several(author: Option<ApplyUser>) -> Scope {
    let scope = match author {
        Some(author) if !author.is_restricted() => return ApplyUser::for_owner(SUPERUSER).scope(),
        Some(author) => Scope::of_author(Author::of_role(author.user)).session_of((author.user, false)),
        None => Scope::of_author(Author::none()).session_of((NOBODY, false)),
    };
    scope.limiting_calls(LIMITS_CALLS.load(Relaxed))
}
