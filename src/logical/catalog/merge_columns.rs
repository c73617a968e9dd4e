//! Merge columns for triggers and appliers: a cache of each table's merge columns, numbered as in the table that holds
//! the rows, and the comparison and raw form of their values.
#![allow(unsafe_code)]

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::collections::HashMap;
use std::ffi::{CStr, CString};
use std::rc::Rc;

use pg_ha_replication::conflict::types::ConflictType;
use pg_ha_replication::conflict::{MergeRule, Resolver, Resolvers};
use pgrx::pg_sys;
use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::guc;
use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::systable::{get_partition_ancestors, scan};
use crate::pg::{compat, datum, inval};

/// A merge column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MergeColumn {
    /// `pg_attribute.attnum` in the table that holds the rows.
    pub(crate) number: i16,
    pub(crate) rule: MergeRule,
    pub(crate) type_oid: pg_sys::Oid,
    by_value: bool,
    length: i16,
}

/// The merge columns of a table.
pub(crate) type MergeColumns = Rc<[MergeColumn]>;

/// A table's resolvers, by conflict type; functions by their oid.
#[derive(Default, Debug)]
pub(crate) struct TableResolvers(Vec<(ConflictType, Resolver, Option<pg_sys::Oid>)>);

impl TableResolvers {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// For all types: what is set for the table, else for all tables.
    pub(crate) fn resolvers(&self) -> Resolvers {
        let mut resolvers = Resolvers::all(guc::conflict_resolution());
        for (kind, resolver, _) in &self.0 {
            resolvers.set(*kind, *resolver);
        }
        resolvers
    }

    /// The function that decides conflicts of this type.
    pub(crate) fn function(&self, kind: ConflictType) -> Option<pg_sys::Oid> {
        let found = self.0.iter().find(|(of, ..)| *of == kind);
        found.and_then(|(_, _, function)| *function)
    }
}

// A backend has one thread, and nothing is read from catalogs while one of these is borrowed.
static KNOWN: ProcessRefCell<FxHashMap<pg_sys::Oid, MergeColumns>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
/// As of when they are known.
static GENERATION: ProcessCell<u64> = ProcessCell::new(0);

thread_local! {
    /// The cached results of [`is_published`].
    static PUBLISHED: RefCell<HashMap<pg_sys::Oid, bool>> = RefCell::new(HashMap::new());
    static PUBLISHED_GENERATION: Cell<u64> = const { Cell::new(0) };
}

/// The merge columns of a table: its own, or those of the root of the partitions that it is one of.
///
/// # Safety
/// In a transaction; `relation` is open and locked.
pub(crate) unsafe fn of(relation: pg_sys::Relation) -> MergeColumns {
    // SAFETY: the relation is open.
    let oid = unsafe { (*relation).rd_id };
    inval::register();
    let generation = inval::generation();
    if GENERATION.replace(generation) != generation {
        KNOWN.with_borrow_mut(FxHashMap::clear);
    }
    if let Some(known) = KNOWN.with_borrow(|known| known.get(&oid).cloned()) {
        return known;
    }
    // SAFETY: the lock keeps the relation's columns as they are while its rules are read.
    let columns: MergeColumns = unsafe { read(relation) }.into();
    KNOWN.with_borrow_mut(|known| known.insert(oid, Rc::clone(&columns)));
    columns
}

/// # Safety
/// As [`of`].
unsafe fn read(relation: pg_sys::Relation) -> Vec<MergeColumn> {
    let mut columns = Vec::new();
    // SAFETY: catalog look-ups; the tables above a locked one cannot go away. Numbers of columns are those of the
    // relation's own descriptor.
    unsafe {
        let schema = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
        let of = |name: &CStr| pg_sys::get_relname_relid(name.as_ptr(), schema);
        let (table, index) = (of(c"column_merge_rules"), of(c"column_merge_rules_pkey"));
        if table == pg_sys::InvalidOid || index == pg_sys::InvalidOid {
            return columns;
        }
        let (oid, holder) = ((*relation).rd_id, root_of(relation));
        let mut found = Vec::new();
        scan(table, index, Some(holder), |row| {
            let rule = row
                .text(c"rule")
                .and_then(|rule| MergeRule::from_name(&rule.to_string_lossy()));
            if let Some(rule) = rule {
                found.push((row.integer(c"column_number") as i16, rule));
            }
        });
        for (number, rule) in found {
            let number = if holder == oid {
                number
            } else {
                let name = pg_sys::get_attname(holder, number, true);
                if name.is_null() {
                    continue;
                }
                pg_sys::get_attnum(oid, name)
            };
            let desc = (*relation).rd_att;
            if number < 1 || i32::from(number) > (*desc).natts {
                continue;
            }
            let attribute = compat::attribute(desc, number as usize - 1);
            if !attribute.attisdropped {
                columns.push(MergeColumn {
                    number,
                    rule,
                    type_oid: attribute.atttypid,
                    by_value: attribute.attbyval,
                    length: attribute.attlen,
                });
            }
        }
    }
    columns
}

/// Whether a table is in a replication set, or one above it that it is a partition of.
///
/// # Safety
/// As [`of`].
pub(crate) unsafe fn is_published(relation: pg_sys::Relation) -> bool {
    // SAFETY: the relation is open.
    let oid = unsafe { (*relation).rd_id };
    inval::register();
    let generation = inval::generation();
    if PUBLISHED_GENERATION.replace(generation) != generation {
        PUBLISHED.with_borrow_mut(HashMap::clear);
    }
    if let Some(known) = PUBLISHED.with_borrow(|known| known.get(&oid).copied()) {
        return known;
    }
    let mut found = false;
    // SAFETY: catalog look-ups; the tables above a locked one cannot go away.
    unsafe {
        let schema = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
        let of = |name: &CStr| pg_sys::get_relname_relid(name.as_ptr(), schema);
        let (table, index) = (of(c"replication_set_tables"), of(c"replication_set_tables_pkey"));
        if table != pg_sys::InvalidOid && index != pg_sys::InvalidOid {
            for holder in std::iter::once(oid).chain(partition_ancestors(relation)) {
                scan(table, index, Some(holder), |_| found = true);
            }
        }
    }
    PUBLISHED.with_borrow_mut(|known| known.insert(oid, found));
    found
}

/// The relation that the rows of a table are named by: the last one above it, or itself.
///
/// # Safety
/// As [`of`].
unsafe fn root_of(relation: pg_sys::Relation) -> pg_sys::Oid {
    // SAFETY: the relation is open, and its lock keeps its ancestors from being dropped.
    unsafe {
        partition_ancestors(relation)
            .last()
            .copied()
            .unwrap_or((*relation).rd_id)
    }
}

/// The tables that this one is a partition of, from the nearest on.
///
/// # Safety
/// As [`of`].
unsafe fn partition_ancestors(relation: pg_sys::Relation) -> Vec<pg_sys::Oid> {
    // SAFETY: the caller's promise; a list of oids.
    unsafe {
        if !(*(*relation).rd_rel).relispartition {
            return Vec::new();
        }
        let oid = (*relation).rd_id;
        let ancestors = pg_sys::ffi::pg_guard_ffi_boundary(|| get_partition_ancestors(oid));
        if ancestors.is_null() {
            return Vec::new();
        }
        (0..(*ancestors).length)
            .map(|position| pg_sys::list_nth_oid(ancestors, position))
            .collect()
    }
}

/// The resolvers of a table.
///
/// # Safety
/// As [`of`].
pub(crate) unsafe fn resolvers_of(relation: pg_sys::Relation) -> Rc<TableResolvers> {
    let mut found = Vec::new();
    // SAFETY: the caller's promise; the columns are those of the extension's own table.
    unsafe {
        let schema = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
        let of = |name: &CStr| pg_sys::get_relname_relid(name.as_ptr(), schema);
        let table = of(c"resolver_catalog");
        let index = of(c"resolver_catalog_pkey");
        if table != pg_sys::InvalidOid && index != pg_sys::InvalidOid {
            scan(table, index, Some(root_of(relation)), |row| {
                let text = |column| {
                    row.text(column)
                        .map_or_else(String::new, |text| text.to_string_lossy().into_owned())
                };
                let kind = text(c"conflict_type");
                let kind = ConflictType::ALL.into_iter().find(|known| known.as_str() == kind);
                let resolver = text(c"resolver");
                let resolver = match resolver.as_str() {
                    "function" => Some(Resolver::Function),
                    name => Resolver::from_name(name),
                };
                if let (Some(kind), Some(resolver)) = (kind, resolver) {
                    let function = (resolver == Resolver::Function).then(|| {
                        resolver_function(&row.name(c"function_schema"), &row.name(c"function_name"))
                    });
                    found.push((kind, resolver, function));
                }
            });
        }
    }
    Rc::new(TableResolvers(found))
}

/// The function of this name that has a resolver's arguments, or the invalid OID. In a transaction.
fn resolver_function(schema: &str, name: &str) -> pg_sys::Oid {
    use pg_sys::{JSONBOID, NAMEOID, TEXTOID, TIMESTAMPTZOID};
    let arguments = [
        TEXTOID,
        JSONBOID,
        TIMESTAMPTZOID,
        NAMEOID,
        JSONBOID,
        TIMESTAMPTZOID,
        NAMEOID,
    ];
    let [schema, name] = [schema, name].map(|text| CString::new(datum::to_server(text)).unwrap_or_default());
    // SAFETY: catalog look-ups, which check no privileges; the keys are those of this cache, whose rows begin with the OID.
    unsafe {
        pg_sys::GetSysCacheOid(
            pg_sys::SysCacheIdentifier::PROCNAMEARGSNSP as _,
            pg_sys::Anum_pg_proc_oid as i16,
            name.as_ptr().into(),
            pg_sys::buildoidvector(arguments.as_ptr(), arguments.len() as i32).into(),
            pg_sys::get_namespace_oid(schema.as_ptr(), true).into(),
            pg_sys::Datum::from(0),
        )
    }
}

impl MergeColumn {
    /// The bytes of a value in memory: those that its length says, or the content of a variable-length one, neither
    /// compressed nor out of line.
    ///
    /// # Safety
    /// The value is one of the column's; the result lives as long as the current memory context and the value.
    pub(crate) unsafe fn raw<'d>(&self, value: pg_sys::Datum) -> Cow<'d, [u8]> {
        // SAFETY: the length and the way of passing are those of the value's type.
        unsafe { raw(value, self.by_value, self.length) }
    }

    /// Orders two values: by the type's own order, and what is equal there and still differs (1.0 and 1.00) by its
    /// bytes, so that all servers keep the same one.
    ///
    /// # Safety
    /// Both values are the column's; in a transaction.
    pub(crate) unsafe fn compare(&self, one: pg_sys::Datum, other: pg_sys::Datum) -> Ordering {
        // SAFETY: the caller's promise; the type was checked to have an order when it got its rule.
        unsafe {
            let entry = pg_sys::lookup_type_cache(self.type_oid, pg_sys::TYPECACHE_CMP_PROC_FINFO as i32);
            let compare = &raw mut (*entry).cmp_proc_finfo;
            let order = if (*compare).fn_oid == pg_sys::InvalidOid {
                0
            } else {
                pg_sys::FunctionCall2Coll(compare, pg_sys::InvalidOid, one, other).value() as i32
            };
            order.cmp(&0).then_with(|| self.raw(one).cmp(&self.raw(other)))
        }
    }
}

/// See [`MergeColumn::raw`].
///
/// # Safety
/// The value is of a type of this length (`pg_type.typlen`), by value or not.
pub(crate) unsafe fn raw<'d>(value: pg_sys::Datum, by_value: bool, length: i16) -> Cow<'d, [u8]> {
    if by_value {
        let bytes = (value.value() as u64).to_le_bytes();
        let length = usize::try_from(length).unwrap_or(bytes.len()).min(bytes.len());
        return Cow::Owned(bytes.into_iter().take(length).collect());
    }
    // SAFETY: a datum that is passed by reference points to as many bytes as its type or its header says.
    unsafe {
        match usize::try_from(length) {
            Ok(length) => Cow::Borrowed(core::slice::from_raw_parts(value.cast_mut_ptr(), length)),
            Err(_) => {
                let value = pg_sys::pg_detoast_datum(value.cast_mut_ptr());
                Cow::Borrowed(pgrx::varlena_to_byte_slice(value))
            }
        }
    }
}

/// The value that [`raw`] took apart, in the current memory context; None where the bytes are not of that length.
///
/// # Safety
/// In a process of the server.
pub(crate) unsafe fn from_raw(bytes: &[u8], by_value: bool, length: i16) -> Option<pg_sys::Datum> {
    let wanted = usize::try_from(length).ok();
    if wanted.is_some_and(|wanted| wanted != bytes.len()) {
        return None;
    }
    if by_value {
        let mut image = [0; 8];
        image.get_mut(..bytes.len())?.copy_from_slice(bytes);
        // As the server has them: signed numbers are extended.
        let value = match bytes.len() {
            2 => i64::from(i16::from_le_bytes([image[0], image[1]])),
            4 => i64::from(i32::from_le_bytes([image[0], image[1], image[2], image[3]])),
            _ => i64::from_le_bytes(image),
        };
        return Some(pg_sys::Datum::from(value));
    }
    let header = if wanted.is_some() {
        0
    } else {
        pg_sys::VARHDRSZ as usize
    };
    // SAFETY: palloc gives as many aligned bytes as are asked for: header, where there is one, and content.
    unsafe {
        let memory: *mut u8 = pg_sys::palloc(header + bytes.len()).cast();
        if header > 0 {
            pg_sys::SET_VARSIZE_4B!(memory.cast::<pg_sys::varlena>(), (header + bytes.len()) as i32).get();
        }
        core::ptr::copy_nonoverlapping(bytes.as_ptr(), memory.add(header), bytes.len());
        Some(pg_sys::Datum::from(memory))
    }
}
