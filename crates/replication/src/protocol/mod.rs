//! The change-stream protocol: its encoding, the valid order of messages, and version negotiation.

pub mod codec;
pub mod plugin_options;
pub mod validate;
