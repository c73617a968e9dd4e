//! Requests from sessions: what each proposes, when it is proposed again, and when it is answered or given up.
//!
//! A function of [`plan`] checks a request and returns its [`Plan`]. [`Requests`] then steps it until the group has
//! reached its [`Goal`].

pub mod consent;
pub mod force;
mod goal;
mod pending;
pub mod plan;
mod reply;
#[cfg(test)]
mod tests;

pub use goal::{Goal, Plan};
pub use pending::{Progress, RequestId, Requests};
pub use reply::{Reply, RequestError, no_member};
