//! Replicated DDL.

pub(crate) mod sets;
