//! The delete trigger: records tombstones for local deletes and key changes on the tables of replication sets. A hook
//! does the same for TRUNCATE.
#![allow(unsafe_code)]

use pgrx::{pg_guard, pg_sys};

use super::{row_log, trigger_filter, trigger_guard, unsent};
use crate::logical::apply::exec::foreign_writes;
use crate::logical::catalog::{membership, merge_columns, row_identity};
use crate::logical::conflict::{parked_rows, row_versions, tombstones};
use crate::pg::server;
use crate::shmem::tombstone_hints;

/// How the server is to call [`ha_remember_delete`].
#[unsafe(no_mangle)]
#[expect(unreachable_pub, reason = "the server looks it up in the library by its name")]
pub extern "C" fn pg_finfo_ha_remember_delete() -> &'static pg_sys::Pg_finfo_record {
    const V1_API: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &V1_API
}

/// `ha.remember_delete()`, AFTER DELETE OR UPDATE FOR EACH ROW. An update that changes the key deletes the old key. The
/// trigger has no column list, which would prevent altering the key columns' types. It does not fire during apply,
/// because appliers record their own tombstones. Most rows never get here, see [`super::trigger_filter`].
///
/// # Safety
/// Called by PostgreSQL.
#[unsafe(no_mangle)]
#[pg_guard]
pub unsafe extern "C-unwind" fn ha_remember_delete(fcinfo: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the context of a trigger's call is its data; an AFTER ROW trigger has the old row in its slot, and the
    // relation is open and locked.
    unsafe {
        let context = (*fcinfo).context;
        if !context.is_null() && (*context).type_ == pg_sys::NodeTag::T_TriggerData {
            let data: *mut pg_sys::TriggerData = context.cast();
            let timing = pg_sys::TRIGGER_EVENT_ROW | pg_sys::TRIGGER_EVENT_TIMINGMASK;
            let (old, new) = ((*data).tg_trigslot, (*data).tg_newslot);
            // Any user can create this trigger: a new partition gets it with its creator's privileges.
            if (*data).tg_event & timing == pg_sys::TRIGGER_EVENT_ROW
                && !old.is_null()
                && let Some(sets) = membership::of((*(*data).tg_relation).rd_id)
            {
                let relation = (*data).tg_relation;
                let table = (*relation).rd_id;
                let event = (*data).tg_event & pg_sys::TRIGGER_EVENT_OPMASK;
                match event {
                    pg_sys::TRIGGER_EVENT_DELETE if !sets.delete => unsent::report(sets.member, "DELETE"),
                    pg_sys::TRIGGER_EVENT_UPDATE if !sets.update => unsent::report(sets.member, "UPDATE"),
                    pg_sys::TRIGGER_EVENT_DELETE | pg_sys::TRIGGER_EVENT_UPDATE
                        if row_identity::has_row_log_cached(relation)
                            && trigger_filter::is_first(relation, &*(*data).tg_trigger) =>
                    {
                        let is_update = event == pg_sys::TRIGGER_EVENT_UPDATE;
                        row_log::log_late(relation, old, if is_update { new } else { core::ptr::null_mut() });
                    }
                    _ => {}
                }
                if !needs_tombstones(relation) {
                    return pg_sys::Datum::from(0);
                }
                let left = match event {
                    pg_sys::TRIGGER_EVENT_DELETE => true,
                    pg_sys::TRIGGER_EVENT_UPDATE => {
                        !new.is_null() && row_versions::changes_key(table, old, new)
                    }
                    _ => false,
                };
                if tombstone_hints::any_parked() {
                    parked_rows::on_local_change(table, left.then_some(old));
                }
                if left {
                    // If a transaction ends several generations of the row, the step distinguishes them.
                    let has_generations = !merge_columns::of(relation).is_empty();
                    row_versions::record_local_delete(table, old, has_generations);
                }
            }
        }
    }
    pg_sys::Datum::from(0)
}

/// A relation is about to be truncated.
pub(crate) fn on_truncate(relation: pg_sys::Oid) {
    foreign_writes::before_truncate(relation);
    // The hook runs in all databases. Without the extension, a schema `ha` may belong to any user and hold anything.
    if !server::has_extension() || trigger_guard::in_own_worker() {
        return;
    }
    // SAFETY: look-ups of a relation that is locked.
    unsafe {
        if tombstone_hints::any_parked() {
            parked_rows::delete_all(relation);
        }
        if relation.to_u32() < pg_sys::FirstNormalObjectId
            || pg_sys::get_rel_persistence(relation) as u8 != pg_sys::RELPERSISTENCE_PERMANENT
        {
            return;
        }
        if let Some(sets) = membership::of(relation).filter(|sets| !sets.truncate) {
            unsent::report(sets.member, "TRUNCATE");
        }
        let table = pg_sys::relation_open(relation, pg_sys::NoLock as i32);
        let needed = needs_tombstones(table);
        pg_sys::relation_close(table, pg_sys::NoLock as i32);
        if needed {
            tombstones::record_truncate(relation);
        }
    }
}

/// Whether the table needs tombstones. It does if remote changes arrive. With merge columns, a node that copies the
/// table also needs them, to assign changes of third nodes to a row generation.
///
/// # Safety
/// The relation is open and locked.
unsafe fn needs_tombstones(relation: pg_sys::Relation) -> bool {
    // SAFETY: the relation is open and locked.
    tombstone_hints::records_local() || !unsafe { merge_columns::of(relation) }.is_empty()
}
