//! The hooks and callbacks that pg_ha installs in the server. Each calls the features in a fixed order.

pub(crate) mod authentication;
pub(crate) mod executor;
pub(crate) mod function_call;
mod idle_triggers;
pub(crate) mod object_access;
pub(crate) mod permissions;
pub(crate) mod planner;
pub(crate) mod redact_log;
pub(crate) mod shmem;
pub(crate) mod utility;
pub(crate) mod xact;
