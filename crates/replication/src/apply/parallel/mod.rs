//! Parallel apply: the policy by which several writers apply a backlog, and commit in the stream's order.
//!
//! The applier makes a [`plan`] for a *run* of queued transactions, and gives each writer a [`share`]. The writers take
//! [`turns`] at committing. A writer that is in any doubt stops the run at its transaction: all later ones roll back,
//! and the applier applies that one by itself. The [`governor`] chooses the number of writers.

pub mod governor;
pub mod plan;
pub mod share;
pub mod turns;
