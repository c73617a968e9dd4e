//! The router's protocol and policy, without any I/O: logins, sessions, pools, load balancing and the console.
//!
//! Times are microseconds on a monotonic clock, passed in by the caller.
#![forbid(unsafe_code)]

pub mod absence;
pub mod authentication;
pub mod balance;
pub mod client;
pub mod console;
pub mod discovery;
pub mod lexer;
pub mod login;
pub mod memory;
pub mod pool;
pub mod proxy_header;
pub mod scram;
pub mod session;
pub mod share;
pub mod startup;
pub mod subscribers;
pub mod time;
pub mod verdicts;
pub mod wire;
