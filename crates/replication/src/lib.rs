//! The change stream between groups, as pure rules: its binary form, the order of its messages, what the two ends
//! agree on, who wins a conflict, what is set aside, what may be reported as flushed, when subscribers are told of
//! sequences, and name patterns.
//!
//! Nothing here knows PostgreSQL, sockets or clocks, and nothing here panics on any input.
#![forbid(unsafe_code)]

pub mod apply;
pub mod conflict;
pub mod dump_script;
pub mod origin;
pub mod pattern;
pub mod protocol;
pub mod retention;
pub mod sequence;
pub mod snapshot;
pub mod subscription_options;
