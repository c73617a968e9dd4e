//! Large objects, of which logical decoding shows nothing.
//!
//! They are replicated as the rows of the *chunk table*, `ha.large_object_chunks`, which is a member of a replication set
//! like a user's table. A transaction that changes an object writes all its chunks before the commit ([`capture`]). A
//! trigger on the table rebuilds the object on the other nodes ([`apply`]). Without that, a join copies the objects once
//! ([`transfer`]).

pub(crate) mod apply;
pub(crate) mod capture;
pub(crate) mod chunks;
pub(crate) mod patch;
pub(crate) mod storage;
pub(crate) mod transfer;
pub(crate) mod wrappers;
