//! Publication: determines what is sent of a table, from the catalogs as of the WAL position that is being decoded.
//!
//! A partition is sent under the name of its topmost ancestor that is in a subscribed set with its partitions. The sets
//! are combined: a change is sent if any of them selects it, and the table's residency rule does too.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::hash::{DefaultHasher, Hash, Hasher};

use pgrx::pg_sys;

use super::failures::FilterReporter;
use super::relation::{Column, Membership, Published};
use super::session::{ColumnForm, Session};
use crate::logical::catalog::conflict_rules::TRIGGER;
use crate::logical::catalog::residency::{self, Share};
use crate::logical::catalog::row_filter::RowFilter;
use crate::logical::catalog::row_identity;
use crate::pg::encoding;
use crate::pg::systable::{get_partition_ancestors, scan};
use crate::pg::{compat, datum, function};

/// Builds the description that is needed to send a table's changes.
///
/// # Safety
/// `relation` is open, under the historic snapshot.
pub(crate) unsafe fn describe(relation: pg_sys::Relation, session: &Session) -> Published {
    crate::pg::injection::point!("decoding_describes");
    // SAFETY: the caller's promise; the table above exists as of the snapshot, and is closed again.
    unsafe {
        let found = SetMatches::look_up(relation, session.replication_sets());
        let root = if found.sent_as == (*relation).rd_id {
            core::ptr::null_mut()
        } else {
            pg_sys::RelationIdGetRelation(found.sent_as)
        };
        if root.is_null() {
            return published(relation, relation, found, session);
        }
        let published = published(relation, root, found, session);
        pg_sys::RelationClose(root);
        published
    }
}

/// Describes a table under its own name, even if it is sent as an ancestor. Used when it is truncated alone.
///
/// # Safety
/// As [`describe`].
pub(super) unsafe fn describe_alone(relation: pg_sys::Relation, session: &Session) -> Published {
    // SAFETY: the decoder holds the relation open during the callback.
    unsafe {
        let mut found = SetMatches::look_up(relation, session.replication_sets());
        if found.sent_as == (*relation).rd_id {
            found.above.clear();
        }
        published(relation, relation, found, session)
    }
}

/// The replication set entries that apply to a table.
struct SetMatches {
    sent_as: pg_sys::Oid,
    /// The tables above, from the nearest to the one that it is sent as.
    above: Vec<pg_sys::Oid>,
    entries: Vec<SetEntry>,
}

/// A table's entry in a subscribed set.
struct SetEntry {
    actions: Membership,
    include_partitions: bool,
    /// None: all columns.
    columns: Option<Vec<String>>,
    filter: Option<CString>,
}

impl SetMatches {
    /// # Safety
    /// As [`describe`].
    unsafe fn look_up(relation: pg_sys::Relation, wanted: &[String]) -> SetMatches {
        // SAFETY: catalog look-ups under the historic snapshot.
        unsafe {
            let oid = (*relation).rd_id;
            let form = &*(*relation).rd_rel;
            let mut found = SetMatches {
                sent_as: oid,
                above: Vec::new(),
                entries: Vec::new(),
            };
            let Some(catalog) = SetCatalog::find() else {
                return found;
            };
            let partitioned = form.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE;
            let entries = catalog.entries(oid, wanted).into_iter();
            // A partitioned table without its partitions has no rows.
            found
                .entries
                .extend(entries.filter(|entry| entry.include_partitions || !partitioned));
            if form.relispartition {
                let list = pg_sys::ffi::pg_guard_ffi_boundary(|| get_partition_ancestors(oid));
                let count = if list.is_null() { 0 } else { (*list).length };
                for position in 0..count {
                    let ancestor = pg_sys::list_nth_oid(list, position);
                    found.above.push(ancestor);
                    let before = found.entries.len();
                    let entries = catalog.entries(ancestor, wanted).into_iter();
                    found
                        .entries
                        .extend(entries.filter(|entry| entry.include_partitions));
                    if found.entries.len() > before {
                        found.sent_as = ancestor;
                    }
                }
            }
            found
        }
    }
}

/// Builds the description of `relation` when it is sent as `named`.
///
/// # Safety
/// Both are open, under the historic snapshot.
unsafe fn published(
    relation: pg_sys::Relation,
    named: pg_sys::Relation,
    found: SetMatches,
    session: &Session,
) -> Published {
    // SAFETY: the relations' own descriptors and catalogs, read with the server's functions.
    unsafe {
        let (desc, order) = ((*relation).rd_att, (*named).rd_att);
        let key = pg_sys::RelationGetIdentityKeyBitmap(relation);
        let rule = residency::basis_towards(session.subscriber())((*relation).rd_id);
        // A partitioned table is described only for a TRUNCATE, which may concern a shared partition.
        let is_local = rule.is_local && (*(*relation).rd_rel).relkind as u8 == pg_sys::RELKIND_RELATION;
        let entries = if is_local { &[] } else { &found.entries[..] };
        let any = |action: fn(&Membership) -> bool| entries.iter().any(|entry| action(&entry.actions));
        let membership = Membership {
            insert: any(|actions| actions.insert),
            update: any(|actions| actions.update),
            delete: any(|actions| actions.delete),
            truncate: any(|actions| actions.truncate),
        };
        let all_columns = entries.iter().any(|entry| entry.columns.is_none());
        let listed = |name: &String| {
            entries
                .iter()
                .flat_map(|entry| &entry.columns)
                .any(|list| list.contains(name))
        };
        let counted = counted_columns(relation, found.above.last().copied());
        // Without its key a row would not be found: a column that became part of it is sent though no list has it.
        let needs_key = membership.update || membership.delete;
        let has_row_log = needs_key && row_identity::has_row_log(relation);
        let identity = if has_row_log {
            pg_sys::REPLICA_IDENTITY_FULL
        } else {
            (*(*relation).rd_rel).relreplident as u8
        };
        let full = identity == pg_sys::REPLICA_IDENTITY_FULL;
        let mut columns = Vec::with_capacity((*order).natts as usize);
        for position in 0..(*order).natts as usize {
            let wanted = compat::attribute(order, position);
            if wanted.attisdropped || wanted.attgenerated != 0 {
                continue;
            }
            let index = if named == relation {
                position
            } else {
                let name = CStr::from_ptr(wanted.attname.data.as_ptr());
                match column_named(desc, name) {
                    Some(index) => index,
                    None => continue,
                }
            };
            let attribute = compat::attribute(desc, index);
            let member = i32::from(attribute.attnum) - pg_sys::FirstLowInvalidHeapAttributeNumber;
            let key = full || pg_sys::bms_is_member(member, key);
            let name = datum::identifier(attribute.attname.data.as_ptr());
            let is_private = !rule.is_local && !rule.has_column(&name);
            if is_private || !(all_columns || listed(&name) || key && needs_key && !has_row_log) {
                continue;
            }
            columns.push(Column {
                index,
                counted: counted.contains(&name),
                name,
                type_oid: attribute.atttypid.to_u32(),
                type_name: type_name(attribute.atttypid),
                typmod: attribute.atttypmod,
                key,
                varlena: attribute.attlen == -1,
                form: column_form(attribute.atttypid, session.binary()),
            });
        }
        let form = &*(*named).rd_rel;
        let namespace = pg_sys::get_namespace_name(form.relnamespace);
        let mut published = Published {
            id: (*named).rd_id.to_u32(),
            namespace: if namespace.is_null() {
                String::new()
            } else {
                datum::identifier(namespace)
            },
            name: datum::identifier(form.relname.data.as_ptr()),
            replica_identity: identity,
            full,
            has_row_log,
            may_fail_output: columns.iter().any(may_fail_output),
            columns,
            membership,
            filter: RowFilter::prepare(relation, filters(entries).map(|any_of| narrowed(any_of, &rule))),
            filter_reporter: FilterReporter::default(),
            above: found.above.iter().map(|oid| oid.to_u32()).collect(),
            announced: 0,
            number: 0,
            warned: false,
            shape: None,
        };
        if named != relation || form.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE {
            published.shape = Some(shape(&published));
        }
        published
    }
}

/// The names of the delta columns. The merge trigger's arguments are their attribute numbers in `root`, the partition
/// root.
///
/// # Safety
/// The relation is open, under the historic snapshot.
unsafe fn counted_columns(relation: pg_sys::Relation, root: Option<pg_sys::Oid>) -> Vec<String> {
    // SAFETY: the relation's own triggers, with as many arguments as they say.
    unsafe {
        let Some(triggers) = (*relation).trigdesc.as_ref() else {
            return Vec::new();
        };
        let all = (0..triggers.numtriggers as usize).map(|index| &*triggers.triggers.add(index));
        let arguments = all
            .filter(|trigger| CStr::from_ptr(trigger.tgname).to_bytes() == TRIGGER.as_bytes())
            .flat_map(|trigger| {
                (0..trigger.tgnargs as usize).map(|index| CStr::from_ptr(*trigger.tgargs.add(index)))
            });
        arguments
            .filter_map(|number| number.to_str().ok()?.parse().ok())
            .filter_map(|number: i16| {
                let name = pg_sys::get_attname(root.unwrap_or((*relation).rd_id), number, true);
                (!name.is_null()).then(|| datum::identifier(name))
            })
            .collect()
    }
}

/// A hash of the description of a table under whose name several partitions are sent.
fn shape(table: &Published) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&table.namespace, &table.name, table.replica_identity).hash(&mut hasher);
    for column in &table.columns {
        let counted = column.counted;
        (&column.name, column.type_oid, column.typmod, column.key, counted).hash(&mut hasher);
    }
    hasher.finish()
}

/// Per insert, update and delete: the filters of the sets that send it; None where one of them has no filter.
fn filters(entries: &[SetEntry]) -> [Option<Vec<CString>>; 3] {
    let of = |action: fn(&Membership) -> bool| -> Option<Vec<CString>> {
        let mut sending = entries.iter().filter(|entry| action(&entry.actions)).peekable();
        sending.peek()?;
        sending.map(|entry| entry.filter.clone()).collect()
    };
    [
        of(|actions| actions.insert),
        of(|actions| actions.update),
        of(|actions| actions.delete),
    ]
}

/// Adds the filter of a residency rule to those of the sets.
fn narrowed(any_of: Option<Vec<CString>>, rule: &Share) -> Option<Vec<CString>> {
    let Some(own) = &rule.row_filter else {
        return any_of;
    };
    let both = |filter: &CString| {
        let text = format!("({}) AND ({own})", encoding::decode(filter.as_bytes()));
        encoding::c_string(&text).unwrap_or_default()
    };
    Some(
        any_of
            .unwrap_or_else(|| vec![c"true".to_owned()])
            .iter()
            .map(both)
            .collect(),
    )
}

/// The index of a column, from 0.
///
/// # Safety
/// `desc` is a valid descriptor.
unsafe fn column_named(desc: pg_sys::TupleDesc, name: &CStr) -> Option<usize> {
    // SAFETY: the caller's promise; names are nul-terminated.
    unsafe {
        (0..(*desc).natts as usize).find(|index| {
            let attribute = compat::attribute(desc, *index);
            !attribute.attisdropped && CStr::from_ptr(attribute.attname.data.as_ptr()) == name
        })
    }
}

/// Which form a type takes in this session.
///
/// # Safety
/// The type exists.
unsafe fn column_form(type_oid: pg_sys::Oid, binary: bool) -> ColumnForm {
    if let Some(plain) = datum::Plain::of(type_oid) {
        return ColumnForm::Plain(plain);
    }
    let mut function = pg_sys::InvalidOid;
    let mut varlena = false;
    // SAFETY: catalog look-ups of an existing type.
    unsafe {
        if binary && datum::has_binary_form(type_oid) {
            pg_sys::getTypeBinaryOutputInfo(type_oid, &mut function, &mut varlena);
            return ColumnForm::Binary(function);
        }
        pg_sys::getTypeOutputInfo(type_oid, &mut function, &mut varlena);
    }
    ColumnForm::Text(function)
}

/// Whether the function that converts a column is an extension's, or may call one, or may make a text of over 1 GB from a
/// small value.
fn may_fail_output(column: &Column) -> bool {
    matches!(column.form, ColumnForm::Text(output) if column.varlena || !function::is_built_in(output))
}

/// Schema and name of a type.
///
/// # Safety
/// In a transaction.
unsafe fn type_name(type_oid: pg_sys::Oid) -> (String, String) {
    // SAFETY: a syscache look-up, released again; names are nul-terminated.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(
            pg_sys::SysCacheIdentifier::TYPEOID as _,
            pg_sys::Datum::from(type_oid),
        );
        if tuple.is_null() {
            return (String::new(), String::new());
        }
        let form: *const pg_sys::FormData_pg_type = pg_sys::GETSTRUCT!(tuple).get().cast();
        let name = datum::identifier((*form).typname.data.as_ptr());
        let namespace = pg_sys::get_namespace_name((*form).typnamespace);
        let namespace = if namespace.is_null() {
            String::new()
        } else {
            datum::identifier(namespace)
        };
        pg_sys::ReleaseSysCache(tuple);
        (namespace, name)
    }
}

/// The tables that hold the replication sets; declared as user catalogs, so that they can be read here.
struct SetCatalog {
    sets: pg_sys::Oid,
    members: pg_sys::Oid,
}

impl SetCatalog {
    /// None: the extension does not exist as of this position.
    ///
    /// # Safety
    /// In a decoding callback.
    unsafe fn find() -> Option<SetCatalog> {
        // SAFETY: catalog look-ups.
        unsafe {
            let schema = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
            let of = |name: &CStr| pg_sys::get_relname_relid(name.as_ptr(), schema);
            let catalog = SetCatalog {
                sets: of(c"replication_sets"),
                members: of(c"replication_set_tables"),
            };
            let all = [schema, catalog.sets, catalog.members];
            (!all.contains(&pg_sys::InvalidOid)).then_some(catalog)
        }
    }

    /// A table's entries in the subscribed sets.
    ///
    /// # Safety
    /// In a decoding callback.
    unsafe fn entries(&self, relation: pg_sys::Oid, wanted: &[String]) -> Vec<SetEntry> {
        let mut members = Vec::new();
        let mut entries = Vec::new();
        // SAFETY: catalog scans with the server's functions; every scan is ended and every relation closed.
        unsafe {
            scan(self.members, pg_sys::InvalidOid, Some(relation), |row| {
                let entry = SetEntry {
                    actions: Membership::default(),
                    include_partitions: row.boolean(c"include_partitions"),
                    columns: row.names(c"columns"),
                    filter: row.text(c"row_filter"),
                };
                members.push((row.integer(c"set_id"), entry));
            });
            if members.is_empty() {
                return entries;
            }
            scan(self.sets, pg_sys::InvalidOid, None, |row| {
                let id = row.integer(c"set_id");
                let Some(position) = members.iter().position(|(set, _)| *set == id) else {
                    return;
                };
                let name = row.name(c"set_name");
                if wanted.contains(&name) {
                    let (_, mut entry) = members.swap_remove(position);
                    entry.actions = Membership {
                        insert: row.boolean(c"replicate_insert"),
                        update: row.boolean(c"replicate_update"),
                        delete: row.boolean(c"replicate_delete"),
                        truncate: row.boolean(c"replicate_truncate"),
                    };
                    entries.push(entry);
                }
            });
        }
        entries
    }
}
