//! Ids that never collide. An interleaved sequence is an ordinary sequence whose increment is multiplied by the stride,
//! and which each group keeps on the values of its own slot; see [`pg_ha_replication::interleave`].

mod catalog;
mod convert;
mod exchange;
mod keep;
pub(crate) mod snowflake;

pub(crate) use catalog::{is_installed, own_slot};
pub(crate) use convert::{Kind, assign_slots, check_free_slot, interleave_all, join, set_kind, slot_of};
pub(crate) use exchange::respond;
pub(crate) use keep::{
    FLOOR_MESSAGE, after_restart, apply_floor, awaits, before_utility, function_called, misplaced,
    on_transaction_event, pass_value, setval,
};
