//! Waiting until changes have reached another node.

pub(crate) mod position;
pub(crate) mod slot_confirm;
pub(crate) mod sync_event;
