//! Markers: the parts of pg_ha's own messages that a program reads, where a released view or SQLSTATE has no code for the
//! reason. The writer and the reader both use the constant.
//!
//! They are never translated. Members of all releases send them, so a marker is a released format, and must not change.
//! A member's faults are typed in its [report](crate::report). Their markers are read only where that is missing, on a
//! catalog of `Release::PREVIOUS`.

/// The setting in which the command names its user in the operating system, for `ha.events`.
pub const OS_USER_SETTING: &str = "pg_ha.os_user";

/// Ends the message with which a fenced server refuses a write.
pub const FENCED: &str = " is fenced";

/// In the DETAIL of the group's refusal to remove a member for which commits wait.
pub const IN_SYNC_SET: &str = "in the sync set";

/// The reason in `ha.explain_failover()` of a member that only the pause holds back.
pub const PAUSED: &str = "automatic failover is paused";

/// Begins the effect of the sync settings in such a reason, if a primary could not commit.
pub const COMMITS_STOP: &str = "commits stop";

/// The `last_error` that a member has for itself once it knows that it has missed a forced promotion.
pub const LEFT_BEHIND: &str = "a forced promotion has left this member behind";

/// In the `last_error` of a stalled standby that confirms no commits.
pub const NOT_FLUSHING: &str = "has flushed none";

/// In the `last_error` of a join that the cluster has given up.
pub const JOIN_ENDED: &str = "has ended the join";

/// Ends the DETAIL of an error that a schema's omission from a function's `search_path` may have caused.
pub const SCHEMA_OMITTED: &str = "roles could put their own objects there.";

/// Ends the name of the role as which the nodes log in during `pg_ha rotate-password`.
pub const ROTATING: &str = "_rotating";

/// Follows the name of a program that is refused as [`crate::TooOld`].
pub const TOO_OLD: &str = " runs pg_ha ";

/// The setting of a database that was created under `ha.replicate_ddl = off`, and is meant to be on one group.
pub const LOCAL_DATABASE: &str = "pg_ha.local_database";

/// The setting by which the command marks its sessions, whatever `PGAPPNAME` is.
pub const COMMAND: &str = "pg_ha.command";

/// In the `last_error` of a member that has damaged pages.
pub const DAMAGED: &str = "it has damaged pages";

/// In the `last_error` of a primary that refuses writes for lack of room.
pub const DISK_FULL: &str = "its disk is too full for WAL";

/// In `ha.explain_failover()`, the rest of a reason after this is what the standby would lack.
pub const WOULD_LACK: &str = "; as the primary it would lack ";

/// What the doctor finds of the data pages of a server without checksums.
pub const UNCHECKED: &str = "nothing is checked, since data checksums are off";

/// The `blocked_by` of a write set whose token is here, while the group does not know that it is still a member.
pub const FIRST_CONTACT: &str = "its first contact with the other groups since it started";

/// The doctor's check whether every standby could go on with the archive.
pub const ARCHIVE_TAKEOVER: &str = "archive: takeover";

/// The doctor's check whether a standby could replace a lost primary.
pub const FAILOVER_CHECK: &str = "automatic failover";
