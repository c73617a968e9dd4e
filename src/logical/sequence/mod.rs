//! Ids that never collide. An interleaved sequence is an ordinary sequence whose increment is multiplied by the stride,
//! and which each group keeps on the values of its own slot; see [`pg_ha_replication::interleave`].

mod advance;
mod catalog;
mod comment;
mod convert;
pub(crate) mod cycling;
mod exchange;
mod follow;
mod keep;
pub(crate) mod lone;
pub(crate) mod snowflake;
mod statement;
mod transaction;
mod unshared;
mod woken;

pub(crate) use catalog::{is_installed, own_slot};
pub(crate) use convert::{Kind, assign_slots, check_free_slot, interleave_all, join, set_kind, slot_of};
pub(crate) use exchange::respond;
pub(crate) use follow::{
    DRAWN_MESSAGE, announce_draws, forget_deferred, has_deferred, may_have_drawn, pass_deferred, pass_drawn,
};
pub(crate) use keep::{
    FLOOR_MESSAGE, apply_floor, awaits, function_called, misplaced, on_transaction_event, pass_value, setval,
};
pub(crate) use statement::{after_restart, before_utility};
