//! The state that a group's members agree on, replicated by Raft.
//!
//! [`Consensus`] wraps raft's `RawNode` into a function of events: what happens goes in (a tick, a message, a
//! proposal, "this is durable now"), what is to be done comes out ([`Output`]: make these records durable, send these
//! messages, this is what the group has decided). No I/O, no clock, and no randomness: raft draws its election
//! time-outs at random, and each draw is overwritten at once by one that follows from the members' order.
//!
//! What must hold for whoever performs the commands:
//!
//! - Records are durable (fsynced) before [`Consensus::persisted`] is called with their number; messages and decisions
//!   that rely on them come out of that call and not before. A decision is handed out only when its being *committed*
//!   is durable too: a member that acted on it still knows after a crash.
//! - The records of one output are written in order, after those of the output before. `rewrite` asks for a new file
//!   in place of the old one, as one step.
//! - A member whose records are lost or damaged starts with none, as another incarnation, never under its old vote.
//!
//! Bytes from other servers and from the disk are in this crate's own encoding. raft's protobuf messages never meet
//! foreign bytes (protobuf 2 has an advisory about parsing hostile input), and what raft takes for granted about a
//! message is checked before it sees it, since it would panic.
#![forbid(unsafe_code)]

mod apply;
mod encoding;
mod event;
pub mod fragment;
mod log;
mod message;
mod node;
mod record;

pub use apply::{Founding, Refusal, apply, force, found};
pub use encoding::{decode_command, decode_state, encode_command, encode_state};
pub use event::{Applied, Envelope, Fault, Options, Output, Persist};
pub use node::{Consensus, founding_records};
pub use record::{Entry, Record};
