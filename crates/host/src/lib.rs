//! What the command and the backup program share on a host: their error, and PostgreSQL's programs and layout.

pub mod base_backup;
pub mod control_file;
pub mod debian;
pub mod error;
pub mod program;
pub mod server;
