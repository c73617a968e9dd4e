//! Joining and parting, as pure rules: the steps of a join, what nodes ask each other, which joins are refused, and who
//! copies from whom after a node is lost.
//!
//! Nothing here knows PostgreSQL, sockets or clocks, and nothing here panics on any input.
#![forbid(unsafe_code)]

pub mod checks;
pub mod horizon;
pub mod lock_wait;
pub mod move_clients;
pub mod part;
pub mod plan;
pub mod request;
pub mod roles;
pub mod shared_objects;
pub mod step;
pub mod terms;
