//! Waiting until changes have reached another node.

pub(crate) mod slot_confirm;
pub(crate) mod sync_event;
