//! Who may commit, who becomes primary, and what each server has to do about it.
//!
//! [`Controller`] is one member's whole policy as a pure step: what was observed goes in ([`Input`]), what is to be done
//! comes out ([`Action`]). It is level-triggered: it looks at what is, not at what has happened, so that a lost answer or
//! a restart at any point changes nothing; an action may be asked for again, and doing it twice must be harmless.
//!
//! - [`state_table`] is the heart: for every condition of the local server and every word of the group's log, one duty.
//! - [`lease`]: who may commit until when, and when nobody can any more.
//! - [`health`]: whether a member sees the primary at work.
//! - [`candidate`]: who becomes primary, with a reason for each member.
//! - [`sync_set`]: which standbys commits should wait for.
//! - [`slots`]: copies of logical slots on standbys, and what their readers wait for.
//! - [`rejoin`]: how a server comes back to the group's history.
//! - [`diverged_wal`]: what it had written that is no part of that.
//!
//! Time is a number that the caller takes from a clock that never stops and never jumps back (CLOCK_BOOTTIME).
//! `docs/internals/failover.md` describes the design and its assumptions.
#![forbid(unsafe_code)]

pub mod candidate;
pub mod clone_detection;
mod controller;
pub mod diverged_wal;
mod event;
mod force_promote;
pub mod health;
mod heartbeat;
mod impairment;
mod leader;
pub mod lease;
mod lost_state;
pub mod message;
mod primary;
pub mod rejoin;
pub mod slots;
mod stale_data;
pub mod state_table;
pub mod stream_owner;
mod switchover;
pub mod sync_set;

pub use candidate::{Explanation, Obstacle};
pub use controller::Controller;
pub use event::{Action, FenceReason, Input, Order};
pub use force_promote::Loss;
pub use health::{Probe, Sight};
pub use impairment::{Impairment, Impairments};
pub use message::{Message, Report, ServerRole, ServerStatus, Standby, Status, Upstream};
pub use state_table::{Condition, Duty, Word, duty};
pub use switchover::Start;
