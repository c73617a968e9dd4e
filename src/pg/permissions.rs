//! Permissions: what a statement wants to do with a relation, and as which role.

use std::ffi::{CStr, c_int};

use pgrx::pg_sys::{self, Oid};

use super::datum;

/// A statement's use of one relation.
pub(crate) struct Access {
    pub(crate) relation: Oid,
    /// Invalid for the current user.
    user: Oid,
    required: pg_sys::AclMode,
    selected: *const pg_sys::Bitmapset,
}

impl Access {
    /// # Safety
    /// `selected` is null, or a set of columns that outlives the result.
    pub(super) unsafe fn new(
        relation: Oid,
        user: Oid,
        required: pg_sys::AclMode,
        selected: *const pg_sys::Bitmapset,
    ) -> Access {
        Access {
            relation,
            user,
            required,
            selected,
        }
    }

    /// A change by the current user.
    pub(crate) fn update(relation: Oid) -> Access {
        Access {
            relation,
            user: pg_sys::InvalidOid,
            required: pg_sys::AclMode::from(pg_sys::ACL_UPDATE),
            selected: std::ptr::null(),
        }
    }

    /// Whether it changes or locks rows.
    pub(crate) fn writes(&self) -> bool {
        self.required & !pg_sys::AclMode::from(pg_sys::ACL_SELECT) != 0
    }

    pub(crate) fn inserts(&self) -> bool {
        self.required & pg_sys::AclMode::from(pg_sys::ACL_INSERT) != 0
    }

    /// Whether it changes rows, and reads no column.
    pub(crate) fn only_writes(&self) -> bool {
        self.writes() && self.selected.is_null()
    }

    /// The numbers and names of the columns that it reads. A reference to the whole row reads all of them.
    fn selected(&self) -> impl Iterator<Item = (i16, String)> {
        // SAFETY: the set is alive (see `new`), and an empty one is null.
        let selects = |number: c_int| unsafe {
            pg_sys::bms_is_member(number - pg_sys::FirstLowInvalidHeapAttributeNumber, self.selected)
        };
        let name = |number: i16| {
            // SAFETY: a catalog look-up, which returns null after the last column and a nul-terminated name before.
            unsafe {
                let name = pg_sys::get_attname(self.relation, number, true);
                (!name.is_null()).then(|| (number, datum::identifier(name)))
            }
        };
        (1..)
            .map_while(name)
            .filter(move |(number, _)| selects(0) || selects(c_int::from(*number)))
    }

    /// The names of the columns that it reads.
    pub(crate) fn columns(&self) -> Vec<String> {
        self.selected().map(|(_, name)| name).collect()
    }

    /// Whether it reads a column whose values vary in length, such as `text`, `bytea`, `jsonb` or an array.
    pub(crate) fn reads_varying_values(&self) -> bool {
        // SAFETY: catalog look-ups, which give 0 for a dropped column.
        self.selected()
            .any(|(number, _)| unsafe { pg_sys::get_typlen(pg_sys::get_atttype(self.relation, number)) } < 0)
    }

    /// The role whose privileges count.
    pub(crate) fn role(&self) -> Oid {
        if self.user == pg_sys::InvalidOid {
            // SAFETY: reads this process's state.
            unsafe { pg_sys::GetUserId() }
        } else {
            self.user
        }
    }

    /// Whether its role is a superuser, or has the privileges of the relation's owner.
    pub(crate) fn is_by_owner(&self) -> bool {
        // SAFETY: a catalog look-up within the statement's transaction.
        owner_of(self.relation).is_some_and(|owner| unsafe { pg_sys::has_privs_of_role(self.role(), owner) })
    }

    /// Whether a GRANT on the relation lets its role read, as opposed to `pg_read_all_data`.
    pub(crate) fn is_granted(&self) -> bool {
        let cache = pg_sys::SysCacheIdentifier::RELOID as _;
        // SAFETY: a catalog look-up, whose row is read before it is released. That attribute is null or an ACL.
        unsafe {
            let tuple = pg_sys::SearchSysCache1(cache, self.relation.into());
            if tuple.is_null() {
                return false;
            }
            let owner = (*pg_sys::GETSTRUCT!(tuple)
                .get()
                .cast::<pg_sys::FormData_pg_class>())
            .relowner;
            let mut is_null = true;
            let acl =
                pg_sys::SysCacheGetAttr(cache, tuple, pg_sys::Anum_pg_class_relacl as _, &raw mut is_null);
            let is_granted = !is_null && {
                let acl = pg_sys::pg_detoast_datum(acl.cast_mut_ptr()).cast();
                let select = pg_sys::AclMode::from(pg_sys::ACL_SELECT);
                pg_sys::aclmask(acl, self.role(), owner, select, pg_sys::AclMaskHow::ACLMASK_ANY) != 0
            };
            pg_sys::ReleaseSysCache(tuple);
            is_granted
        }
    }
}

fn owner_of(relation: Oid) -> Option<Oid> {
    // SAFETY: a catalog look-up, whose row is read before it is released.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::RELOID as _, relation.into());
        if tuple.is_null() {
            return None;
        }
        let owner = (*pg_sys::GETSTRUCT!(tuple)
            .get()
            .cast::<pg_sys::FormData_pg_class>())
        .relowner;
        pg_sys::ReleaseSysCache(tuple);
        Some(owner)
    }
}

/// The relation itself if it is in this schema, or the table in it whose TOAST table it is. In a transaction.
pub(crate) fn relation_in(schema: &CStr, relation: Oid) -> Option<Oid> {
    // SAFETY: catalog look-ups, which return an invalid OID or null for what does not exist.
    unsafe {
        let found = pg_sys::get_rel_namespace(relation);
        if found.to_u32() == pg_sys::PG_TOAST_NAMESPACE {
            // The server names it after its table, also after a rewrite.
            let name = datum::identifier(pg_sys::get_rel_name(relation).as_ref()?);
            let table = Oid::from_u32(name.strip_prefix("pg_toast_")?.parse().ok()?);
            return relation_in(schema, table);
        }
        (found != pg_sys::InvalidOid && found == pg_sys::get_namespace_oid(schema.as_ptr(), true))
            .then_some(relation)
    }
}

/// Whether a relation is a member of an extension. In a transaction.
pub(crate) fn belongs_to(extension: &CStr, relation: Oid) -> bool {
    // SAFETY: catalog look-ups, which return an invalid OID for what does not exist.
    unsafe {
        let found = pg_sys::getExtensionOfObject(pg_sys::RelationRelationId, relation);
        found != pg_sys::InvalidOid && found == pg_sys::get_extension_oid(extension.as_ptr(), true)
    }
}

/// Whether a relation is an ordinary table. In a transaction.
pub(crate) fn is_table(relation: Oid) -> bool {
    // SAFETY: a catalog look-up, which returns zero for what does not exist.
    unsafe { pg_sys::get_rel_relkind(relation) as u8 == pg_sys::RELKIND_RELATION }
}

/// Whether the current user has the rights of a relation's owner. The relation must exist.
pub(crate) fn is_owner(relation: Oid) -> bool {
    // SAFETY: in a transaction; the relation is open while its owner is read.
    unsafe {
        let open = pgrx::PgRelation::with_lock(relation, pg_sys::AccessShareLock as i32);
        pg_sys::has_privs_of_role(pg_sys::GetUserId(), (*(*open.as_ptr()).rd_rel).relowner)
    }
}

/// Whether the current user may call a function.
pub(crate) fn may_execute(function: Oid) -> bool {
    use pgrx::IntoDatum;
    let arguments = [function.into_datum(), "EXECUTE".into_datum()];
    // SAFETY: has_function_privilege(oid, text) returns a boolean.
    unsafe { pgrx::direct_function_call(pg_sys::has_function_privilege_id, &arguments) }.unwrap_or(false)
}

/// Whether a role is a superuser, or has the privileges of the other. In a transaction.
pub(crate) fn has_privileges_of(role: Oid, other: Oid) -> bool {
    // SAFETY: catalog lookups.
    unsafe { pg_sys::has_privs_of_role(role, other) }
}

/// Whether a role is a superuser, or has the privileges of the named one. In a transaction.
pub(crate) fn inherits(role: Oid, from: &CStr) -> bool {
    // SAFETY: catalog look-ups. A missing role has an invalid OID, of which nobody is a member.
    unsafe { pg_sys::has_privs_of_role(role, pg_sys::get_role_oid(from.as_ptr(), true)) }
}

/// Whether a role is a superuser or has BYPASSRLS. In a transaction.
pub(crate) fn bypasses_row_security(role: Oid) -> bool {
    // SAFETY: a catalog look-up.
    unsafe { pg_sys::has_bypassrls_privilege(role) }
}
