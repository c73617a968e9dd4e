//! The cut-over: the pause, the decision and the opening.

mod early;
pub(super) mod finish;
pub(super) mod opening;
pub(super) mod pause;
