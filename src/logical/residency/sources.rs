//! Sources: the reads that keep a query's result from being shared.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use pg_ha_replication::residency::runs_remote_query;
use pgrx::pg_sys::{self, Oid};
use rustc_hash::FxHashMap;

use crate::logical::catalog::{derived, membership, residency};
use crate::logical::ddl::private;
use crate::pg::error::SqlResult;
use crate::pg::permissions::Access;
use crate::pg::{bgworker, function, inval, lock, relation, server};

/// `pg_statistic` and `pg_statistic_ext_data`, which hold values of all tables.
const STATISTICS: [u32; 2] = [2619, 3429];

/// Something that a query has read.
#[derive(Clone, PartialEq)]
pub(super) enum Source {
    /// A private relation, with its name: it may be dropped before the rows are used.
    Private(Oid, Rc<str>),
    /// A table that stays in its group only because no replication set sends it.
    Staging(Oid),
    /// A materialized view that has no rule. It may be older than the rule of a table that its functions read.
    View(Oid),
    /// It may hold private rows, for this reason.
    Unknown(Rc<str>),
}

impl Source {
    /// The relation, if it is known to stay in its group.
    pub(super) fn relation(&self) -> Option<Oid> {
        match self {
            Source::Private(relation, _) | Source::Staging(relation) => Some(*relation),
            _ => None,
        }
    }

    /// The source for a query that has not read it, but runs within a statement that has.
    pub(super) fn read_nearby(self) -> Option<Source> {
        self.at_most(|name| format!("The statement that runs its query has also read \"{name}\"."))
    }

    /// The source for code that may fetch from a cursor that has read it.
    pub(super) fn behind_cursor(self, cursor: &str) -> Option<Source> {
        self.at_most(|name| format!("Cursor \"{cursor}\" was open, which reads \"{name}\"."))
    }

    fn at_most(self, reason: impl FnOnce(&str) -> String) -> Option<Source> {
        match self {
            Source::Private(_, name) => Some(Source::Unknown(reason(&name).into())),
            Source::Staging(_) => None,
            other => Some(other),
        }
    }

    /// Looks into a view. None if that cannot hold private rows. Needs a superuser.
    pub(super) fn resolve(self) -> SqlResult<Option<Source>> {
        let Source::View(view) = self else {
            return Ok(Some(self));
        };
        let reason = match relation::kind(view) {
            'm' => derived::hidden_source(view)?.map(|source| {
                format!(
                    "Materialized view \"{}\" can read {source}.",
                    relation::label(view)
                )
            }),
            _ => Some("Its rows come from a materialized view that was dropped.".to_owned()),
        };
        Ok(reason.map(|reason| Source::Unknown(reason.into())))
    }
}

/// What a read of a relation means.
enum Class {
    Shared,
    Temporary,
    /// Only a read of a column that is not among these counts.
    Listed(Vec<String>, Source),
    Source(Source),
}

/// What is known since the last change of any relation.
#[derive(Default)]
struct Cache {
    generation: u64,
    has_rules: Option<bool>,
    classes: FxHashMap<Oid, Rc<Class>>,
}

thread_local! {
    // No catalog is read while it is borrowed.
    static CACHE: RefCell<Cache> = RefCell::default();
    static HAD_RULES: Cell<bool> = const { Cell::new(false) };
}

fn cached<T: Clone>(
    get: impl FnOnce(&Cache) -> Option<T>,
    read: impl FnOnce() -> T,
    put: impl FnOnce(&mut Cache, T),
) -> T {
    inval::register();
    let generation = inval::generation();
    let known = CACHE.with_borrow_mut(|cache| {
        if cache.generation != generation {
            *cache = Cache {
                generation,
                ..Cache::default()
            };
        }
        get(cache)
    });
    known.unwrap_or_else(|| {
        let value = read();
        if inval::generation() == generation {
            CACHE.with_borrow_mut(|cache| put(cache, value.clone()));
        }
        value
    })
}

/// Forgets what is known. The schema mode and dormancy count too, and change without an invalidation.
pub(super) fn forget() {
    CACHE.take();
}

/// Whether this process runs users' statements in a database that has rules.
pub(super) fn has_rules() -> bool {
    let read = || {
        server::runs_user_work()
            && !bgworker::is_own()
            && !server::is_parallel_worker()
            && server::is_ordinary()
            && server::has_extension()
            && read_has_rules()
    };
    cached(
        |cache| cache.has_rules,
        read,
        |cache, value| cache.has_rules = Some(value),
    )
}

/// Without rules, a query neither waits for the extension's update nor fails on its removal. An invalidation follows both.
fn read_has_rules() -> bool {
    let tables = [c"residency_rules", c"local_schemas"].map(membership::extension_relation);
    let tables = Vec::from_iter(tables.into_iter().flatten());
    let has_rules = lock::if_readable(&tables, residency::has_rules).unwrap_or(HAD_RULES.get());
    HAD_RULES.set(has_rules);
    has_rules
}

fn class_of(table: Oid) -> Rc<Class> {
    cached(
        |cache| cache.classes.get(&table).cloned(),
        || Rc::new(classify(table)),
        |cache, class| drop(cache.classes.insert(table, class)),
    )
}

fn classify(table: Oid) -> Class {
    let unknown = |reason: String| {
        if has_rules() {
            Class::Source(Source::Unknown(reason.into()))
        } else {
            Class::Shared
        }
    };
    if STATISTICS.contains(&table.to_u32()) {
        return unknown("Its query has read the planner's statistics.".to_owned());
    }
    let kind = relation::kind(table);
    // The relations behind a view are reported by themselves.
    if table.to_u32() < pg_sys::FirstNormalObjectId || !matches!(kind, 'r' | 'p' | 'm' | 'f') {
        return Class::Shared;
    }
    if relation::is_temporary(table) {
        return Class::Temporary;
    }
    if !relation::is_users(table) {
        return Class::Shared;
    }
    let family = residency::family(table);
    if !private::is_private(table) {
        return match family.iter().find(|member| relation::kind(**member) == 'f') {
            Some(foreign) => unknown(format!(
                "Its query has read foreign table \"{}\".",
                relation::label(*foreign)
            )),
            None if kind == 'm' && has_rules() && residency::own_rule(table).is_none() => {
                Class::Source(Source::View(table))
            }
            None => Class::Shared,
        };
    }
    if residency::is_only_unreplicated(table) {
        return Class::Source(Source::Staging(table));
    }
    let source = Source::Private(table, relation::label(table).into());
    let lists = family.into_iter().map(|member| {
        let share = private::share_of(member);
        share.columns.clone().filter(|_| share.rows().is_none())
    });
    let common = lists.reduce(|one, other| {
        let other = other?;
        Some(one?.into_iter().filter(|name| other.contains(name)).collect())
    });
    match common.flatten() {
        Some(columns) => Class::Listed(columns, source),
        None => Class::Source(source),
    }
}

pub(super) fn is_temporary(table: Oid) -> bool {
    matches!(*class_of(table), Class::Temporary)
}

/// The source that a use of a permanent relation is, if any.
pub(super) fn of(access: &Access) -> Option<Source> {
    match &*class_of(access.relation) {
        Class::Listed(listed, source) if access.columns().iter().any(|name| !listed.contains(name)) => {
            Some(source.clone())
        }
        Class::Source(source) if !access.only_writes() => Some(source.clone()),
        _ => None,
    }
}

/// The source that a relation is for a new table that only gets its columns.
pub(super) fn of_model(table: Oid) -> Option<Source> {
    match &*class_of(table) {
        Class::Listed(_, source) | Class::Source(source) => source.relation().map(|_| source.clone()),
        _ => None,
    }
}

/// The source that a temporary table is whose changes were not watched.
pub(super) fn of_unwatched(table: Oid) -> Option<Source> {
    has_rules().then(|| {
        let name = server::relation_name(table).unwrap_or_default().1;
        Source::Unknown(format!("Temporary table \"{name}\" is older than the residency rules.").into())
    })
}

/// The source that a call of a function is. What other functions read is reported by itself.
pub(super) fn of_function(called: Oid) -> Option<Source> {
    let name = function::name(called).filter(|name| runs_remote_query(name) && has_rules())?;
    Some(Source::Unknown(format!("Its query has called {name}().").into()))
}
