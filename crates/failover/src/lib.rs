//! Failover policy: decides which server may commit, which becomes primary, and what each member does next.
//!
//! Read it from the top:
//!
//! 1. [`member`] is one member's loop: Raft, the rules and the packets. [`request`] has what sessions ask of it.
//! 2. [`Controller`] is the rules, as a pure step from an [`Input`] to a list of [`Action`]s. It writes the input into the
//!    [`MemberView`], and then steps its tasks. It is level-triggered: it acts on the current state, not on events, so a
//!    lost response or a restart changes nothing. An action may be repeated and must be idempotent.
//! 3. The tasks only read the view: `leader` deposes and chooses, `primary` opens the fence and keeps the sync set,
//!    `renewal` asks for leases and grants them, `heartbeat` reports, `takeover` and [`returning`] handle forced
//!    promotions, [`relay`] the streams into a remote region, and [`stop`] a planned stop.
//! 4. Their rules: [`state_table`], [`health`], [`candidate`], [`lease`], [`sync_set`], [`switchover`] and [`progress`].
//!
//! Beside these stand [`restart`] for planned restarts, [`retirement`] for an upgrade in place, [`restore`] for a
//! restore of the whole group, [`rejoin`] and
//! [`diverged_wal`] for a diverged server, [`slots`] and [`wal_space`] for replication slots, [`readiness`] for regions,
//! [`recovery_commands`] for the archive, [`scrub`] and [`damage`] for damaged pages, and [`profile`] for differences
//! between members that clients would notice.
//!
//! Time is a number that the caller takes from a clock that never stops and never jumps back (CLOCK_BOOTTIME).
//! `docs/internals/failover.md` describes the design and its assumptions.
#![forbid(unsafe_code)]

mod adaptive_lease;
mod announcements;
mod blocked_port;
pub mod candidate;
pub mod clone_detection;
pub mod commits;
mod controller;
pub mod damage;
pub mod diverged_wal;
pub mod drain;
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
pub mod member;
pub mod message;
mod outbox;
mod pacing;
pub mod packet;
pub mod port_check;
mod primary;
pub mod profile;
pub mod progress;
mod queues;
pub mod readiness;
pub mod recovery_commands;
mod regions;
pub mod rejoin;
pub mod relay;
mod renewal;
pub mod replay;
pub mod request;
pub mod restart;
pub mod restore;
pub mod retirement;
pub mod returning;
pub mod scrub;
pub mod slots;
pub mod stale_data;
pub mod start_delay;
pub mod state_table;
pub mod stop;
pub mod stream_owner;
pub mod strictness;
pub mod switchover;
pub mod sync_set;
mod takeover;
mod turn;
mod view;
pub mod wal_space;
pub mod warming;

pub use blocked_port::{BLOCKED_PORT, PortProbe};
pub use candidate::{Explanation, Obstacle};
pub use controller::Controller;
pub use event::{Action, FenceReason, Input, Order};
pub use force_promote::Loss;
pub use health::{PrimaryHealth, Probe};
pub use impairment::{Impairment, Impairments};
pub use message::{Message, PositionReport, ServerRole, ServerStatus, Standby, Status, Upstream};
pub use readiness::RegionStatus;
pub use regions::switch::begin_switchover;
pub use state_table::{AssignedRole, Condition, TargetAction, target_action};
pub use switchover::{SwitchoverStart, shutdown_timeout};
pub use takeover::message::{Answer, Objection, TakeoverMessage};
pub use takeover::{Refusal, TakeoverPlan, TakeoverProgress};
pub use view::MemberView;
