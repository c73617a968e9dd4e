//! What the object access hook reports while a captured statement runs.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, Oid};

use crate::pg::error::SqlResult;
use crate::pg::relation::{self, Relation};

/// An object, by its catalog and its OID.
pub(super) type Object = (Oid, Oid);

/// The catalogs pg_attrdef, pg_index and pg_inherits, whose rows the hook names by their relation.
const PARTS_OF_RELATIONS: [u32; 3] = [2604, 2610, 2611];
pub(super) const CONSTRAINTS: Oid = Oid::from_u32(2606);

/// A report of the object access hook.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// Catalog, object and column.
    Created(Oid, Oid, i32),
    Altered(Oid, Oid),
    Dropped(Oid, Oid),
    Called(Oid),
}

#[derive(Default)]
pub(super) struct Observed {
    /// The error context of the statement. Functions and event triggers have their own, which tells their work apart.
    context: usize,
    pub(super) relations: Vec<Oid>,
    /// The objects of all kinds that were created.
    pub(super) created: Vec<Object>,
    /// Columns that were added, by table and number.
    pub(super) columns: Vec<(Oid, i32)>,
    /// The role that was created or altered.
    pub(super) role: Option<Oid>,
    /// What the statement itself has created, altered, or dropped a part of.
    pub(super) objects: Vec<Object>,
    /// Whether it has done anything yet that the hook reports.
    pub(super) has_begun: bool,
    /// The relations whose rows it has written into new storage.
    pub(super) rewritten: Vec<Oid>,
    /// The functions in the expressions that it has evaluated.
    functions: Vec<Oid>,
}

/// What the expressions that a statement has evaluated depend on.
#[derive(Clone, Copy, Default)]
pub(super) struct Dependence {
    /// They may depend on more than their arguments. Nothing checks that a user's function is as IMMUTABLE as it says.
    pub(super) is_possible: bool,
    /// A user's function is declared to do so.
    pub(super) is_declared: bool,
    /// They may read custom settings.
    pub(super) on_settings: bool,
}

fn error_context() -> usize {
    // SAFETY: a variable of this process, whose address is only compared.
    unsafe { pg_sys::error_context_stack }.addr()
}

/// The relation whose new storage this one is, while a rewrite runs. The transaction must have created it.
pub(super) fn replaced_by(relation: Oid) -> Option<Oid> {
    // SAFETY: the cache entry is null once the relation is dropped, and otherwise closed again.
    unsafe {
        let relation = pg_sys::RelationIdGetRelation(relation);
        let replaces = (*relation.as_ref()?.rd_rel).relrewrite;
        pg_sys::RelationClose(relation);
        (replaces != pg_sys::InvalidOid).then_some(replaces)
    }
}

impl Observed {
    /// For a statement that is about to run.
    pub(super) fn begin() -> Observed {
        Observed {
            context: error_context(),
            ..Observed::default()
        }
    }

    pub(super) fn note(&mut self, access: Access) {
        if let Access::Created(class, object, 0) = access {
            self.created.push((class, object));
        }
        match access {
            Access::Created(pg_sys::RelationRelationId, relation, 0) => self.relations.push(relation),
            Access::Created(pg_sys::RelationRelationId, table, column) => self.columns.push((table, column)),
            Access::Created(pg_sys::AuthIdRelationId, role, _)
            | Access::Altered(pg_sys::AuthIdRelationId, role) => self.role = Some(role),
            _ => {}
        }
        if error_context() != self.context {
            return;
        }
        let object = match access {
            Access::Called(function) => {
                if !self.functions.contains(&function) {
                    self.functions.push(function);
                }
                return;
            }
            Access::Created(pg_sys::RelationRelationId, relation, 0) => {
                self.rewritten.extend(replaced_by(relation));
                Some((pg_sys::RelationRelationId, relation))
            }
            Access::Created(class, object, _) | Access::Altered(class, object) => {
                if PARTS_OF_RELATIONS.contains(&class.to_u32()) {
                    Some((pg_sys::RelationRelationId, object))
                } else {
                    // Any statement may create the temporary schema.
                    (class != pg_sys::NamespaceRelationId).then_some((class, object))
                }
            }
            Access::Dropped(class, object) => {
                (class == pg_sys::RelationRelationId).then_some((class, object))
            }
        };
        self.has_begun = true;
        if object != self.objects.last().copied() {
            self.objects.extend(object);
        }
    }

    /// The objects of one catalog.
    pub(super) fn of_class(&self, wanted: Oid) -> Vec<Oid> {
        let of_class = |(class, object): &Object| (*class == wanted).then_some(*object);
        self.objects.iter().filter_map(of_class).collect()
    }

    /// The new relations that still exist. A rewrite creates transient tables.
    pub(super) fn existing_relations(&self) -> SqlResult<Vec<Relation>> {
        let mut found = Vec::new();
        for oid in &self.relations {
            found.extend(relation::by_oid(*oid)?.filter(|relation| !relation.schema.starts_with("pg_toast")));
        }
        Ok(found)
    }

    pub(super) fn dependence(&self) -> SqlResult<Dependence> {
        if self.functions.is_empty() {
            return Ok(Dependence::default());
        }
        let found = crate::pg::spi::read_one(
            "SELECT bool_or(oid >= 16384 OR provolatile <> 'i'), bool_or(oid >= 16384 AND provolatile <> 'i'), \
                    bool_or(oid >= 16384 OR proname = 'current_setting') \
               FROM pg_proc WHERE oid = ANY ($1) HAVING count(*) > 0",
            &[self.functions.clone().into()],
            columns!(Dependence: is_possible, is_declared, on_settings),
        )?;
        Ok(found.unwrap_or_default())
    }
}
