//! The owners of the code that an object uses, by `pg_depend`.
//!
//! An ordinary role trusts what its own objects use, as on a plain server. A superuser's object must not lend its rights,
//! so the search goes through those, and stops at each object of an ordinary role. It passes only the kinds that are
//! [known](is_inert) to give their owner no way to have something evaluated.

use std::cell::Cell;
use std::collections::HashSet;

use pgrx::pg_sys::{self, Oid, SysCacheIdentifier};

use super::NOBODY;
use crate::pg::function::Function;
use crate::pg::session::{self, is_superuser};
use crate::pg::systable::{self, CatalogRow};
use crate::pg::{encoding, inval, relation};

/// A catalog, and a row in it.
type Object = (Oid, Oid);

const RELATION: Oid = pg_sys::RelationRelationId;
const TYPE: Oid = pg_sys::TypeRelationId;
const FUNCTION: Oid = pg_sys::ProcedureRelationId;
const SCHEMA: Oid = pg_sys::NamespaceRelationId;
const TRIGGER: Oid = Oid::from_u32(2620);
const RULE: Oid = Oid::from_u32(2618);
const DEFAULT: Oid = Oid::from_u32(2604);
const CONSTRAINT: Oid = Oid::from_u32(2606);
const STATISTICS: Oid = Oid::from_u32(3381);
const SEARCH_DICTIONARY: Oid = Oid::from_u32(3600);
const SEARCH_CONFIGURATION: Oid = Oid::from_u32(3602);
/// The catalogs whose objects consist of names and options.
const INERT: [Oid; 5] = [
    SCHEMA,
    pg_sys::CollationRelationId,
    pg_sys::ExtensionRelationId,
    SEARCH_DICTIONARY,
    SEARCH_CONFIGURATION,
];
/// The catalogs of a table's parts that have expressions. The relations among them are indexes.
const PARTS: [Oid; 6] = [RELATION, TRIGGER, RULE, DEFAULT, CONSTRAINT, STATISTICS];

/// `pg_depend`, and its indexes.
const DEPEND: Oid = Oid::from_u32(2608);
const BY_DEPENDENT: Oid = Oid::from_u32(2673);
const BY_REFERENCED: Oid = Oid::from_u32(2674);

/// Whether a statement runs the queries of the views that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Views {
    /// At most they are planned, and the planner has an author of its own for the tables that they read.
    Defined,
    Run,
}

/// The role for the code of these ordinary roles. Each could call another's function, so of several it is none.
pub(super) fn single(roles: impl IntoIterator<Item = Oid>) -> Option<Oid> {
    roles
        .into_iter()
        .reduce(|one, other| if one == other { one } else { NOBODY })
}

/// The role as which the code of a table runs: its owner, or an ordinary role that stands in for a superuser. In a
/// transaction.
pub(crate) fn acting_for(table: Oid) -> Oid {
    thread_local! {
        /// The last answer, with its table and the generation of the catalogs.
        static LAST: Cell<Option<(Oid, u64, Oid)>> = const { Cell::new(None) };
    }
    let owner = relation::owner(table).unwrap_or(NOBODY);
    if !is_superuser(owner) {
        return owner;
    }
    inval::register();
    let generation = inval::generation();
    if let Some((_, _, role)) = LAST.get().filter(|last| (last.0, last.1) == (table, generation)) {
        return role;
    }
    let role = match relation::kind(table) {
        'p' => of_tables(&[table]),
        _ => search(vec![(RELATION, table)]),
    };
    let role = role.unwrap_or(owner);
    LAST.set(Some((table, generation, role)));
    role
}

/// The role for the ordinary code that a look-up of a table's rows runs. That is in the types of the columns that have a
/// constraint or an index, and in the parameters' defaults that the planner evaluates.
pub(crate) fn of_lookups(table: Oid) -> Option<Oid> {
    let mut columns = HashSet::new();
    systable::each_matching(DEPEND, BY_REFERENCED, &[(4, RELATION), (5, table)], |row| {
        if [RELATION, CONSTRAINT].contains(&oid_in(&row, c"classid")) {
            columns.insert(row.integer(c"refobjsubid"));
        }
    });
    // That is the table as a whole.
    columns.remove(&0);
    let mut types = Vec::new();
    systable::each_matching(DEPEND, BY_DEPENDENT, &[(1, RELATION), (2, table)], |row| {
        if oid_in(&row, c"refclassid") == TYPE && columns.contains(&row.integer(c"objsubid")) {
            types.push((TYPE, oid_in(&row, c"refobjid")));
        }
    });
    let mut planned = used_by_parts(
        (RELATION, table),
        &[RELATION, CONSTRAINT, STATISTICS],
        Views::Defined,
    );
    planned.retain(|(class, _)| *class != TYPE);
    search([types, planned].concat())
}

/// The role for the ordinary code in the rules and triggers of a superuser's table and its partitions.
pub(crate) fn of_triggers(table: Oid) -> Option<Oid> {
    let used = |member: Object| {
        if author_of(member).is_some_and(is_superuser) {
            used_by_parts(member, &[TRIGGER, RULE], Views::Defined)
        } else {
            vec![member]
        }
    };
    search(family(table).into_iter().flat_map(used).collect())
}

/// The role for the ordinary code of these relations, and of all below them.
pub(super) fn of_tables(tables: &[Oid]) -> Option<Oid> {
    search(tables.iter().flat_map(|table| family(*table)).collect())
}

/// The role for the ordinary code of all that has one of these qualified names.
pub(super) fn of_names(names: &[(String, String)], views: Views) -> Option<Oid> {
    let objects = names.iter().flat_map(|(schema, name)| named(schema, name));
    search_with(objects.collect(), views)
}

/// Whether a superuser's view or materialized view would run an ordinary role's code as a superuser.
pub(crate) fn lends_rights(view: Oid) -> bool {
    relation::owner(view).is_some_and(is_superuser)
        && search_with(vec![(RELATION, view)], Views::Run).is_some()
}

/// The owners of the relations and types in a schema.
pub(super) fn in_schema(schema: Oid) -> Vec<Oid> {
    let owner = |(class, oid): Object| match class {
        RELATION => relation::owner(oid),
        TYPE => Type::find(oid).map(|found| found.owner),
        _ => None,
    };
    dependents((SCHEMA, schema))
        .into_iter()
        .filter_map(owner)
        .collect()
}

fn family(table: Oid) -> Vec<Object> {
    let all = relation::inheritors(table, pg_sys::NoLock as i32);
    all.into_iter().map(|member| (RELATION, member)).collect()
}

fn search(due: Vec<Object>) -> Option<Oid> {
    search_with(due, Views::Defined)
}

fn search_with(mut due: Vec<Object>, views: Views) -> Option<Oid> {
    let (mut seen, mut found) = (HashSet::new(), None);
    while let Some(object) = due.pop().filter(|_| found != Some(NOBODY)) {
        if object.1.to_u32() < pg_sys::FirstNormalObjectId || !seen.insert(object) {
            continue;
        }
        match author_of(object).filter(|owner| !is_superuser(*owner)) {
            Some(owner) => found = single(found.into_iter().chain([owner])),
            None => due.extend(used_by(object, views)),
        }
    }
    found
}

/// The role that can have something evaluated through an object.
fn author_of(object: Object) -> Option<Oid> {
    if is_inert(object) {
        return None;
    }
    systable::owner_of(object.0, object.1)
}

/// Whether an object gives its owner no way to have something evaluated with the rights of its user. An aggregate or an
/// operator, for example, does: it can be made of a built-in function that runs a query.
fn is_inert((class, oid): Object) -> bool {
    match class {
        // An index or a composite type is judged with its table or its type.
        RELATION => "iIStc".contains(relation::kind(oid)),
        TYPE => Type::find(oid).is_none_or(|found| b"bermp".contains(&found.kind)),
        // Each of its [calls](super::call) can run as its owner. The caller evaluates a parameter's default.
        FUNCTION => Function::find(oid).is_none_or(|found| found.is_interpreted() && !found.has_defaults),
        other => INERT.contains(&other),
    }
}

/// The objects whose expressions may be evaluated with those of this one.
fn used_by(object @ (class, oid): Object, views: Views) -> Vec<Object> {
    match class {
        RELATION => [code(object, "rp"), used_by_parts(object, &PARTS, views)].concat(),
        TYPE => match Type::find(oid) {
            Some(found) if found.kind == pg_sys::TYPTYPE_COMPOSITE => code((RELATION, found.relation), ""),
            _ => [code(object, ""), used_by_parts(object, &[CONSTRAINT], views)].concat(),
        },
        _ if is_inert(object) => Vec::new(),
        _ => code(object, ""),
    }
}

/// The same for an object's parts in these catalogs.
fn used_by_parts(object: Object, classes: &[Oid], views: Views) -> Vec<Object> {
    let used = |part @ (class, oid): Object| match class {
        RULE if views == Views::Run => code(part, "rpvmf"),
        RULE => code(part, "v"),
        TRIGGER if !fires_on_replica(oid) => Vec::new(),
        RELATION if !"iI".contains(relation::kind(oid)) => Vec::new(),
        _ => code(part, ""),
    };
    let parts = dependents(object)
        .into_iter()
        .filter(|part| classes.contains(&part.0));
    parts.flat_map(used).collect()
}

/// All that an object depends on, but of the relations only these kinds.
fn code(object: Object, kinds: &str) -> Vec<Object> {
    let mut used = dependencies(object);
    used.retain(|(class, oid)| *class != RELATION || kinds.contains(relation::kind(*oid)));
    used
}

fn oid_in(row: &CatalogRow, column: &std::ffi::CStr) -> Oid {
    Oid::from_u32(row.integer(column).cast_unsigned())
}

fn dependencies((class, oid): Object) -> Vec<Object> {
    let mut found = Vec::new();
    systable::each_matching(DEPEND, BY_DEPENDENT, &[(1, class), (2, oid)], |row| {
        found.push((oid_in(&row, c"refclassid"), oid_in(&row, c"refobjid")));
    });
    found
}

/// The objects that belong to this one, or to a schema those that are in it.
fn dependents((class, oid): Object) -> Vec<Object> {
    let mut found = Vec::new();
    systable::each_matching(DEPEND, BY_REFERENCED, &[(4, class), (5, oid)], |row| {
        if class == SCHEMA || row.integer(c"deptype") as u8 != b'n' {
            found.push((oid_in(&row, c"classid"), oid_in(&row, c"objid")));
        }
    });
    found.dedup();
    found
}

/// A grantee can add a trigger, but only the table's owner can make it fire here.
fn fires_on_replica(trigger: Oid) -> bool {
    let mut fires = false;
    systable::each_with(TRIGGER, Oid::from_u32(2702), trigger, |row| {
        let enabled = row.integer(c"tgenabled") as u8;
        fires = [pg_sys::TRIGGER_FIRES_ALWAYS, pg_sys::TRIGGER_FIRES_ON_REPLICA].contains(&enabled);
    });
    fires
}

/// The relation, the type and the functions of a name.
fn named(schema: &str, name: &str) -> Vec<Object> {
    let mut found = session::find_relation(schema, name).map_or_else(Vec::new, family);
    let (Ok(schema), Ok(name)) = (encoding::c_string(schema), encoding::c_string(name)) else {
        return found;
    };
    let (name, none) = (pg_sys::Datum::from(name.as_ptr()), pg_sys::Datum::null());
    // SAFETY: catalog lookups by a nul-terminated name. The list has as many members as it says, each a row of `pg_proc`,
    // and is read before it is released.
    unsafe {
        let schema = pg_sys::get_namespace_oid(schema.as_ptr(), true);
        let (types, functions) = (
            SysCacheIdentifier::TYPENAMENSP,
            SysCacheIdentifier::PROCNAMEARGSNSP,
        );
        let column = pg_sys::Anum_pg_type_oid as i16;
        found.push((
            TYPE,
            pg_sys::GetSysCacheOid(types as _, column, name, schema.into(), none, none),
        ));
        let list = pg_sys::SearchSysCacheList(functions as _, 1, name, none, none);
        for member in (*list).members.as_slice((*list).n_members as usize) {
            let form = &*pg_sys::GETSTRUCT!(&raw mut (**member).tuple)
                .get()
                .cast::<pg_sys::FormData_pg_proc>();
            found.extend((form.pronamespace == schema).then_some((FUNCTION, form.oid)));
        }
        pg_sys::ReleaseCatCacheList(list);
    }
    found
}

struct Type {
    owner: Oid,
    /// `pg_type.typtype`.
    kind: u8,
    /// The relation of a composite type.
    relation: Oid,
}

impl Type {
    fn find(oid: Oid) -> Option<Type> {
        // SAFETY: a catalog lookup; the row is read before it is released.
        unsafe {
            let tuple = pg_sys::SearchSysCache1(SysCacheIdentifier::TYPEOID as _, oid.into());
            if tuple.is_null() {
                return None;
            }
            let form = &*pg_sys::GETSTRUCT!(tuple).get().cast::<pg_sys::FormData_pg_type>();
            let found = Type {
                owner: form.typowner,
                kind: form.typtype as u8,
                relation: form.typrelid,
            };
            pg_sys::ReleaseSysCache(tuple);
            Some(found)
        }
    }
}
