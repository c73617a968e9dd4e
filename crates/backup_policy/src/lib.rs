//! Backup policy: when and where a backup runs, which backups are kept, and which one a restore starts from.
//!
//! - [`config`]: the arguments of `ha.backup_configure`.
//! - [`schedule`]: cron schedules.
//! - [`registry`]: the group's queue of jobs, and the primary's decisions about it.
//! - [`job`]: the messages between the backup worker and the program `pg_ha_backup`.
//! - [`backlog`]: the WAL that some repositories have and others lack.
//! - [`plan`]: retention, and the choice of a backup for a recovery target.
//! - [`restore_point`]: the points to which all groups of a sharded cluster are restored.
//! - [`group_restore`]: the steps and files of a restore of the whole group.
//! - [`objects`]: what such a restore ends or revives.
//! - [`room`]: the free space that a restore leaves, and needs.
//! - [`succession`]: the locations before and after upgrades in place.
//! - [`wal`], [`scan`]: timelines, file names, and the few WAL records that a restore must know.
//! - [`stop`]: the record before which a recovery ends.
//!
//! Times are microseconds since 1970 in UTC. `docs/internals/backups.md` describes the design.
#![forbid(unsafe_code)]

pub mod backlog;
pub mod config;
pub mod group_restore;
pub mod job;
pub mod objects;
pub mod plan;
pub mod registry;
pub mod restore_point;
pub mod room;
pub mod scan;
pub mod schedule;
pub mod stop;
pub mod succession;
pub mod time;
pub mod wal;
