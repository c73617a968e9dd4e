//! Large objects.
#![allow(unsafe_code)]

use pgrx::{pg_extern, pg_guard, pg_sys};

use super::arguments::{required, text};
use crate::logical::join::switch_large_objects;
use crate::logical::large_object::apply::{self, Change};
use crate::logical::large_object::chunks;
use crate::pg::error::or_raise;
use crate::pg::text::Name;

#[pg_extern(sql = false)]
fn replicate_large_objects(enabled: Option<bool>, set_name: Option<Name>) -> i64 {
    or_raise(switch_large_objects::replicate(
        required("enabled", enabled),
        text("set_name", set_name),
    ))
}

/// How the server is to call [`ha_apply_large_object`].
#[unsafe(no_mangle)]
#[expect(unreachable_pub, reason = "the server looks it up in the library by its name")]
pub extern "C" fn pg_finfo_ha_apply_large_object() -> &'static pg_sys::Pg_finfo_record {
    const V1_API: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &V1_API
}

/// `ha.apply_large_object()`, AFTER each changed row and BEFORE TRUNCATE of the chunk table.
///
/// # Safety
/// Called by PostgreSQL.
#[unsafe(no_mangle)]
#[pg_guard]
pub unsafe extern "C-unwind" fn ha_apply_large_object(fcinfo: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the context of a trigger's call is its data, with the relation open. A row trigger has a row, and the chunk
    // table's first two columns are its key.
    unsafe {
        let context = (*fcinfo).context;
        if !context.is_null() && (*context).type_ == pg_sys::NodeTag::T_TriggerData {
            let data = &*context.cast::<pg_sys::TriggerData>();
            if chunks::table() == Some((*data.tg_relation).rd_id) {
                let column = |number| {
                    pg_sys::SPI_getbinval(data.tg_trigtuple, (*data.tg_relation).rd_att, number, &mut false)
                        .value()
                };
                match data.tg_event & pg_sys::TRIGGER_EVENT_OPMASK {
                    pg_sys::TRIGGER_EVENT_TRUNCATE => or_raise(apply::on_change(Change::Truncate)),
                    _ if data.tg_trigtuple.is_null() => {}
                    event => or_raise(apply::on_change(Change::Row {
                        object: (column(1) as u32).into(),
                        chunk: column(2) as i32,
                        is_insert: event == pg_sys::TRIGGER_EVENT_INSERT,
                    })),
                }
            }
        }
    }
    pg_sys::Datum::from(0)
}
