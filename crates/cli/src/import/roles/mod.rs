//! The source's roles, with their settings, rights and passwords, as the group gets them.

pub(super) mod access;
pub(super) mod passwords;
pub(super) mod renames;
pub(super) mod rights;
pub(super) mod settings;
