//! The local node: its identity, state directory, event log and connections to peers.

pub(crate) mod capacity;
pub(crate) mod catalog;
pub(crate) mod catalog_access;
pub(crate) mod entries;
pub(crate) mod events;
pub(crate) mod group_members;
pub(crate) mod identity;
pub(crate) mod local;
pub(crate) mod lost_slot;
pub(crate) mod outdated_catalog;
pub(crate) mod output_plugin;
pub(crate) mod passwords;
pub(crate) mod peer;
pub(crate) mod prerequisites;
pub(crate) mod recover_identity;
pub(crate) mod redaction;
pub(crate) mod release;
pub(crate) mod session_limits;
pub(crate) mod state_dir;
pub(crate) mod tls;
pub(crate) mod wrong_clock;
