//! Sharding, as pure rules: the directory of groups, how a server follows their primaries, and which restore points
//! count.
//!
//! Nothing here knows PostgreSQL, Citus, sockets or clocks, and nothing here panics on any input.
#![forbid(unsafe_code)]

pub mod directory;
pub mod follower;
pub mod report;
pub mod restore_points;
