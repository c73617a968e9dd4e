//! Large objects: the server's functions for them, without a permission check.
//!
//! The SQL commands keep a lock on each object until the transaction ends. These functions keep none, so that one
//! transaction can handle any number of objects.

use std::ffi::{CStr, c_int};

use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, NodeTag, Oid};

use super::utility::{Statement, members};

/// `pg_largeobject`. It is also the class of large objects in dependencies, comments and hooks.
pub(crate) const CLASS: Oid = Oid::from_u32(2613);

/// The bytes in a row of `pg_largeobject`.
pub(crate) const PAGE_SIZE: u32 = pg_sys::BLCKSZ / 4;

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn LargeObjectExists(object: Oid) -> bool;
    fn inv_create(object: Oid) -> Oid;
    fn inv_drop(object: Oid) -> c_int;
}

fn address(class: Oid, object: Oid) -> pg_sys::ObjectAddress {
    pg_sys::ObjectAddress {
        classId: class,
        objectId: object,
        objectSubId: 0,
    }
}

/// Whether the object exists now, whatever the transaction's snapshot shows.
pub(crate) fn exists(object: Oid) -> bool {
    // SAFETY: a catalog scan in a transaction.
    unsafe { pg_guard_ffi_boundary(|| LargeObjectExists(object)) }
}

/// Creates an empty object that belongs to the current user.
pub(crate) fn create(object: Oid) {
    // SAFETY: in a transaction; raises if the object exists.
    unsafe { pg_guard_ffi_boundary(|| inv_create(object)) };
}

/// Removes an object with its comment and dependencies.
pub(crate) fn unlink(object: Oid) {
    // SAFETY: in a transaction; raises if there is no such object. The deletion has taken the lock that is released.
    unsafe {
        pg_guard_ffi_boundary(|| inv_drop(object));
        pg_sys::ReleaseDeletionLock(&address(CLASS, object));
    }
}

/// Replaces the object's dependencies on roles: its owner, and the other roles in its ACL.
pub(crate) fn depend_on_roles(object: Oid, owner: Oid, others: &[Oid]) {
    // SAFETY: in a transaction; the addresses outlive the calls, which raise if a role is gone.
    unsafe {
        pg_sys::deleteSharedDependencyRecordsFor(CLASS, object, 0);
        pg_sys::recordDependencyOnOwner(CLASS, object, owner);
        for role in others {
            pg_sys::recordSharedDependencyOn(
                &mut address(CLASS, object),
                &mut address(pg_sys::AuthIdRelationId, *role),
                pg_sys::SharedDependencyType::SHARED_DEPENDENCY_ACL,
            );
        }
    }
}

/// Sets the object's comment, which is in the database's encoding.
pub(crate) fn set_comment(object: Oid, comment: &CStr) {
    // SAFETY: in a transaction; the text is nul-terminated, and copied.
    unsafe { pg_sys::CreateComments(object, CLASS, 0, comment.as_ptr()) };
}

/// Takes the lock on `pg_largeobject` that every read or write of an object takes anyway.
pub(crate) fn lock_pages() {
    // SAFETY: in a transaction, whose end releases the lock.
    unsafe { pg_sys::LockRelationOid(CLASS, pg_sys::RowExclusiveLock as c_int) };
}

/// Raises the server's error unless this is an open descriptor.
pub(crate) fn require_open(descriptor: i32) {
    // SAFETY: lo_tell64(integer), which changes nothing.
    unsafe { pg_sys::OidFunctionCall1Coll(pg_sys::F_LO_TELL64.into(), Oid::INVALID, descriptor.into()) };
}

/// The next value of the server's OID counter.
pub(crate) fn next_oid() -> u32 {
    // SAFETY: raises during recovery.
    unsafe { pg_sys::GetNewObjectId() }.to_u32()
}

/// Whether the function that is about to run was called through the fast-path protocol, which has no statement.
pub(crate) fn is_fast_path_call() -> bool {
    // SAFETY: reads variables of this process.
    unsafe {
        pg_sys::debug_query_string.is_null()
            && pg_sys::ActivePortal.is_null()
            && pg_sys::error_context_stack.is_null()
    }
}

/// `SET LOCAL jit = off`.
pub(crate) fn disable_jit() {
    // SAFETY: a setting of this process, in a transaction; nul-terminated literals.
    unsafe {
        if pg_sys::jit_enabled {
            pg_sys::set_config_option(
                c"jit".as_ptr(),
                c"off".as_ptr(),
                pg_sys::GucContext::PGC_USERSET,
                pg_sys::GucSource::PGC_S_SESSION,
                pg_sys::GucAction::GUC_ACTION_LOCAL,
                true,
                0,
                false,
            );
        }
    }
}

/// The objects whose owner, privileges or comment a statement may change. None: any object.
pub(crate) struct AccessChange(pub(crate) Option<Vec<Oid>>);

impl AccessChange {
    pub(crate) fn of(statement: &Statement) -> Option<AccessChange> {
        let tree = statement.tree();
        let named = |kind, names: &dyn Fn() -> Vec<*mut pg_sys::Node>| {
            // SAFETY: a statement names a large object by a numeric constant.
            let parse = |name| unsafe { pg_sys::oidparse(name) };
            (kind == pg_sys::ObjectType::OBJECT_LARGEOBJECT)
                .then(|| AccessChange(Some(names().into_iter().map(parse).collect())))
        };
        // SAFETY: the statement is alive, and the tag gives the type of its tree.
        unsafe {
            match (*tree).type_ {
                NodeTag::T_DropOwnedStmt | NodeTag::T_ReassignOwnedStmt => Some(AccessChange(None)),
                NodeTag::T_GrantStmt => {
                    let grant = &*tree.cast::<pg_sys::GrantStmt>();
                    named(grant.objtype, &|| {
                        members(grant.objects).map(|name| name.cast()).collect()
                    })
                }
                NodeTag::T_CommentStmt => {
                    let comment = &*tree.cast::<pg_sys::CommentStmt>();
                    named(comment.objtype, &|| vec![comment.object])
                }
                NodeTag::T_AlterOwnerStmt => {
                    let alter = &*tree.cast::<pg_sys::AlterOwnerStmt>();
                    named(alter.objectType, &|| vec![alter.object])
                }
                _ => None,
            }
        }
    }
}
