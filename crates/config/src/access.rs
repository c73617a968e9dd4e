//! Access rules: the lines of `pg_hba.conf` that belong to the group. Each member has them in its file, marked by a comment.

pub mod admission;
pub mod clear_text;
pub mod file;
mod network;
pub mod nodes;
mod rule;
pub mod rules;

pub use self::network::Network;
pub use self::rule::{Rule, items, quoted_name};

/// The entry with the group's rules, one a line. It is absent until the group has adopted its members' lines.
pub const ENTRY: &str = "access.rules";
