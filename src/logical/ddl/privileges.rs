//! The privileges that a user needs before a statement may freeze a table. The server checks its own later.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, Oid};

pub(super) fn acts_as(role: Oid) -> bool {
    // SAFETY: catalog lookups.
    unsafe { pg_sys::has_privs_of_role(pg_sys::GetUserId(), role) }
}

/// An object's owner, from this column of its catalog row. None if there is no such object.
fn owner(cache: pg_sys::SysCacheIdentifier::Type, object: Oid, column: u32) -> Option<Oid> {
    // SAFETY: a catalog lookup, released again; the owner is a column of type oid that is never null.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(cache as _, object.into());
        (!tuple.is_null()).then(|| {
            let owner = pg_sys::SysCacheGetAttr(cache as _, tuple, column as i16, &mut false);
            pg_sys::ReleaseSysCache(tuple);
            Oid::from(owner.value() as u32)
        })
    }
}

pub(crate) fn owns_schema(schema: Oid) -> bool {
    owner(
        pg_sys::SysCacheIdentifier::NAMESPACEOID,
        schema,
        pg_sys::Anum_pg_namespace_nspowner,
    )
    .is_some_and(acts_as)
}

pub(super) fn owns(relation: Oid) -> bool {
    owner(
        pg_sys::SysCacheIdentifier::RELOID,
        relation,
        pg_sys::Anum_pg_class_relowner,
    )
    .is_some_and(acts_as)
}

fn has_privilege(relation: Oid, privilege: u32) -> bool {
    // SAFETY: catalog lookups.
    unsafe {
        pg_sys::pg_class_aclcheck(relation, pg_sys::GetUserId(), pg_sys::AclMode::from(privilege))
            == pg_sys::AclResult::ACLCHECK_OK
    }
}

/// Whether the user owns the relation or its schema, or may create triggers on it. Others must not be able to freeze it.
pub(super) fn may_change(relation: Oid) -> bool {
    owner(
        pg_sys::SysCacheIdentifier::RELOID,
        relation,
        pg_sys::Anum_pg_class_relowner,
    )
    .is_some_and(|role| {
        // SAFETY: a catalog lookup.
        acts_as(role)
            || owns_schema(unsafe { pg_sys::get_rel_namespace(relation) })
            || has_privilege(relation, pg_sys::ACL_TRIGGER)
    })
}

/// Whether the user may create a foreign key to some column of the table.
pub(super) fn may_reference(table: Oid) -> bool {
    let (privilege, any) = (
        pg_sys::AclMode::from(pg_sys::ACL_REFERENCES),
        pg_sys::AclMaskHow::ACLMASK_ANY,
    );
    has_privilege(table, pg_sys::ACL_REFERENCES)
        // SAFETY: catalog lookups.
        || unsafe { pg_sys::pg_attribute_aclcheck_all(table, pg_sys::GetUserId(), privilege, any) } == pg_sys::AclResult::ACLCHECK_OK
}
