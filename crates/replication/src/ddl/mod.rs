//! Replicated DDL: which commands are replicated, edits of their text, the lock that serializes them, and the freeze.

pub mod ballot;
pub mod deadline;
pub mod freeze;
pub mod give_way;
pub mod protocol;
pub mod roles;
pub mod tags;
pub mod text;
