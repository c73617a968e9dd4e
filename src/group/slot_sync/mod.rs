//! The slots that are synchronized to standbys: their stored state, and their WAL.

pub(crate) mod fetch_worker;
pub(crate) mod physical;
pub(crate) mod state;
pub(crate) mod wait;
pub(crate) mod wal;
