//! `ha.merge_columns()`: the trigger of tables with merge columns, on the node that writes.
//!
//! Merging a change on another node needs a pre-image that the WAL record lacks: the old values of the delta columns,
//! and the newest known tombstone of the key. The trigger writes it as a transactional logical message directly before
//! the change, unless it is empty. It is a `BEFORE` trigger, since `AFTER` triggers run at the end of the statement. It
//! does not fire in appliers, whose changes already have a pre-image.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::conflict::{MergeRule, Tombstone};
use pg_ha_replication::protocol::codec::{PreImageKind, PreImageMessage};
use pgrx::{pg_guard, pg_sys};

use super::insert_recheck;
use crate::logical::apply::exec::lookup;
use crate::logical::catalog::merge_columns::{self, MergeColumn};
use crate::logical::catalog::messages::PRE_IMAGE_MESSAGE;
use crate::logical::catalog::origins;
use crate::logical::conflict::commit_info::CommitInfo;
use crate::logical::conflict::row_versions::KeyDigest;
use crate::logical::conflict::{parked_rows, row_versions, tombstones};
use crate::node::identity;
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::{compat, datum};
use crate::shmem::{self, tombstone_hints};

/// The calling convention record, which the server reads before it calls a C function.
#[unsafe(no_mangle)]
extern "C-unwind" fn pg_finfo_merge_columns_wrapper() -> &'static pg_sys::Pg_finfo_record {
    const VERSION: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &VERSION
}

#[pg_guard]
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn merge_columns_wrapper(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the server passes a call; its context says whether a trigger is fired, and is its data then.
    unsafe {
        let context = (*call).context;
        if context.is_null() || (*context).type_ != pg_sys::NodeTag::T_TriggerData {
            misused("was not called by trigger manager");
        }
        let data = &*context.cast::<pg_sys::TriggerData>();
        let event = data.tg_event;
        let before_row = pg_sys::TRIGGER_EVENT_BEFORE | pg_sys::TRIGGER_EVENT_ROW;
        let timing = pg_sys::TRIGGER_EVENT_TIMINGMASK | pg_sys::TRIGGER_EVENT_ROW;
        if event & timing != before_row {
            misused("must be fired BEFORE each row");
        }
        let row = match event & pg_sys::TRIGGER_EVENT_OPMASK {
            pg_sys::TRIGGER_EVENT_INSERT => {
                insert(data);
                data.tg_trigtuple
            }
            pg_sys::TRIGGER_EVENT_UPDATE => update(data),
            _ => misused("must be fired for INSERT or UPDATE"),
        };
        pg_sys::Datum::from(row)
    }
}

fn misused(how: &str) -> ! {
    report!(
        ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED,
        "function \"ha.merge_columns\" {how}"
    )
    .detail("It is the BEFORE INSERT OR UPDATE row trigger of tables with merge columns.")
    .hint("Use ha.column_set_merge(), which creates the trigger.")
    .raise()
}

/// # Safety
/// Fired before the insert of a row.
unsafe fn insert(data: &pg_sys::TriggerData) {
    // SAFETY: a BEFORE INSERT trigger gets the open relation and a slot with the new row.
    unsafe {
        let columns = merge_columns::of(data.tg_relation);
        if columns.is_empty() || !compat::is_logically_logged(data.tg_relation) {
            return;
        }
        insert_recheck::check();
        let rows = (None, data.tg_trigslot);
        before_write(data.tg_relation, PreImageKind::Insert, rows, Vec::new());
    }
}

/// Writes the pre-image of a row that is about to be written. `before`: the row that it replaces, if any.
///
/// # Safety
/// In a transaction that may write; the relation is open, the slots hold rows of it.
unsafe fn before_write(
    relation: pg_sys::Relation,
    kind: PreImageKind,
    (before, row): (Option<*mut pg_sys::TupleTableSlot>, *mut pg_sys::TupleTableSlot),
    old: Vec<(u16, Option<&[u8]>)>,
) {
    // SAFETY: the slots hold rows of the open relation, and so have its key and merge columns.
    unsafe {
        let table = (*relation).rd_id;
        let takes_key = before.is_none_or(|before| row_versions::changes_key(table, before, row));
        // Wait for a transaction that is deleting or parking a row with this key, so that the lookups below see it.
        let key = if takes_key && tombstone_hints::records_local() {
            lookup::key_to_recheck(relation, row)
        } else {
            None
        };
        reject_parked_key(relation, row);
        // Read the counters before the tombstone lookup.
        let recheck = key.and_then(|key| {
            let root = row_versions::root_of(table)?;
            Some((root, key, insert_recheck::tombstone_counts(root, table)))
        });
        let named_tombstone = log_pre_image(relation, kind, (before, row), old);
        if let Some((root, key, counts)) = recheck {
            insert_recheck::register((root, table), key, counts, named_tombstone);
        }
    }
}

/// Rejects a row that has the key of a parked row, whose counter values it would hide.
///
/// # Safety
/// In a transaction; the relation is open, `row` holds the row to be written.
unsafe fn reject_parked_key(relation: pg_sys::Relation, row: *mut pg_sys::TupleTableSlot) {
    // SAFETY: the slot holds a row of the open relation.
    if unsafe { parked_rows::is_parked((*relation).rd_id, row) } {
        // SAFETY: the relation is open; its name is nul-terminated.
        let name = unsafe { datum::identifier((*(*relation).rd_rel).relname.data.as_ptr()) };
        report!(
            ERRCODE_UNIQUE_VIOLATION,
            "duplicate key value conflicts with a parked row of table \"{name}\""
        )
        .detail(
            "The row is parked in ha.waiting_rows because it conflicts with a newer row on another unique or \
             exclusion constraint.",
        )
        .hint("Update or delete the newer row. The parked row is then restored with its counter values.")
        .raise();
    }
}

/// Returns the row to write: the given one, unless a `max` or `min` column must keep its old value.
///
/// # Safety
/// Fired before the update of a row.
unsafe fn update(data: &pg_sys::TriggerData) -> pg_sys::HeapTuple {
    // SAFETY: the caller's promise; both rows are of the relation.
    unsafe {
        let (old, mut new) = (data.tg_trigtuple, data.tg_newtuple);
        let columns = merge_columns::of(data.tg_relation);
        if columns.is_empty() {
            return new;
        }
        let desc = (*data.tg_relation).rd_att;
        let mut old_values = Vec::new();
        for column in columns.iter() {
            let (before, after) = (value(old, desc, column), value(new, desc, column));
            match column.rule {
                MergeRule::LastUpdate => {}
                MergeRule::Delta => {
                    let before = before.map(|value| column.raw(value));
                    if before != after.map(|value| column.raw(value)) {
                        old_values.push((column.number as u16, before));
                    }
                }
                MergeRule::Max | MergeRule::Min => {
                    let Some(kept) = before else { continue };
                    let keeps = after.is_none_or(|after| {
                        let order = column.compare(kept, after);
                        if column.rule == MergeRule::Max {
                            order.is_gt()
                        } else {
                            order.is_lt()
                        }
                    });
                    if keeps {
                        let (mut number, mut value, mut null) = (i32::from(column.number), kept, false);
                        new = pg_sys::heap_modify_tuple_by_cols(
                            new,
                            desc,
                            1,
                            &raw mut number,
                            &raw mut value,
                            &raw mut null,
                        );
                    }
                }
            }
        }
        if compat::is_logically_logged(data.tg_relation) {
            let own = pg_sys::TransactionIdIsCurrentTransactionId((*(*old).t_data).t_choice.t_heap.t_xmin);
            insert_recheck::on_update((*data.tg_relation).rd_id, data.tg_trigslot, own);
            let old = old_values
                .iter()
                .map(|(number, value)| (*number, value.as_deref()))
                .collect();
            let rows = (Some(data.tg_trigslot), data.tg_newslot);
            before_write(data.tg_relation, PreImageKind::Update, rows, old);
        }
        new
    }
}

/// # Safety
/// `row` is a row with this descriptor.
unsafe fn value(
    row: pg_sys::HeapTuple,
    desc: pg_sys::TupleDesc,
    column: &MergeColumn,
) -> Option<pg_sys::Datum> {
    let mut null = true;
    // SAFETY: the caller's promise; the column is one of the relation's.
    let value = unsafe { pg_sys::heap_getattr(row, i32::from(column.number), desc, &mut null) };
    (!null).then_some(value)
}

/// The local node's origin id; None if its changes are not sent. After a start, backends may write before the
/// supervisor has published the id.
pub(super) fn local_origin() -> Option<NodeId> {
    if let Some(local) = shmem::local_node() {
        return local.origin().ok();
    }
    match identity::here() {
        Ok(identity) => NodeId::new(identity?.group_id.cast_unsigned()).ok(),
        Err(error) => Report::from(error).raise(),
    }
}

/// The newest tombstone of a row's key, if another node wrote it. A local delete reaches every node before this change
/// and need not be named. `before`: the existing row, if any.
///
/// # Safety
/// In a transaction; the slots hold rows of the table, which is locked.
unsafe fn known_tombstone(
    table: pg_sys::Oid,
    row: *mut pg_sys::TupleTableSlot,
    before: Option<*mut pg_sys::TupleTableSlot>,
) -> Option<Tombstone> {
    let here = local_origin()?;
    // SAFETY: both slots hold rows of this locked table.
    let newest = unsafe { row_versions::newest_tombstone(table, row, before, &mut newer(here)) }?;
    Some(to_tombstone(here, newest.newest)).filter(|tombstone| tombstone.version.origin != here)
}

/// Like [`known_tombstone`], for a key digest. In a transaction.
pub(super) fn newest_remote_tombstone(
    root: pg_sys::Oid,
    table: pg_sys::Oid,
    name: &KeyDigest,
) -> Option<Tombstone> {
    let here = local_origin()?;
    let newest = tombstones::newest_tombstone(root, table, name, &mut newer(here))?;
    Some(to_tombstone(here, newest.newest)).filter(|tombstone| tombstone.version.origin != here)
}

/// Returns a function that selects the newer of two tombstones.
fn newer(here: NodeId) -> impl FnMut((CommitInfo, u32), (CommitInfo, u32)) -> (CommitInfo, u32) {
    move |one, other| {
        if to_tombstone(here, other) > to_tombstone(here, one) {
            other
        } else {
            one
        }
    }
}

fn to_tombstone(here: NodeId, (commit, step): (CommitInfo, u32)) -> Tombstone {
    let version = match commit {
        CommitInfo::CurrentTransaction => Version {
            timestamp: PgTimestamp(i64::MAX),
            origin: here,
        },
        CommitInfo::Transaction { timestamp, origin } => Version {
            timestamp: timestamp.map_or(PgTimestamp::BEGIN, PgTimestamp),
            origin: node_of(origin).unwrap_or(here),
        },
        CommitInfo::InDoubt { timestamp, origin } => Version {
            timestamp: PgTimestamp(timestamp),
            origin: node_of(origin).unwrap_or(here),
        },
        CommitInfo::Recorded { timestamp, node } => Version {
            timestamp: PgTimestamp(timestamp),
            origin: NodeId::new(u32::from(node)).unwrap_or(here),
        },
        CommitInfo::NotAfter { timestamp } => Version {
            timestamp: PgTimestamp(timestamp),
            origin: NodeId::MAX,
        },
    };
    Tombstone { version, step }
}

/// The node that a replication origin stands for; None: the local one.
fn node_of(origin: u16) -> Option<NodeId> {
    if origin == 0 {
        return None;
    }
    Origin(origin).name().as_deref().and_then(origins::node_of_name)
}

/// Writes the pre-image message, if one is needed. Returns the tombstone that it names.
///
/// # Safety
/// In a transaction that may write; `row` holds the row to be written, as far as its key, and `before` the one that it
/// replaces.
unsafe fn log_pre_image(
    relation: pg_sys::Relation,
    kind: PreImageKind,
    (before, row): (Option<*mut pg_sys::TupleTableSlot>, *mut pg_sys::TupleTableSlot),
    old: Vec<(u16, Option<&[u8]>)>,
) -> Option<Tombstone> {
    // SAFETY: the slots hold at least the key of a row of the open relation.
    let after = unsafe { known_tombstone((*relation).rd_id, row, before) };
    // SAFETY: reads this process's transaction state; the relation is open.
    let (top, table) = unsafe {
        let top = u32::from(pg_sys::GetTopTransactionIdIfAny());
        (top, (*relation).rd_id.to_u32())
    };
    if old.is_empty() && after.is_none() && !(top != 0 && may_have_orphan(top, table)) {
        return None;
    }
    let may_be_orphaned = kind == PreImageKind::Insert && after.is_some();
    let pre_image = PreImageMessage {
        kind,
        // SAFETY: the relation is open.
        relation: unsafe { (*relation).rd_id }.to_u32(),
        after,
        old,
    };
    let mut content = Vec::with_capacity(64);
    if let Err(error) = pre_image.write(&mut content) {
        report!(
            ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "could not encode pre-image for replication: {error}"
        )
        .raise();
    }
    compat::log_message(PRE_IMAGE_MESSAGE, &content, true);
    if may_be_orphaned {
        // SAFETY: reads this process's transaction state; the message has given the transaction its number.
        let top = unsafe { u32::from(pg_sys::GetTopTransactionIdIfAny()) };
        POSSIBLE_ORPHANS.with_borrow_mut(|(xid, tables)| {
            if *xid != top {
                *xid = top;
                tables.clear();
            }
            if !tables.contains(&table) {
                tables.push(table);
            }
        });
    }
    after
}

thread_local! {
    /// The tables for which a transaction has written an insert pre-image with a tombstone. `ON CONFLICT DO NOTHING`
    /// may leave that message without a row. It must not be attributed to the next row, so every later row gets its
    /// own.
    static POSSIBLE_ORPHANS: RefCell<(u32, Vec<u32>)> = const { RefCell::new((0, Vec::new())) };
}

fn may_have_orphan(top: u32, table: u32) -> bool {
    POSSIBLE_ORPHANS.with_borrow(|(xid, tables)| *xid == top && tables.contains(&table))
}
