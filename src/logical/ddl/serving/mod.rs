//! The backends of a group that takes part in another's DDL: they answer its [`requests`], and keep its freeze.

pub(crate) mod commit_check;
mod freeze;
pub(crate) mod requests;
