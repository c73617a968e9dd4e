//! Stored state of the logical slots that are synchronized to standbys.

pub(crate) mod state;
