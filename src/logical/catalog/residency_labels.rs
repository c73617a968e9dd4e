//! The security labels of residency rules, which a dump has right after each table and schema.
//!
//! They follow from `ha.residency_rules` and `ha.local_schemas`. A table that no rule concerns has none, so that it can be
//! restored on a server without pg_ha.

use std::ffi::CStr;

use pg_ha_replication::residency_label::Label;
use pgrx::pg_sys::Oid;

use super::residency;
use crate::pg::error::SqlResult;
use crate::pg::security_label::{self, Labeled};
use crate::pg::{relation, server, spi};

pub(crate) const PROVIDER: &CStr = c"pg_ha";

fn label_of(table: Oid) -> Option<Label> {
    let (own, share) = (residency::own_rule(table), residency::by_rule(table));
    // A dump creates a partition without its parent, and so under the rule of its schema.
    let is_in_local_schema = || {
        server::relation_name(table).is_some_and(|(schema, _)| residency::local_schemas().contains(&schema))
    };
    (own.is_some() || !share.is_whole() || is_in_local_schema()).then(|| Label::new(own.as_ref(), share))
}

/// Brings the labels of a relation and its partitions up to date.
pub(crate) fn update(table: Oid) {
    for member in residency::family(table) {
        if matches!(relation::kind(member), 'r' | 'p' | 'm') {
            let label = label_of(member).map(|label| label.to_string());
            Labeled::Relation(member).set(PROVIDER, label.as_deref());
        }
    }
}

/// Brings the labels of a schema and its relations up to date.
pub(crate) fn update_schema(name: &str) -> SqlResult<()> {
    let Some(schema @ Labeled::Schema(oid)) = Labeled::schema(name) else {
        return Ok(());
    };
    let is_local = residency::local_schemas().iter().any(|local| local == name);
    schema.set(PROVIDER, is_local.then_some("local"));
    relations_of(oid)?.into_iter().for_each(update);
    Ok(())
}

/// The relations of a schema that have a residency.
pub(crate) fn relations_of(schema: Oid) -> SqlResult<Vec<Oid>> {
    let sql = "SELECT oid FROM pg_class WHERE relnamespace = $1 AND relkind IN ('r', 'p', 'm') ORDER BY 1";
    Ok(spi::read(sql, &[schema.into()], |row| row.get(1))?)
}

/// Removes all labels, when the extension is dropped.
pub(crate) fn remove_all() {
    for (object, _) in security_label::all(PROVIDER) {
        object.set(PROVIDER, None);
    }
}
