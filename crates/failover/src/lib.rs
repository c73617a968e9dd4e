//! Failover policy: decides which server may commit, which becomes primary, and what each member does next.
//!
//! [`Controller`] is one member's whole policy as a pure step from an [`Input`] to a list of [`Action`]s. It is
//! level-triggered: it acts on the current state, not on events, so a lost response or a restart changes nothing. An
//! action may be repeated and must be idempotent.
//!
//! - [`state_table`]: one action for each condition of the server and each role in the Raft log.
//! - [`lease`]: the primary's time-limited permission to commit.
//! - [`health`]: failure detection.
//! - `pacing`: how often members exchange packets while nothing changes.
//! - [`progress`]: whether a standby that answers also advances.
//! - [`candidate`]: the choice of the next primary, with a reason for each member.
//! - [`sync_set`]: the standbys that commits wait for.
//! - `relay`: the member of a remote region from which its neighbours stream.
//! - `readiness`: whether a region could take over, and what it lacks.
//! - [`slots`]: slot sync, and holdback of logical senders.
//! - [`rejoin`]: rewind or re-clone of a diverged server.
//! - [`returning`]: members that have missed a forced promotion.
//! - [`restart`]: planned restarts of the members.
//! - [`recovery_commands`]: when a standby reads the archive.
//! - [`profile`]: differences between members that clients would notice.
//! - [`diverged_wal`]: the WAL that a rejoin discards.
//! - [`wal_space`]: giving up a slot before the disk is full.
//!
//! Time is a number that the caller takes from a clock that never stops and never jumps back (CLOCK_BOOTTIME).
//! `docs/internals/failover.md` describes the design and its assumptions.
#![forbid(unsafe_code)]

mod adaptive_lease;
mod announcements;
mod blocked_port;
pub mod candidate;
pub mod clone_detection;
mod controller;
pub mod diverged_wal;
mod event;
mod fence;
pub mod force_promote;
mod handover;
pub mod health;
mod heartbeat;
mod impairment;
mod leader;
pub mod lease;
mod lost_state;
pub mod message;
mod outbox;
pub mod pacing;
mod primary;
pub mod profile;
pub mod progress;
pub mod readiness;
pub mod recovery_commands;
mod regions;
pub mod rejoin;
pub mod relay;
mod renewal;
pub mod restart;
pub mod returning;
pub mod slots;
pub mod stale_data;
pub mod state_table;
pub mod stream_owner;
pub mod switchover;
pub mod sync_set;
mod takeover;
mod view;
pub mod wal_space;

pub use blocked_port::{BLOCKED_PORT, PortProbe};
pub use candidate::{Explanation, Obstacle};
pub use controller::Controller;
pub use event::{Action, FenceReason, Input, Order};
pub use force_promote::Loss;
pub use health::{PrimaryHealth, Probe};
pub use impairment::{Impairment, Impairments};
pub use message::{Message, PositionReport, ServerRole, ServerStatus, Standby, Status, Upstream};
pub use readiness::RegionStatus;
pub use regions::switch::{begin_switchover, why_switch_failed};
pub use state_table::{AssignedRole, Condition, TargetAction, target_action};
pub use switchover::{SwitchoverStart, shutdown_timeout};
pub use takeover::message::{Answer, Objection, TakeoverMessage};
pub use takeover::{Refusal, TakeoverPlan, TakeoverProgress};
pub use view::MemberView;
