//! Consistency between groups: the tokens of write sets, and the confirmation of commits.

pub mod confirmation;
pub mod keeper;
pub mod position;
pub mod token;
