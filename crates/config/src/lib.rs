//! A group's configuration: its access rules, the document that has all of it, and the plan that makes a group equal to a
//! document.
//!
//! Everything here is pure: no PostgreSQL, no operating system, no clock.
#![forbid(unsafe_code)]

pub mod access;
pub mod document;
pub mod layout;
pub mod plan;
pub mod scope;
pub mod settings;
pub mod survey;
pub mod value;
