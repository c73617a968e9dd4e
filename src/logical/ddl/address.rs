//! The objects other than relations that a statement names, as far as they can be temporary.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, NodeTag, ObjectType as Kind};

use super::observed::Object;
use super::privileges;
use crate::pg::compat::repack::Repack;
use crate::pg::utility::members;
use crate::pg::{datum, server};

/// Whether objects of this kind, which are no relations, can be temporary.
pub(super) fn may_be_temporary(kind: Kind::Type) -> bool {
    matches!(
        kind,
        Kind::OBJECT_AGGREGATE
            | Kind::OBJECT_CAST
            | Kind::OBJECT_COLLATION
            | Kind::OBJECT_CONVERSION
            | Kind::OBJECT_DOMAIN
            | Kind::OBJECT_DOMCONSTRAINT
            | Kind::OBJECT_FUNCTION
            | Kind::OBJECT_OPCLASS
            | Kind::OBJECT_OPERATOR
            | Kind::OBJECT_OPFAMILY
            | Kind::OBJECT_PROCEDURE
            | Kind::OBJECT_ROUTINE
            | Kind::OBJECT_STATISTIC_EXT
            | Kind::OBJECT_TSCONFIGURATION
            | Kind::OBJECT_TSDICTIONARY
            | Kind::OBJECT_TYPE
    )
}

/// None if there is no such object, or if its kind cannot be temporary. Keeps no lock.
///
/// # Safety
/// `name` is the name of an object of this kind, as DROP or COMMENT has it.
pub(super) unsafe fn find(kind: Kind::Type, name: *mut pg_sys::Node) -> Option<Object> {
    if !may_be_temporary(kind) {
        return None;
    }
    let (mut relation, lock) = (std::ptr::null_mut(), pg_sys::AccessShareLock as i32);
    // SAFETY: objects of these kinds open no relation, and one that is found is locked.
    unsafe {
        let found = pg_sys::get_object_address(kind, name, &mut relation, lock, true);
        (found.objectId != pg_sys::InvalidOid).then(|| {
            // Earlier DDL of another node may still have to change it.
            pg_sys::UnlockDatabaseObject(found.classId, found.objectId, 0, lock);
            (found.classId, found.objectId)
        })
    }
}

/// The objects of a statement of which the object access hook reports nothing.
///
/// # Safety
/// `node` is a utility statement.
pub(super) unsafe fn unreported(node: *mut pg_sys::Node) -> Vec<Object> {
    // SAFETY: the tag gives the type. GRANT and ALTER name a type by a list, and other objects as COMMENT does.
    unsafe {
        let type_name = |names: *mut pg_sys::List| pg_sys::makeTypeNameFromNameList(names).cast();
        let named: Vec<(Kind::Type, *mut pg_sys::Node)> = match (*node).type_ {
            NodeTag::T_CommentStmt => {
                let comment = &*node.cast::<pg_sys::CommentStmt>();
                vec![(comment.objtype, comment.object)]
            }
            NodeTag::T_SecLabelStmt => {
                let label = &*node.cast::<pg_sys::SecLabelStmt>();
                vec![(label.objtype, label.object)]
            }
            NodeTag::T_AlterDomainStmt => {
                vec![(
                    Kind::OBJECT_TYPE,
                    type_name((*node.cast::<pg_sys::AlterDomainStmt>()).typeName),
                )]
            }
            NodeTag::T_GrantStmt => {
                let grant = &*node.cast::<pg_sys::GrantStmt>();
                let objects = members(grant.objects)
                    .filter(|_| grant.targtype == pg_sys::GrantTargetType::ACL_TARGET_OBJECT);
                let name = |object: *mut std::ffi::c_void| match grant.objtype {
                    Kind::OBJECT_TYPE | Kind::OBJECT_DOMAIN => (Kind::OBJECT_TYPE, type_name(object.cast())),
                    kind => (kind, object.cast()),
                };
                objects.map(name).collect()
            }
            _ => Vec::new(),
        };
        named
            .into_iter()
            .filter_map(|(kind, name)| find(kind, name))
            .collect()
    }
}

/// For CLUSTER or REPACK with another index than before: the statement that marks that index, as they are about to.
pub(super) fn cluster_mark(cluster: &Repack) -> Option<String> {
    if cluster.index_name().is_null() {
        return None;
    }
    // SAFETY: catalog lookups by the names of a parse tree. The last one is made only for an index of the table.
    let (table, index) = unsafe {
        let table = cluster.find_table().filter(|table| privileges::owns(*table))?;
        let index = pg_sys::get_relname_relid(cluster.index_name(), pg_sys::get_rel_namespace(table));
        let is_new_mark = pg_sys::get_rel_relkind(index) as u8 == pg_sys::RELKIND_INDEX
            && pg_sys::IndexGetRelation(index, true) == table
            && !pg_sys::get_index_isclustered(index);
        (
            is_new_mark.then_some(table)?,
            datum::identifier(cluster.index_name()),
        )
    };
    let (schema, name) =
        server::relation_name(table).filter(|_| table.to_u32() >= pg_sys::FirstNormalObjectId)?;
    Some(format!(
        "ALTER TABLE {} CLUSTER ON {}",
        pgrx::spi::quote_qualified_identifier(schema, name),
        pgrx::spi::quote_identifier(index)
    ))
}
