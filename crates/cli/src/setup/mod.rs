//! The steps that `init`, `standby`, `witness`, `join`, `shard add` and `database` share.
//!
//! A command checks all that it can before it changes anything. Each step looks at what is there instead of at a journal,
//! so the same command continues after an interruption. A server that has become a member is never reconfigured.

pub(crate) mod address;
mod adoption;
pub(crate) mod backups;
pub(crate) mod checksums;
pub(crate) mod decision;
pub(crate) mod destination;
pub(crate) mod document;
pub(crate) mod failover_only;
pub(crate) mod from_backup;
pub(crate) mod join;
pub(crate) mod local;
pub(crate) mod member;
pub(crate) mod options;
pub(crate) mod preflight;
pub(crate) mod roll_call;
pub(crate) mod scratch;
pub(crate) mod sharded;
pub(crate) mod source;
pub(crate) mod unused;
