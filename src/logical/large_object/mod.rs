//! Large objects, of which logical decoding shows nothing.

pub(crate) mod storage;
pub(crate) mod transfer;
