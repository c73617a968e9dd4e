//! Policy of the applier: feedback, parallel apply, prefetch, retries, spooling, quarantine, skipping, timeline checks
//! and the silence of a provider.

pub mod copy_ranges;
pub mod feedback;
pub mod lag;
pub mod parallel;
pub mod prefetch;
pub mod quarantine;
pub mod retry;
pub mod silence;
pub mod skip;
pub mod spool;
pub mod timeline_history;
