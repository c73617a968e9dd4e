//! Logical replication between groups, as pure rules: the stream's encoding and message order, version negotiation,
//! conflict resolution, deduplication, quarantine, feedback, sequence announcements, and name patterns.
//!
//! Nothing here knows PostgreSQL, sockets or clocks, and nothing here panics on any input.
#![forbid(unsafe_code)]

pub mod apply;
pub mod compare;
pub mod conflict;
pub mod consistency;
pub mod consumer;
pub mod ddl;
pub mod dump_script;
pub mod interleave;
pub mod large_object;
pub mod origin;
pub mod pattern;
pub mod protocol;
pub mod residency;
pub mod residency_label;
pub mod retention;
pub mod sequence;
pub mod snapshot;
pub mod subscription_options;
