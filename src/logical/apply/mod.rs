//! The applier: applies the change stream of one subscription, resolves conflicts and quarantines what fails.

mod chores;
mod delay;
mod dispatch;
pub(crate) mod early;
pub(crate) mod error;
pub(crate) mod exec;
mod feedback;
mod history;
mod log_conflict;
mod lookahead;
pub(crate) mod parallel;
mod paths;
mod prefetch;
pub(crate) mod preimage;
pub(crate) mod quarantine;
pub(crate) mod relation_map;
pub(crate) mod resolve;
mod retry;
mod skip;
mod spool;
mod stats;
mod sync_gate;
pub(crate) mod toast_fetch;
pub(crate) mod two_phase;
pub(crate) mod unpark_worker;
pub(crate) mod worker;
