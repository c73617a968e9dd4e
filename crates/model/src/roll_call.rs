//! The words of the roll call, by which a running group tells an empty host that it is one of its members.
//!
//! Before a host founds a group, it listens on the server's port, the only one that is sure to be open. It speaks first,
//! which a server never does, so no server has anything to log.

/// What the host says. It is an error of PostgreSQL's protocol, since applications may connect too.
pub const GREETING: &[u8] = b"E\0\0\0\x37SFATAL\0C57P03\0Mthe database system is starting up\0\0";
/// What a member answers. Its own host and port follow, and then the end of the stream.
pub const CALL: &str = "pg_ha member ";
/// What a node of another group says in its place. A container ignores it, since it may be about to join that cluster again.
pub const CALL_OF_OTHER_GROUP: &str = "pg_ha node ";
