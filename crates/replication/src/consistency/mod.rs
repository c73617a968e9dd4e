//! Consistency between groups: the tokens of write sets, read leases, and the confirmation of commits.

pub mod confirmation;
pub mod followers;
pub mod handover;
pub mod lease;
pub mod policy;
pub mod position;
pub mod succession;
pub mod token;
