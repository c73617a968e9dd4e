//! Consistency between groups: the tokens of write sets, read leases, and the confirmation of commits.

pub mod confirmation;
pub mod handover;
pub mod keeper;
pub mod lease;
pub mod position;
pub mod token;
