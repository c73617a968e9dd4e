//! Replication origins: their names, forwarding, and deduplication of changes that arrive by several paths.

pub mod dedup;
pub mod forwarding;
pub mod name;
pub mod sync_progress;
