//! The checks of the source and of the group, before an import and before its cut-over.

pub(super) mod existing;
pub(super) mod members;
pub(super) mod role_names;
pub(super) mod survey;
