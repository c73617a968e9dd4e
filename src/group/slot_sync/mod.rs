//! Stored state of the slots that are synchronized to standbys.

pub(crate) mod archive;
pub(crate) mod physical;
pub(crate) mod state;
