//! Replicated DDL: which commands are replicated, edits of their text, and the lock that serializes them.

pub mod ballot;
pub mod tags;
pub mod text;
