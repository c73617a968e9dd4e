//! The state that a group's members agree on, replicated by Raft.
//!
//! [`Consensus`] wraps raft's `RawNode` as a pure state machine. Its inputs are ticks, messages, proposals and
//! completed writes. Its [`Output`] lists records to persist, messages to send and committed changes. It has no I/O, no
//! clock and no randomness: raft's random election timeout is overwritten with one that follows the members' order.
//!
//! The caller must guarantee:
//!
//! - Records are durable (fsynced) before [`Consensus::persisted`] is called with their number; messages and decisions
//!   that rely on them come out of that call and not before. A decision is handed out only when its being *committed*
//!   is durable too: a member that acted on it still knows after a crash.
//! - The records of one output are written in order, after those of the output before. `rewrite` asks for a new file
//!   in place of the old one, as one step.
//! - A member whose records are lost or damaged starts with none, as another incarnation, never under its old vote.
//!
//! Messages and records use this crate's own encoding. raft's protobuf code never parses external bytes (protobuf 2 has
//! an advisory about hostile input). Each message is checked against raft's assumptions first, since raft would panic.
#![forbid(unsafe_code)]

mod apply;
mod encoding;
mod event;
pub mod fragment;
mod log;
mod message;
mod node;
mod record;

pub use apply::{Bootstrap, CommandError, apply, bootstrap, force};
pub use encoding::{decode_command, decode_state, encode_command, encode_state};
pub use event::{Applied, ConsensusError, Envelope, Options, Output, Persist};
pub use node::{Consensus, bootstrap_records};
pub use record::{Entry, Record};
