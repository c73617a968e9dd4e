//! Security labels of relations and schemas.

use std::ffi::CStr;

use pgrx::pg_sys::{self, ObjectType, Oid};

use super::{encoding, systable, xact};

/// What has a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Labeled {
    Relation(Oid),
    Schema(Oid),
}

impl Labeled {
    /// None if there is no such schema.
    pub(crate) fn schema(name: &str) -> Option<Labeled> {
        xact::require();
        let name = encoding::c_string(name).ok()?;
        // SAFETY: a look-up by a nul-terminated name, in a transaction.
        let schema = unsafe { pg_sys::get_namespace_oid(name.as_ptr(), true) };
        (schema != pg_sys::InvalidOid).then_some(Labeled::Schema(schema))
    }

    fn address(self) -> pg_sys::ObjectAddress {
        let (class, object) = match self {
            Labeled::Relation(relation) => (pg_sys::RelationRelationId, relation),
            Labeled::Schema(schema) => (pg_sys::NamespaceRelationId, schema),
        };
        pg_sys::ObjectAddress {
            classId: class,
            objectId: object,
            objectSubId: 0,
        }
    }

    /// Replaces or removes its label. Writes nothing if that would change nothing.
    pub(crate) fn set(self, provider: &CStr, label: Option<&str>) {
        xact::require();
        let label = label.map(|text| encoding::c_string(text).unwrap_or_default());
        // SAFETY: in a transaction; all texts are null or nul-terminated.
        unsafe {
            let former = pg_sys::GetSecurityLabel(&self.address(), provider.as_ptr());
            if former.as_ref().map(|text| CStr::from_ptr(text)) != label.as_deref() {
                let text = label.as_ref().map_or(std::ptr::null(), |text| text.as_ptr());
                pg_sys::SetSecurityLabel(&self.address(), provider.as_ptr(), text);
                pg_sys::CommandCounterIncrement();
            }
        }
    }
}

/// The labels of a provider in this database.
pub(crate) fn all(provider: &CStr) -> Vec<(Labeled, String)> {
    let labels = systable::all(pg_sys::SecLabelRelationId, |row| {
        let [class, object] = [c"classoid", c"objoid"].map(|it| Oid::from(row.integer(it).cast_unsigned()));
        let object = match class {
            _ if row.text(c"provider")?.as_c_str() != provider => return None,
            pg_sys::RelationRelationId => Labeled::Relation(object),
            pg_sys::NamespaceRelationId => Labeled::Schema(object),
            _ => return None,
        };
        Some((object, encoding::decode(row.text(c"label")?.as_bytes())))
    });
    labels.into_iter().flatten().collect()
}

/// Whether a statement names this provider.
pub(crate) fn is_for(statement: &pg_sys::SecLabelStmt, provider: &CStr) -> bool {
    // SAFETY: the parser makes a name that is null or nul-terminated.
    !statement.provider.is_null() && unsafe { CStr::from_ptr(statement.provider) } == provider
}

/// The label that a statement sets.
pub(crate) fn text_of(statement: &pg_sys::SecLabelStmt) -> Option<String> {
    // SAFETY: the parser makes a text that is null or nul-terminated.
    (!statement.label.is_null())
        .then(|| encoding::decode(unsafe { CStr::from_ptr(statement.label) }.to_bytes()))
}

/// Locks the table, materialized view or schema that a statement names. Raises the server's errors if it is missing or
/// belongs to another role, or if the transaction is read-only. None for an object of another kind.
pub(crate) fn lock_object(statement: &pg_sys::SecLabelStmt, mode: u32) -> Option<Labeled> {
    let kind = statement.objtype;
    let labeled = match kind {
        ObjectType::OBJECT_TABLE | ObjectType::OBJECT_MATVIEW => Labeled::Relation,
        ObjectType::OBJECT_SCHEMA => Labeled::Schema,
        _ => return None,
    };
    xact::require();
    let mut relation = std::ptr::null_mut();
    // SAFETY: the name has the form that the grammar gives its kind. A relation is returned open, and closed here.
    unsafe {
        pg_sys::PreventCommandIfReadOnly(c"SECURITY LABEL".as_ptr());
        pg_sys::PreventCommandIfParallelMode(c"SECURITY LABEL".as_ptr());
        let address = pg_sys::get_object_address(kind, statement.object, &mut relation, mode as i32, false);
        pg_sys::check_object_ownership(pg_sys::GetUserId(), kind, address, statement.object, relation);
        if !relation.is_null() {
            pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        }
        Some(labeled(address.objectId))
    }
}
