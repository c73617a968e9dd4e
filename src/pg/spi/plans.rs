//! The kept plans of pg_ha's own statements. Planning a query on the catalogs costs ten times as much as running it, and
//! much work repeats the same few queries for each table, statement or large object.
//!
//! The server invalidates a kept plan as it does a prepared statement. That leaves three gaps, which are closed here:
//!
//! - It does not notice that a name in a constant or a cast has come to mean another object. So a statement is kept only if
//!   it [names no object of a user](is_fixed).
//! - It does not notice that a table has grown, until that is analyzed. So a plan ends when a table [has doubled](Plan::fits).
//! - A generic plan assumes short arrays. So a call with a long one is planned by itself.

use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::hash::BuildHasher;
use std::rc::Rc;

use pgrx::datum::DatumWithOid;
use pgrx::pg_sys::{self, NodeTag, Oid};
use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::pg::function::{self, Function};
use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::utility::members;
use crate::pg::{lock, query, redirect, relation, scope};

/// A statement gets a plan when it has run this often without one.
const RUNS_WITHOUT_PLAN: u8 = 2;
/// The most plans of a process. One takes about 50 kB.
const MOST_PLANS: usize = 192;
/// The most statements whose runs are counted.
const MOST_COUNTED: usize = 4096;
const LONGEST_TEXT: usize = 8192;
const LONGEST_ARRAY_BYTES: usize = 512;
/// Any plan is fast on a table of so few pages.
const FEW_PAGES: u32 = 2;

/// What planning costs, in the planner's units. The server assumes about 10, and so would plan most statements again.
const PLANNING_COST: f64 = 150.0;

/// The types of constants that mean the same in every session and at any time. The server tracks relations and schemas.
const PLAIN_TYPES: [Oid; 22] = [
    pg_sys::BOOLOID,
    pg_sys::BYTEAOID,
    pg_sys::CHAROID,
    pg_sys::CHARARRAYOID,
    pg_sys::FLOAT8OID,
    pg_sys::INT2OID,
    pg_sys::INT4OID,
    pg_sys::INT4ARRAYOID,
    pg_sys::INT8OID,
    pg_sys::INTERVALOID,
    pg_sys::JSONBOID,
    pg_sys::NAMEOID,
    pg_sys::NAMEARRAYOID,
    pg_sys::NUMERICOID,
    pg_sys::OIDOID,
    pg_sys::OIDARRAYOID,
    pg_sys::PG_LSNOID,
    pg_sys::REGCLASSOID,
    pg_sys::REGNAMESPACEOID,
    pg_sys::TEXTOID,
    pg_sys::TEXTARRAYOID,
    pg_sys::UNKNOWNOID,
];

#[derive(PartialEq, Eq, Hash)]
struct Key {
    text: Box<CStr>,
    types: Vec<Oid>,
    /// The planner checks the right to call a function that it inlines.
    user: Oid,
}

#[derive(Clone, Copy)]
enum Count {
    Runs(u8),
    NotFixed,
}

/// It has no destructor, since the process may end within it. A plan is freed when the map alone refers to it.
pub(super) struct Plan {
    pub(super) prepared: pg_sys::SPIPlanPtr,
    source: *mut pg_sys::CachedPlanSource,
    /// Its tables, each with the fewest pages that it has had since. The server may have planned again at any time.
    tables: Vec<(Oid, Cell<u32>)>,
    last_use: Cell<u64>,
}

// No catalog is read while one of the maps is borrowed.
static PLANS: ProcessRefCell<FxHashMap<Key, Rc<Plan>>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
/// By the hash value of a key.
static COUNTS: ProcessRefCell<FxHashMap<u64, Count>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
static USES: ProcessCell<u64> = ProcessCell::new(0);

/// The plan for this call of a statement. None if the call is to be planned by itself.
///
/// # Safety
/// SPI is connected, and the path is pg_ha's own.
pub(super) unsafe fn find(text: &CStr, arguments: &[DatumWithOid<'_>]) -> Option<Rc<Plan>> {
    // SAFETY: reads a variable of this process.
    let is_decoding = unsafe { pg_sys::HistoricSnapshotActive() };
    if is_decoding
        || scope::supplies_privileges()
        || !is_one_query(text)
        || !arguments.iter().all(is_ordinary)
    {
        return None;
    }
    let key = Key {
        text: text.into(),
        types: arguments.iter().map(DatumWithOid::oid).collect(),
        // SAFETY: reads a variable of this process.
        user: unsafe { pg_sys::GetUserId() },
    };
    let plan = match PLANS.with_borrow(|plans| plans.get(&key).cloned()) {
        Some(plan) if plan.fits() => plan,
        Some(outgrown) => {
            drop(outgrown);
            free(|other, _| *other == key);
            return None;
        }
        // SAFETY: the caller's promise.
        None => unsafe { prepare_if_due(key) }?,
    };
    USES.set(USES.get() + 1);
    plan.last_use.set(USES.get());
    plan.prefer_generic();
    Some(plan)
}

/// Preparing a script would analyze its later statements before the earlier ones have run.
fn is_one_query(text: &CStr) -> bool {
    let text = text.to_bytes().trim_ascii_start();
    let verbs = ["SELECT", "WITH", "INSERT", "UPDATE", "DELETE"];
    text.len() <= LONGEST_TEXT
        && verbs.iter().any(|verb| text.starts_with(verb.as_bytes()))
        && !text.contains(&b';')
}

/// Whether an argument is of one of the server's types, and no long array.
fn is_ordinary(argument: &DatumWithOid<'_>) -> bool {
    // SAFETY: a catalog look-up. An array is a varlena, and an argument was made in memory.
    let is_long_array = || unsafe {
        argument.datum().is_some_and(|datum| {
            pg_sys::get_element_type(argument.oid()) != Oid::INVALID
                && pgrx::varlena_to_byte_slice(datum.sans_lifetime().cast_mut_ptr()).len()
                    > LONGEST_ARRAY_BYTES
        })
    };
    is_built_in(argument.oid()) && !is_long_array()
}

fn is_built_in(object: Oid) -> bool {
    object.to_u32() < pg_sys::FirstNormalObjectId
}

/// Counts a run of a statement that has no plan.
///
/// # Safety
/// As for [`find`].
unsafe fn prepare_if_due(mut key: Key) -> Option<Rc<Plan>> {
    let hash = FxBuildHasher.hash_one(&key);
    let set_count = |count| {
        COUNTS.with_borrow_mut(|counts| {
            if counts.len() >= MOST_COUNTED {
                counts.clear();
            }
            counts.insert(hash, count);
        });
    };
    let count = COUNTS.with_borrow(|counts| counts.get(&hash).copied());
    let Count::Runs(runs) = count.unwrap_or(Count::Runs(0)) else {
        return None;
    };
    if runs < RUNS_WITHOUT_PLAN {
        set_count(Count::Runs(runs + 1));
        return None;
    }
    // SAFETY: the array has a type for each argument. The statement belongs to the connection until it is kept, and its one
    // source holds rewritten queries and the OIDs of their relations.
    let (prepared, source, relations) = unsafe {
        let types = &mut key.types;
        let prepared = pg_sys::SPI_prepare(key.text.as_ptr(), types.len() as c_int, types.as_mut_ptr());
        prepared.as_ref()?;
        let source = members(pg_sys::SPI_plan_get_plan_sources(prepared)).next()?;
        let source = &mut *source.cast::<pg_sys::CachedPlanSource>();
        let count = source.relationOids.as_ref().map_or(0, |list| list.length);
        let mut relations =
            Vec::from_iter((0..count).map(|it| pg_sys::list_nth_oid(source.relationOids, it)));
        relations.sort_unstable_by_key(|it| it.to_u32());
        relations.dedup();
        if relations.iter().any(|it| relation::is_users(*it))
            || !members(source.query_list).all(|query| is_fixed(query.cast()))
        {
            set_count(Count::NotFixed);
            return None;
        }
        (prepared, &raw mut *source, relations)
    };
    let tables = relations.into_iter().filter(|it| relation::kind(*it) == 'r');
    let plan = Rc::new(Plan {
        prepared,
        source,
        tables: Vec::from_iter(tables.map(|table| (table, Cell::new(pages(table).unwrap_or(0))))),
        last_use: Cell::new(0),
    });
    make_room();
    // SAFETY: the statement was just prepared.
    unsafe { pg_sys::SPI_keepplan(prepared) };
    PLANS.with_borrow_mut(|plans| plans.insert(key, Rc::clone(&plan)));
    Some(plan)
}

/// Whether a query has only the server's types and collations, the server's and pg_ha's functions, and plain constants.
///
/// # Safety
/// In a transaction; the query has been rewritten.
unsafe fn is_fixed(query: *mut pg_sys::Query) -> bool {
    let mut is_fixed = true;
    // SAFETY: a node's tag gives its type, and those whose type is asked for are expressions.
    unsafe {
        if (*query).commandType == pg_sys::CmdType::CMD_UTILITY {
            return false;
        }
        redirect::each_node_and_leaf(query, &mut |node| {
            is_fixed &= match (*node).type_ {
                NodeTag::T_Const => is_plain(&*node.cast()),
                NodeTag::T_CollateExpr => is_built_in((*node.cast::<pg_sys::CollateExpr>()).collOid),
                NodeTag::T_ArrayCoerceExpr
                | NodeTag::T_ArrayExpr
                | NodeTag::T_CoerceToDomain
                | NodeTag::T_CoerceViaIO
                | NodeTag::T_RelabelType
                | NodeTag::T_RowExpr
                | NodeTag::T_Var => is_own_type(pg_sys::exprType(node)),
                _ => true,
            };
        });
        let is_own = |oid| function::is_built_in(oid) || Function::find(oid).is_some_and(Function::is_ours);
        is_fixed && query::functions(query).into_iter().all(is_own)
    }
}

fn is_plain(constant: &pg_sys::Const) -> bool {
    if constant.constisnull {
        is_own_type(constant.consttype)
    } else if constant.consttype == pg_sys::TIMESTAMPTZOID {
        // The epoch, to which statements add microseconds. Another time could have been written as 'now'.
        constant.constvalue.value() == 0
    } else {
        PLAIN_TYPES.contains(&constant.consttype)
    }
}

/// Whether a type is the server's or the extension's.
fn is_own_type(type_oid: Oid) -> bool {
    // SAFETY: a catalog look-up; the row is read before it is released.
    let schema = || unsafe {
        let tuple = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::TYPEOID as _, type_oid.into());
        tuple.as_ref()?;
        let schema = (*pg_sys::GETSTRUCT!(tuple).get().cast::<pg_sys::FormData_pg_type>()).typnamespace;
        pg_sys::ReleaseSysCache(tuple);
        Some(schema)
    };
    is_built_in(type_oid) || schema().is_some_and(crate::pg::server::is_own_schema)
}

impl Plan {
    /// Chooses the generic plan if the server has costed it, and a custom one would not make up for its planning.
    fn prefer_generic(&self) {
        const GENERIC: c_int = pg_sys::CURSOR_OPT_GENERIC_PLAN as c_int;
        // SAFETY: the source lives as long as the kept plan. The server reads its options before each run.
        let source = unsafe { &mut *self.source };
        let custom_cost = source.total_custom_cost / source.num_custom_plans.max(1) as f64;
        if (0.0..custom_cost + PLANNING_COST).contains(&source.generic_cost) {
            source.cursor_options |= GENERIC;
        } else {
            source.cursor_options &= !GENERIC;
        }
    }

    /// Whether its tables exist, and none has doubled.
    fn fits(&self) -> bool {
        self.tables.iter().all(|(table, fewest)| {
            pages(*table).is_some_and(|pages| {
                fewest.set(fewest.get().min(pages));
                pages <= FEW_PAGES.max(fewest.get().saturating_mul(2))
            })
        })
    }
}

/// None if the table is gone, or locked against readers.
fn pages(table: Oid) -> Option<u32> {
    // SAFETY: the table is locked while it is open, and has storage.
    let read = || unsafe {
        let relation = pg_sys::try_relation_open(table, pg_sys::NoLock as _);
        relation.as_ref()?;
        let pages = pg_sys::RelationGetNumberOfBlocksInFork(relation, pg_sys::ForkNumber::MAIN_FORKNUM);
        pg_sys::relation_close(relation, pg_sys::NoLock as _);
        Some(pages)
    };
    lock::if_readable(&[table], read).flatten()
}

/// Frees the plan that has been idle longest, if the process has its most.
fn make_room() {
    let oldest = PLANS.with_borrow(|plans| {
        let idle = plans.values().filter(|plan| Rc::strong_count(plan) == 1);
        let oldest = idle.map(|plan| plan.last_use.get()).min();
        oldest.filter(|_| plans.len() >= MOST_PLANS)
    });
    if let Some(oldest) = oldest {
        free(|_, plan| plan.last_use.get() == oldest);
    }
}

/// Frees the chosen plans, apart from those that are running.
fn free(is_chosen: impl Fn(&Key, &Plan) -> bool) {
    let removed = PLANS.with_borrow_mut(|plans| {
        Vec::from_iter(plans.extract_if(|key, plan| Rc::strong_count(plan) == 1 && is_chosen(key, plan)))
    });
    for (_, plan) in removed {
        // SAFETY: the plan was kept, and nothing refers to it any more.
        unsafe { pg_sys::SPI_freeplan(plan.prepared) };
    }
}
