//! User switching: changes are applied as the owner of their table.
//!
//! A table's triggers, defaults, constraints, index expressions and type functions are its owner's code. The worker is
//! a superuser, so running that code as the worker would make every owner of a replicated table a superuser too. It
//! therefore runs as the owner, as in native replication from PostgreSQL 16 on. The user is switched for each row,
//! which costs two assignments.
//!
//! Unless the owner can SET ROLE to the worker's user anyway, the code runs as a *security-restricted operation*. It
//! then cannot switch roles or leave anything that would run later (temporary tables, cursors WITH HOLD). Settings that
//! it changes are reverted after each row. An abort undoes all of this.
//!
//! The server queues no deferred trigger in a restricted operation, since it would fire at commit, as the worker.
//! `logical/apply/exec/deferred_triggers.rs` queues those of replicated tables, and [`fire_deferred`] fires them before
//! the commit, as the owner.
//!
//! Row security policies cannot be applied to changes that arrive row by row. If they apply to the apply user, the
//! change is rejected, as in native replication, and so is one for which it lacks a privilege. That is not so for
//! [mirrored](set_mirrored) tables.

pub(crate) mod confinement;
pub(crate) mod user_path;

use std::cell::Cell;
use std::ffi::c_int;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use pg_ha_replication::subscription_options::RunAs;
use pgrx::pg_sys;

use super::{bgworker, compat, datum, raised, relation, search_path, server, session, unguarded};

// Assignments that cannot fail: declared here to be called without the guard that pgrx puts around each call, which
// costs more than they do, once for each row.
unsafe extern "C-unwind" {
    fn GetUserIdAndSecContext(user: *mut pg_sys::Oid, context: *mut c_int);
    fn SetUserIdAndSecContext(user: pg_sys::Oid, context: c_int);
    fn NewGUCNestLevel() -> c_int;
    fn AtEOXact_GUC(commit: bool, level: c_int);
}

thread_local! {
    // A worker serves one subscription, in one thread.
    static RUN_AS: Cell<RunAs> = const { Cell::new(RunAs::TableOwner) };
    /// The users for which the open transaction may have queued deferred triggers.
    static DEFERRED: Cell<Deferred> = const { Cell::new(Deferred::Nothing) };
}

// Read for each row or query, for which a static is faster than a thread-local.
static MIRRORED: AtomicBool = AtomicBool::new(false);
/// The table on which [`as_owner_of`] supplies a privilege that the owner lacks, or 0.
static EXEMPT: AtomicU32 = AtomicU32::new(0);

/// The OID of the role that initdb creates.
const BOOTSTRAP_SUPERUSER: u32 = 10;

/// An OID that no role has, so it has only the privileges of PUBLIC.
pub(crate) const NOBODY: pg_sys::Oid = pg_sys::Oid::from_u32(1);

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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ApplyUser {
    user: pg_sys::Oid,
    /// Its code must be kept from the worker's rights.
    pub(crate) restricted: bool,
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

/// The previous user and settings, restored by [`SavedUserContext::end`] or by an abort.
#[must_use]
#[derive(Clone, Copy)]
pub(crate) struct SavedUserContext {
    user: pg_sys::Oid,
    context: c_int,
    settings: c_int,
    confined: pg_sys::Oid,
    raised: raised::Suspended,
}

/// Says whether this database's tables are *mirrored*: they have the same definitions, privileges and policies on all
/// nodes, so the origin of a change has already applied those. Neither forced row security nor a privilege that the owner
/// has revoked from itself then stands in the way, and a worker puts owners' code under [`confinement`].
pub(crate) fn set_mirrored(is_mirrored: bool) {
    MIRRORED.store(is_mirrored, Relaxed);
    confinement::CONFINES.store(is_mirrored && bgworker::is_own(), Relaxed);
}

/// Sets the role as which this worker applies changes.
pub(crate) fn run_as(role: RunAs) {
    RUN_AS.set(role);
    user_path::enable();
}

fn role_name(role: pg_sys::Oid) -> String {
    // SAFETY: a catalog look-up; the result is null or nul-terminated.
    unsafe {
        let name = pg_sys::GetUserNameFromId(role, true);
        if name.is_null() {
            role.to_u32().to_string()
        } else {
            datum::identifier(name)
        }
    }
}

impl ApplyUser {
    pub(crate) const NOBODY: ApplyUser = ApplyUser {
        user: NOBODY,
        restricted: true,
    };

    /// The worker itself.
    fn worker() -> ApplyUser {
        ApplyUser {
            user: session::own_session_user(),
            restricted: false,
        }
    }

    /// For tables of this owner. In a transaction.
    pub(crate) fn for_owner(owner: pg_sys::Oid) -> ApplyUser {
        let worker = ApplyUser::worker();
        if RUN_AS.get() == RunAs::SubscriptionOwner || owner == worker.user {
            return worker;
        }
        ApplyUser {
            user: owner,
            // SAFETY: catalog look-ups.
            restricted: !unsafe { compat::can_set_role(owner, worker.user) },
        }
    }

    /// For work on a table as a whole, which runs the code of its partitions too, even if it only routes a row. In a
    /// transaction.
    ///
    /// A superuser's rights must not reach the code of an ordinary role that owns a partition. That role then stands in for
    /// the table's owner. Of several none can, since it would run the code of the others.
    pub(crate) fn for_table(table: pg_sys::Oid) -> ApplyUser {
        let owner = relation::owner(table).unwrap_or(NOBODY);
        if relation::kind(table) != 'p' || !session::is_superuser(owner) {
            return ApplyUser::for_owner(owner);
        }
        let partitions = relation::inheritors(table, pg_sys::NoLock as c_int).into_iter();
        let mut ordinary = partitions
            .filter_map(relation::owner)
            .filter(|role| !session::is_superuser(*role));
        ApplyUser::for_owner(match ordinary.next() {
            None => owner,
            Some(first) if ordinary.all(|role| role == first) => first,
            Some(_) => NOBODY,
        })
    }

    pub(crate) fn role(self) -> pg_sys::Oid {
        self.user
    }

    /// Whether changes are applied as table owners.
    pub(crate) fn switches() -> bool {
        RUN_AS.get() == RunAs::TableOwner
    }

    /// Switches to this user. None of the user's code may run before.
    pub(crate) fn begin(self) -> SavedUserContext {
        let (mut user, mut context) = (pg_sys::InvalidOid, 0);
        // SAFETY: in a transaction, whose abort takes back both the user and the level of settings.
        unsafe {
            GetUserIdAndSecContext(&mut user, &mut context);
            let restriction = if self.restricted {
                pg_sys::SECURITY_RESTRICTED_OPERATION as c_int
            } else {
                0
            };
            SetUserIdAndSecContext(self.user, restriction);
            SavedUserContext {
                confined: confinement::replace_owner(if self.restricted {
                    self.user
                } else {
                    pg_sys::InvalidOid
                }),
                raised: raised::suspend(),
                user,
                context,
                settings: NewGUCNestLevel(),
            }
        }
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
        role_name(self.user)
    }

    /// A table with deferred triggers that fire is about to change.
    ///
    /// # Errors
    /// The server could not determine later as which user they must fire.
    pub(crate) fn may_defer(self, table: &str) -> Result<(), Error> {
        let now = match DEFERRED.get() {
            Deferred::Nothing => Deferred::Of(self),
            Deferred::Of(other) if other == self => return Ok(()),
            Deferred::Of(other) | Deferred::Mixed(other) if other.restricted || self.restricted => {
                if !compat::RECORDS_DEFERRED_TRIGGER_ROLE {
                    return Err(Error::DeferredOwners {
                        table: table.to_owned(),
                        user: self.name(),
                        other: other.name(),
                    });
                }
                Deferred::Mixed(if other.restricted { other } else { self })
            }
            other => other,
        };
        DEFERRED.set(now);
        Ok(())
    }
}

impl SavedUserContext {
    /// Restores the previous user and settings.
    pub(crate) fn end(self) {
        // SAFETY: pairs with `ApplyUser::begin`, in the same transaction.
        unsafe { unguarded::guarded(|| self.end_unguarded()) };
    }

    /// Like [`Self::end`], for callers that are already inside a guard.
    ///
    /// # Safety
    /// Pairs with [`ApplyUser::begin`], in the same transaction; within [`unguarded::guarded`].
    pub(crate) unsafe fn end_unguarded(self) {
        confinement::replace_owner(self.confined);
        self.raised.resume();
        // SAFETY: the nesting level and the user are those that `begin` saved in this transaction.
        unsafe {
            AtEOXact_GUC(false, self.settings);
            SetUserIdAndSecContext(self.user, self.context);
        }
    }
}

impl TablePrivileges {
    /// Checks that the apply user may perform this operation on the table, and that no policy applies to it.
    pub(crate) fn check(self, apply_user: ApplyUser, table: &str, operation: Operation) -> Result<(), Error> {
        if MIRRORED.load(Relaxed) {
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

/// Runs something as the owner of a table that is there, or as the worker where the subscription is set so. In a
/// transaction.
pub(crate) fn as_owner_of<T>(
    relation: pg_sys::Oid,
    table: &str,
    operation: Operation,
    work: impl FnOnce() -> T,
) -> Result<T, Error> {
    let owner = relation::owner(relation).ok_or_else(|| Error::MissingTable(table.to_owned()))?;
    let (owner, apply_user) = (ApplyUser::for_owner(owner), ApplyUser::for_table(relation));
    owner.rights(relation).check(owner, table, operation)?;
    if apply_user != owner && operation == Operation::Read {
        return Ok(reading_as_superuser(work));
    }
    // A partition's owner could not grant itself a privilege on the whole table.
    let _exemption = Exemption::begin(
        relation,
        apply_user == owner && owner.rights(relation).lacks(operation).is_some(),
    );
    let _rights = raised::Restore::current();
    let saved_user = apply_user.begin();
    if MIRRORED.load(Relaxed) {
        ignore_forced_row_security();
    }
    // A partition's owner may be subject to the table's policies. That must be an error, and hide no rows.
    let settings = [search_path::PINNED_SETTING, (c"row_security", c"off")];
    let settings = &settings[..if apply_user == owner { 1 } else { 2 }];
    let work = || server::with_settings(settings, || user_path::enabled_for(work));
    let result = match apply_user.restricted {
        true => session::with_session_user((apply_user.user, false), work),
        false => work(),
    };
    saved_user.end();
    Ok(result)
}

/// Runs a query of all rows of a table, whatever its privileges and policies. It runs as the owner, since planning may run
/// functions that the owner wrote.
pub(crate) fn reading_all_rows<R>(relation: pg_sys::Oid, work: impl FnOnce() -> R) -> R {
    let owner = relation::owner(relation).unwrap_or(NOBODY);
    if ApplyUser::for_table(relation) != ApplyUser::for_owner(owner) {
        return reading_as_superuser(work);
    }
    let _exemption = Exemption::begin(relation, true);
    session::as_owner(owner, || {
        ignore_forced_row_security();
        server::with_settings(&[search_path::PINNED_SETTING], || user_path::enabled_for(work))
    })
}

/// For a superuser's table with partitions of ordinary roles. Reading it runs their functions only in the planner, where
/// they have an [author](raised::Author).
fn reading_as_superuser<R>(work: impl FnOnce() -> R) -> R {
    let work = || user_path::enabled_for(work);
    raised::as_superuser(|| server::with_settings(&[search_path::PINNED_SETTING], work))
}

/// After a switch of the user, whose end takes this back. The checks of foreign keys use the same flag.
fn ignore_forced_row_security() {
    let (mut user, mut context) = (pg_sys::InvalidOid, 0);
    // SAFETY: assignments of this process, which an abort takes back too.
    unsafe {
        GetUserIdAndSecContext(&mut user, &mut context);
        SetUserIdAndSecContext(user, context | pg_sys::SECURITY_NOFORCE_RLS as c_int);
    }
}

/// A guard for [`EXEMPT`], which restores it also after an error.
struct Exemption(u32);

impl Exemption {
    fn begin(relation: pg_sys::Oid, is_needed: bool) -> Exemption {
        Exemption(EXEMPT.swap(if is_needed { relation.to_u32() } else { 0 }, Relaxed))
    }
}

impl Drop for Exemption {
    fn drop(&mut self) {
        EXEMPT.store(self.0, Relaxed);
    }
}

/// Whether [`as_owner_of`] can run TRUNCATE, or refuses it by itself. A privilege can be supplied only to a query.
pub(crate) fn can_truncate(relation: pg_sys::Oid) -> bool {
    let Some(owner) = relation::owner(relation).map(ApplyUser::for_owner) else {
        return true;
    };
    let apply_user = ApplyUser::for_table(relation);
    !MIRRORED.load(Relaxed) && apply_user == owner
        || apply_user.rights(relation).lacks(Operation::Truncate).is_none()
}

/// Whether queries must go through [`supply_privileges`]. Raises nothing.
#[inline]
pub(crate) fn supplies_privileges() -> bool {
    EXEMPT.load(Relaxed) != 0
}

/// Lets a query use the table of [`as_owner_of`]. Its owner could grant itself as much.
///
/// # Safety
/// The executor is about to start this query.
pub(crate) unsafe fn supply_privileges(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the plan may be cached, so a copy is changed; it is in the memory in which the query was described.
    unsafe {
        (*query).plannedstmt = pg_sys::copyObjectImpl((*query).plannedstmt.cast()).cast();
        compat::executor::check_as(
            (*query).plannedstmt,
            EXEMPT.load(Relaxed).into(),
            BOOTSTRAP_SUPERUSER.into(),
        );
    }
}

/// Whether the open transaction has changed tables with deferred triggers.
pub(crate) fn defers() -> bool {
    !matches!(DEFERRED.get(), Deferred::Nothing)
}

/// Resets what an abort has left of the deferred triggers and the confined owner. Called for every new transaction.
pub(crate) fn reset_deferred() {
    confinement::replace_owner(pg_sys::InvalidOid);
    DEFERRED.set(Deferred::Nothing);
}

/// Fires the deferred triggers: those of restricted owners as the owner, all others as the commit would. An error that
/// they raise aborts the transaction.
///
/// Call it just before every commit or PREPARE of applied changes, and before the origin's position is set. From
/// PostgreSQL 16 on, a subtransaction that a trigger rolls back would otherwise advance the origin to that position,
/// even if the transaction fails.
pub(crate) fn fire_deferred() {
    let saved_user = match DEFERRED.replace(Deferred::Nothing) {
        Deferred::Of(apply_user) | Deferred::Mixed(apply_user) if apply_user.restricted => {
            Some(apply_user.begin())
        }
        _ => None,
    };
    // A restricted owner's code cannot queue any others, so they are the choice of a role with the worker's rights.
    let suspended = raised::suspend();
    // SAFETY: in a transaction, outside of any query, as in the commit that follows.
    unsafe { pg_sys::AfterTriggerFireDeferred() };
    suspended.resume();
    if let Some(saved_user) = saved_user {
        saved_user.end();
    }
}

/// Runs `work` as the worker, without the security restriction.
///
/// # Safety
/// Between [`ApplyUser::begin`] and [`SavedUserContext::end`]; the work must run no user code.
pub(crate) unsafe fn unrestricted(work: impl FnOnce()) {
    let (mut user, mut context) = (pg_sys::InvalidOid, 0);
    // SAFETY: given back right after; an abort would do it too.
    unsafe {
        GetUserIdAndSecContext(&mut user, &mut context);
        SetUserIdAndSecContext(session::own_session_user(), 0);
        work();
        SetUserIdAndSecContext(user, context);
    }
}
