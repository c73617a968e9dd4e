//! Large objects: the server's functions that create and remove them, without a permission check.
//!
//! The SQL commands keep a lock on each object until the transaction ends. These functions keep none, so that one
//! transaction can handle any number of objects.

use std::ffi::{CStr, c_int};

use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, Oid};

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
